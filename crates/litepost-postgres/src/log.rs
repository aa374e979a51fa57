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

pub(crate) use self::decode::{columns, decode, only_for};
use crate::db::{ConnectionPurpose, Db, RowColumns as _};
use crate::idle::{CachedResult, IdleCache};
use crate::{PostgresStore, identity};

const DOING: &str = "reading the log";

/// How long an idle relay trusts what it has read. The sequencer does not notice cancellations.
const VERSION_MAX_AGE: Duration = Duration::from_secs(60);
const CANCELLED_MAX_AGE: Duration = Duration::from_secs(5);

/// SQL for at most `$2` rows after position `$1`, ending with the one that brings their [`Event::weight`] to `$3`.
macro_rules! range {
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

pub(crate) use range;

const FETCH: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM litepost_log WHERE seq = ANY ($1) UNION ALL SELECT ",
    columns!(),
    " FROM litepost_aside WHERE seq = ANY ($1) ORDER BY seq"
);

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn LogRead>, StoreError> {
    store.log_with_source(None)
}

impl PostgresStore {
    /// Opens the log. Events without a `source` are read with `default_source`.
    #[doc(hidden)]
    pub fn log_with_source(&self, default_source: Option<&str>) -> Result<Box<dyn LogRead>, StoreError> {
        let db = self.delivery_db(ConnectionPurpose::Delivery)?;
        let history = poll_log(&db, None)?.history;
        Ok(Box::new(PostgresLogReader {
            db,
            name: self.id(),
            default_source: default_source.map(Box::from),
            history,
            newest: None,
            idle: Arc::clone(&self.idle),
            version: RefCell::new(CachedResult::NOTHING),
            cancelled: RefCell::new(CachedResult::NOTHING),
        }))
    }

    /// The number of committed events that have no position yet.
    pub fn unsequenced(&self) -> Result<i64, StoreError> {
        unsequenced(&self.migrated_db()?)
    }
}

struct PostgresLogReader {
    db: Db,
    name: String,
    default_source: Option<Box<str>>,
    /// The history in which `newest` was read.
    history: String,
    /// The position and the id of the newest event that was read.
    newest: Option<(Seq, InlineStr)>,
    idle: Arc<IdleCache>,
    version: RefCell<CachedResult<i64>>,
    cancelled: RefCell<CachedResult<(u16, Vec<Seq>)>>,
}

/// The result of `litepost_look`.
#[derive(Hash)]
struct LogPollResult {
    head: i64,
    history: String,
    is_copy: bool,
    wishes: Option<String>,
    event_id: Option<String>,
}

fn poll_log(db: &Db, at: Option<Seq>) -> Result<LogPollResult, StoreError> {
    let row = db.first(DOING, "SELECT * FROM litepost_look($1)", &[&at.map(|seq| seq.0)])?.ok_or_else(no_head)?;
    Ok(LogPollResult {
        head: row.column(0)?,
        history: row.column(1)?,
        is_copy: row.column(2)?,
        wishes: row.column(3)?,
        event_id: row.column(4)?,
    })
}

impl PostgresLogReader {
    fn range(&self, sql: &str, after: Seq, max_events: usize, max_bytes: usize) -> Result<Vec<Event>, StoreError> {
        let [events, bytes] = [max_events, max_bytes.max(1)].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        decode::events(&self.db.query(DOING, sql, &[&after.0, &events, &bytes])?)
    }

