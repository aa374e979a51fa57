//! Reads the log for a relay.
//!
//! Invariant: every read is followed by a check that the log is still the one that was read before, so no event of a promoted
//! standby or a restored backup is handed out under a position that meant another event.

mod decode;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::pipeline::{BlockedGroup, ScheduledRows};
use litepost_core::{Event, EventRef, InlineStr, LogChunk, Millis, Seq};
use litepost_store::lanes::HandoverRequest;
use litepost_store::meta;
use litepost_store::{LogRead, Store as _, StoreError};

pub(crate) use self::decode::{columns, decode_chunk, only_for};
use crate::db::{ConnectionPurpose, Db, RowColumns as _};
use crate::idle::{CachedResult, IdleCache};
use crate::{PostgresStore, identity};

const DOING: &str = "reading the log";

/// How long an idle relay trusts what it has read. The sequencer does not notice cancellations.
const VERSION_MAX_AGE: Duration = Duration::from_secs(60);
const CANCELLED_MAX_AGE: Duration = Duration::from_secs(5);

/// SQL for at most `$2` rows after position `$1`, ending with the one that brings their [`Event::weight`] to `$3`.
macro_rules! range_sql {
    ($table:literal) => {
        concat!(
            "SELECT ",
            columns!(),
            " FROM (SELECT *, sum(weight) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) AS total FROM \
             (SELECT *, 192 + octet_length(payload) + coalesce(octet_length(headers), 0) + coalesce(octet_length(key), 0) \
             AS weight FROM ",
            $table,
            " WHERE seq > $1 ORDER BY seq LIMIT $2) oldest) running WHERE total - weight < $3 ORDER BY seq"
        )
    };
}

pub(crate) use range_sql;

/// The rows at the positions `$1`, ending with the one that brings their size to `$2`.
const FETCH_SQL: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM (SELECT *, sum(weight) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) AS total FROM \
     (SELECT *, octet_length(payload) + coalesce(octet_length(headers), 0) AS weight FROM \
      (SELECT * FROM litepost_log WHERE seq = ANY ($1) UNION ALL SELECT * FROM litepost_aside WHERE seq = ANY ($1)) stored \
     ) weighed) running WHERE total - weight < $2 ORDER BY seq"
);

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn LogRead>, StoreError> {
    store.log_with_source(None)
}

impl PostgresStore {
    /// Opens the log. Events without a `source` are read with `default_source`.
    #[doc(hidden)]
    pub fn log_with_source(&self, default_source: Option<&str>) -> Result<Box<dyn LogRead>, StoreError> {
        let db = self.open_delivery_db(ConnectionPurpose::Delivery)?;
        // Identifies the server and the epoch, so that later reads notice when either changes.
        let history = poll_log(&db, None)?.history;

        Ok(Box::new(PostgresLogReader {
            db,
            name: self.id(),
            default_source: default_source.map(Box::from),
            history,
            newest_read: None,
            idle: Arc::clone(&self.idle),
            cached_version: RefCell::new(CachedResult::EMPTY),
            cached_cancelled: RefCell::new(CachedResult::EMPTY),
        }))
    }

    /// The number of committed events that have no position yet.
    pub fn unsequenced(&self) -> Result<i64, StoreError> {
        count_unsequenced(&self.open_migrated_db()?)
    }
}

struct PostgresLogReader {
    db: Db,
    name: String,
    default_source: Option<Box<str>>,
    /// The history in which `newest_read` was read.
    history: String,
    /// The position and the id of the newest event that was read.
    newest_read: Option<(Seq, InlineStr)>,
    idle: Arc<IdleCache>,
    cached_version: RefCell<CachedResult<i64>>,
    cached_cancelled: RefCell<CachedResult<(u16, Vec<Seq>)>>,
}

/// The result of `litepost_look`.
#[derive(Hash)]
struct LogPollResult {
    head: i64,
    history: String,
    is_copy: bool,
    handover_requests: Option<String>,
    event_id: Option<String>,
}

/// Reads the head, the outbox's identity, the handover requests, and the id of the event at `event_seq` if one is
/// given.
fn poll_log(db: &Db, event_seq: Option<Seq>) -> Result<LogPollResult, StoreError> {
    let row = db
        .query_first(DOING, "SELECT * FROM litepost_look($1)", &[&event_seq.map(|seq| seq.0)])?
        .ok_or_else(missing_head_error)?;
    Ok(LogPollResult {
        head: row.column(0)?,
        // Identifies the server and the outbox's epoch.
        history: row.column(1)?,
        is_copy: row.column(2)?,
        handover_requests: row.column(3)?,
        event_id: row.column(4)?,
    })
}