    /// Checks the log after a read, and remembers how far it was read.
    fn hand_out(&mut self, mut events: Vec<Event>, pruned_upto: Seq) -> Result<Arc<LogChunk>, StoreError> {
        self.recognise()?;
        if let Some(last) = events.last().filter(|last| self.newest.as_ref().is_none_or(|(seq, _)| *seq < last.seq)) {
            self.newest = Some((last.seq, last.id.clone()));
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
        let events = self.range(range!("litepost_log"), after, max_events, max_bytes)?;
        let Some(oldest) = events.first().map(|event| event.seq).filter(|seq| *seq > after.next()) else {
            return self.hand_out(events, Seq::ZERO);
        };
        let snapshot = self.db.read(DOING)?;
        let upto = Seq(snapshot.value(DOING, "SELECT litepost_setting('aside_upto', 0)", &[])?.unwrap_or(0));
        let aside = (upto > after).then(|| self.range(range!("litepost_aside"), after, max_events, max_bytes));
        drop(snapshot);
        match aside.transpose()? {
            None => self.hand_out(events, Seq::ZERO),
            Some(aside) if aside.is_empty() => self.hand_out(events, upto.min(oldest.prev())),
            Some(aside) => self.hand_out(aside, upto),
        }
    }

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError> {
        let mut chunk = fetch(&self.db, seqs)?;
        if let Some(source) = &self.default_source {
            let sourced = |event: &Event| Event {
                source: event.source.clone().or_else(|| Some(source.clone())),
                ..event.clone()
            };
            chunk = LogChunk::new(chunk.events().iter().map(sourced).collect());
        }
        Ok((0..chunk.events().len()).filter_map(|at| EventRef::new(&chunk, at)).collect())
    }

    fn cancelled_after(&self, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError> {
        let read = || crate::cancelled::after(&self.db, after, limit);
        if after > Seq::ZERO {
            return read();
        }
        let first_page = self.cancelled.borrow_mut().get(&self.idle, CANCELLED_MAX_AGE, || Ok((limit, read()?)))?;
        if first_page.0 == limit { Ok(first_page.1) } else { read() }
    }

    fn scheduled(&self, destination: &str, lane: u32, which: &ScheduledRows) -> Result<Vec<BlockedGroup>, StoreError> {
        crate::lanes::scheduled(&self.db, destination, lane, which)
    }

    fn count_blocked(&self, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError> {
        crate::lanes::count_blocked(&self.db, destination, lane, due_by)
    }

    /// Fails once with `Restored` or `ServerChanged`, so that the caller discards what it has read, and then until the outbox
    /// is resumed or adopted.
    fn recognise(&mut self) -> Result<(), StoreError> {
        let now = poll_log(&self.db, self.newest.as_ref().map(|(seq, _)| *seq))?;
        // The mark is the history without its last part, which also changes when the original begins a new epoch.
        let moved =
            now.history.rsplit_once('/').map(|parts| parts.0) != self.history.rsplit_once('/').map(|parts| parts.0);
        let changed = self.newest.as_ref().is_some_and(|(seq, id)| match &now.event_id {
            Some(found) => **id != **found,
            None => now.head < seq.0,
        });
        if changed && !now.is_copy && now.history == self.history {
            self.db.query(DOING, "SELECT litepost_disown($1)", &[&self.history])?;
        }
        self.history = now.history;
        match self.newest.take_if(|_| moved || changed) {
            Some((seq, _)) if !moved => return Err(StoreError::Restored { seq }),
            _ if moved => return Err(StoreError::ServerChanged),
            _ => {}
        }
        if now.is_copy { Err(identity::refusal(&self.db, &self.name)) } else { Ok(()) }
    }

    fn head(&self) -> Result<Seq, StoreError> {
        head(&self.db)
    }

    fn data_version(&self) -> Result<i64, StoreError> {
        self.version.borrow_mut().get(&self.idle, VERSION_MAX_AGE, || {
            let mut hasher = DefaultHasher::new();
            poll_log(&self.db, None)?.hash(&mut hasher);
            Ok(i64::from_ne_bytes(hasher.finish().to_ne_bytes()))
        })
    }

    fn wishes(&self) -> Result<Vec<HandoverRequest>, StoreError> {
        crate::lanes::wishes(&self.db)
    }

    /// The log and the delivery state are committed synchronously, so whatever is visible is durable.
    fn make_durable_upto(&mut self, _: Seq) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn make_durable(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn origin(&self) -> Result<String, StoreError> {
        meta(&self.db, meta::ORIGIN)
    }

    fn epoch(&self) -> Result<i64, StoreError> {
        meta(&self.db, meta::EPOCH)?
            .parse()
            .map_err(|_| StoreError::BadState { table: "litepost_meta", column: "epoch" })
    }
}

/// The events at these positions, ascending, from the log or set aside. Those that are gone are left out.
pub(crate) fn fetch(db: &Db, seqs: &[Seq]) -> Result<Arc<LogChunk>, StoreError> {
    let mut rows = db.query(DOING, FETCH, &[&seqs.iter().map(|seq| seq.0).collect::<Vec<_>>()])?;
    rows.dedup_by_key(|row| row.column::<i64>(0).ok());
    decode(&rows)
}

/// The newest position.
pub(crate) fn head(db: &Db) -> Result<Seq, StoreError> {
    db.value(DOING, "SELECT h.seq FROM litepost_head h WHERE one", &[])?.map(Seq).ok_or_else(no_head)
}

/// The number of committed events that have no position yet.
pub(crate) fn unsequenced(db: &Db) -> Result<i64, StoreError> {
    Ok(db.value(DOING, "SELECT count(*) FROM litepost_outbox", &[])?.unwrap_or(0))
}

/// A setting that every outbox has.
pub(crate) fn meta(db: &Db, name: &str) -> Result<String, StoreError> {
    db.value(DOING, "SELECT m.value FROM litepost_meta m WHERE m.name = $1", &[&name])?
        .ok_or_else(|| StoreError::SchemaDamaged { missing: format!("litepost_meta.{name}") })
}

pub(crate) fn no_head() -> StoreError {
    StoreError::SchemaDamaged { missing: "the row of litepost_head".to_owned() }
}