impl PostgresLogReader {
    fn read_range(&self, sql: &str, after: Seq, max_events: usize, max_bytes: usize) -> Result<Vec<Event>, StoreError> {
        let [max_events, max_bytes] =
            [max_events, max_bytes.max(1)].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        decode::decode_events(&self.db.query(DOING, sql, &[&after.0, &max_events, &max_bytes])?)
    }

    /// Checks that the log is still the one that was read before, remembers how far it was read, and fills in the
    /// default source. Positions up to `pruned_upto` may be missing from the chunk.
    fn verify_and_build_chunk(
        &mut self,
        mut events: Vec<Event>,
        pruned_upto: Seq,
    ) -> Result<Arc<LogChunk>, StoreError> {
        self.recognise()?;

        let is_newer = |event: &&Event| self.newest_read.as_ref().is_none_or(|(seq, _)| *seq < event.seq);
        if let Some(last) = events.last().filter(is_newer) {
            self.newest_read = Some((last.seq, last.id.clone()));
        }

        for event in events.iter_mut().filter(|event| event.source.is_none()) {
            event.source.clone_from(&self.default_source);
        }
        Ok(LogChunk::with_gaps(events, pruned_upto))
    }
}

impl LogRead for PostgresLogReader {
    fn read_stored_after(
        &mut self,
        after: Seq,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<Arc<LogChunk>, StoreError> {
        const NOTHING_PRUNED: Seq = Seq::ZERO;

        let log_events = self.read_range(range_sql!("litepost_log"), after, max_events, max_bytes)?;
        let Some(first_log_seq) = log_events.first().map(|event| event.seq).filter(|seq| *seq > after.next()) else {
            return self.verify_and_build_chunk(log_events, NOTHING_PRUNED);
        };

        // The log has a gap directly after `after`. Up to `aside_upto`, pruning has set aside every event that is still
        // needed, and those come first.
        let snapshot = self.db.begin_read_only(DOING)?;
        let aside_upto =
            Seq(snapshot.query_value(DOING, "SELECT litepost_setting('aside_upto', 0)", &[])?.unwrap_or(0));
        let aside_events =
            (aside_upto > after).then(|| self.read_range(range_sql!("litepost_aside"), after, max_events, max_bytes));
        drop(snapshot);

        match aside_events.transpose()? {
            None => self.verify_and_build_chunk(log_events, NOTHING_PRUNED),
            Some(aside_events) if aside_events.is_empty() => {
                self.verify_and_build_chunk(log_events, aside_upto.min(first_log_seq.prev()))
            }
            Some(aside_events) => self.verify_and_build_chunk(aside_events, aside_upto),
        }
    }

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError> {
        let mut chunk = fetch_events(&self.db, seqs)?;
        if let Some(source) = &self.default_source {
            let with_default_source = |event: &Event| Event {
                source: event.source.clone().or_else(|| Some(source.clone())),
                ..event.clone()
            };
            chunk = LogChunk::new(chunk.events().iter().map(with_default_source).collect());
        }

        Ok((0..chunk.events().len()).filter_map(|index| EventRef::new(&chunk, index)).collect())
    }

    /// The first `limit` positions of cancelled events after `after`. While the outbox is idle, a recent result is
    /// reused.
    fn cancelled_after(&self, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError> {
        let read_page = || crate::cancelled::positions_after(&self.db, after, limit);
        if after > Seq::ZERO {
            return read_page();
        }

        // Only the first page is cached, together with the limit that it was read with.
        let (cached_limit, cached_seqs) =
            self.cached_cancelled
                .borrow_mut()
                .get_or_read(&self.idle, CANCELLED_MAX_AGE, || Ok((limit, read_page()?)))?;
        if cached_limit == limit { Ok(cached_seqs) } else { read_page() }
    }

    fn scheduled(&self, destination: &str, lane: u32, which: &ScheduledRows) -> Result<Vec<BlockedGroup>, StoreError> {
        crate::lanes::read_scheduled(&self.db, destination, lane, which)
    }

    fn count_blocked(&self, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError> {
        crate::lanes::count_blocked(&self.db, destination, lane, due_by)
    }

    /// Checks that the log is still the one that was read before. Fails once with `Restored` or `ServerChanged`, so
    /// that the caller discards what it has read, and then until the outbox is resumed or adopted.
    fn recognise(&mut self) -> Result<(), StoreError> {
        let current = poll_log(&self.db, self.newest_read.as_ref().map(|(seq, _)| *seq))?;

        // A history is the server's mark, a slash, and a part that changes when the original begins a new epoch.
        let current_mark = current.history.rsplit_once('/').map(|(mark, _)| mark);
        let previous_mark = self.history.rsplit_once('/').map(|(mark, _)| mark);
        let has_server_changed = current_mark != previous_mark;
        let has_lost_event = self.newest_read.as_ref().is_some_and(|(seq, id)| match &current.event_id {
            Some(stored_id) => **id != **stored_id,
            // A missing event that the head has passed may just be pruned.
            None => current.head < seq.0,
        });

        // An event was lost although the identity is the same, so the data was rolled back. Declare it a copy.
        if has_lost_event && !current.is_copy && current.history == self.history {
            self.db.query(DOING, "SELECT litepost_disown($1)", &[&self.history])?;
        }

        self.history = current.history;
        match self.newest_read.take_if(|_| has_server_changed || has_lost_event) {
            Some((seq, _)) if !has_server_changed => return Err(StoreError::Restored { seq }),
            _ if has_server_changed => return Err(StoreError::ServerChanged),
            _ => {}
        }
        if current.is_copy { Err(identity::refusal_error(&self.db, &self.name)) } else { Ok(()) }
    }

    fn head(&self) -> Result<Seq, StoreError> {
        read_head(&self.db)
    }

    fn data_version(&self) -> Result<i64, StoreError> {
        self.cached_version.borrow_mut().get_or_read(&self.idle, VERSION_MAX_AGE, || {
            let mut hasher = DefaultHasher::new();
            poll_log(&self.db, None)?.hash(&mut hasher);
            Ok(i64::from_ne_bytes(hasher.finish().to_ne_bytes()))
        })
    }

    fn wishes(&self) -> Result<Vec<HandoverRequest>, StoreError> {
        crate::lanes::read_handover_requests(&self.db)
    }

    /// The log and the delivery state are committed synchronously, so whatever is visible is durable.
    fn make_durable_upto(&mut self, _: Seq) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn make_durable(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn origin(&self) -> Result<String, StoreError> {
        read_required_setting(&self.db, meta::ORIGIN)
    }

    fn epoch(&self) -> Result<i64, StoreError> {
        read_required_setting(&self.db, meta::EPOCH)?
            .parse()
            .map_err(|_| StoreError::BadState { table: "litepost_meta", column: "epoch" })
    }
}

/// The events at these positions, ascending, from the log or set aside. Those that are gone are left out.
pub(crate) fn fetch_events(db: &Db, seqs: &[Seq]) -> Result<Arc<LogChunk>, StoreError> {
    let positions: Vec<i64> = seqs.iter().map(|seq| seq.0).collect();
    let bytes_max = i64::try_from(litepost_store::FETCH_BYTES_MAX).unwrap_or(i64::MAX);
    let mut rows = db.query(DOING, FETCH_SQL, &[&positions, &bytes_max])?;
    rows.dedup_by_key(|row| row.column::<i64>(0).ok());
    decode_chunk(&rows)
}

/// The newest position.
pub(crate) fn read_head(db: &Db) -> Result<Seq, StoreError> {
    db.query_value(DOING, "SELECT h.seq FROM litepost_head h WHERE one", &[])?.map(Seq).ok_or_else(missing_head_error)
}

/// The number of committed events that have no position yet.
pub(crate) fn count_unsequenced(db: &Db) -> Result<i64, StoreError> {
    Ok(db.query_value(DOING, "SELECT count(*) FROM litepost_outbox", &[])?.unwrap_or(0))
}

/// A setting that every outbox has.
pub(crate) fn read_required_setting(db: &Db, name: &str) -> Result<String, StoreError> {
    db.query_value(DOING, "SELECT m.value FROM litepost_meta m WHERE m.name = $1", &[&name])?
        .ok_or_else(|| StoreError::SchemaDamaged { missing: format!("litepost_meta.{name}") })
}

pub(crate) fn missing_head_error() -> StoreError {
    StoreError::SchemaDamaged { missing: "the row of litepost_head".to_owned() }
}
