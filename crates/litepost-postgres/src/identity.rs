//! Tells the outbox that was delivered from apart from its successor after a failover, and from a clone.
//!
//! Without WAL functions, a restart, a promotion and a base backup look alike: the server's start time has changed. At a known
//! address the outbox continues in a new term, and each ledger compares itself with the log. Anywhere else it is a copy.
//! Invariant: nothing is sequenced or delivered until the stored mark is the server's.

mod addresses;

use litepost_core::Seq;
use litepost_store::{StoreError, lineage};

use crate::db::{Db, RowColumns as _};
use crate::{PostgresStore, lock, log, sequencer};

const READING: &str = "reading the outbox's identity";
const RECORDING: &str = "recording the outbox's identity";

/// The first relay stores `file_mark`. Until then there is only `first_mark`, and the outbox may be a template.
const COMPARE_MARKS_SQL: &str = "SELECT pg_is_in_recovery(), is_copy, claimed.value IS NOT NULL, stored = mark, \
      regexp_replace(stored, '/[^/]*', '') = regexp_replace(mark, '/[^/]*', '') \
    FROM litepost_identity() LEFT JOIN litepost_meta claimed ON name = 'file_mark', \
      coalesce(claimed.value, (SELECT value FROM litepost_meta WHERE name = 'first_mark'), mark) stored";

/// Whether any event was written before this server started.
const HAS_EVENTS_FROM_BEFORE_START: &str = "SELECT EXISTS (SELECT FROM litepost_outbox \
    WHERE litepost_millis(created_at) < date_part('epoch', pg_postmaster_start_time()) * 1000)";

/// Where the log ended when this server took over. Operators may have appended replays since; 0 if events were sequenced.
const INHERITED_HEAD: &str = "SELECT CASE WHEN hint_mark = litepost_mark() THEN 0 ELSE coalesce( \
      (SELECT l.seq FROM litepost_log l WHERE only_for IS NULL ORDER BY l.seq DESC LIMIT 1), pruned) END FROM litepost_head";

/// How the server relates to the one that was delivered from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerRelation {
    /// No relay has opened the outbox.
    Unclaimed,
    Original,
    /// It was restarted or replaced at its address, and no relay has resumed yet.
    Successor,
    Standby,
    Copy,
}

impl PostgresStore {
    /// Marks an outbox that has no mark yet, resumes after a restart or a failover, and fails with [`StoreError::CopiedFile`] for
    /// a copy. A relay calls this first.
    #[doc(hidden)]
    pub fn claim(&self) -> Result<(), StoreError> {
        claim(&self.open_migrated_db()?)
    }

    /// Whether this is a standby, a clone or a restored dump of an outbox that was delivered from.
    pub fn is_copy(&self) -> Result<bool, StoreError> {
        is_copy(&self.open_migrated_db()?)
    }
}

/// Compares the server's mark (its start time, the database and the table) with the stored one, which a relay writes
/// when it claims the outbox. If only the start time differs, the address tells a restart or a failover (`Successor`)
/// from a clone (`Copy`).
fn server_relation(db: &Db) -> Result<ServerRelation, StoreError> {
    let row = db.query_first(READING, COMPARE_MARKS_SQL, &[])?.ok_or_else(log::missing_head_error)?;
    let [is_standby, is_claimed_by_other_server, is_claimed, has_same_mark, has_same_tables] =
        [0, 1, 2, 3, 4].map(|index| row.column::<bool>(index));
    let is_claimed = is_claimed?;
    let has_same_mark = has_same_mark?;
    let has_same_tables = has_same_tables?;

    if is_standby? {
        return Ok(ServerRelation::Standby);
    }
    if has_same_mark || !has_same_tables {
        return Ok(match (is_claimed, has_same_mark) {
            (false, _) => ServerRelation::Unclaimed,
            (true, true) => ServerRelation::Original,
            (true, false) => ServerRelation::Copy,
        });
    }

    // Only the start time differs. A clone taken before the first claim cannot know that the original was delivered
    // from, so at an unknown address any inherited event makes it a copy.
    let is_successor = match addresses::is_current_known(db)? {
        Some(true) => true,
        _ if is_claimed_by_other_server? => false,
        Some(false) => db.query_value(READING, HAS_EVENTS_FROM_BEFORE_START, &[])? == Some(false),
        // No address has been recorded.
        None => true,
    };
    Ok(if is_successor { ServerRelation::Successor } else { ServerRelation::Copy })
}

/// Records this server as the one that is delivered from. Fails for a standby or a copy.
fn claim(db: &Db) -> Result<(), StoreError> {
    match server_relation(db)? {
        ServerRelation::Original if addresses::is_current_known(db)? == Some(true) => return Ok(()),
        ServerRelation::Standby | ServerRelation::Copy => return Err(refusal_error(db, db.name())),
        _ => {}
    }

    // Check again under the lock, because another relay may have claimed the outbox meanwhile.
    let tx = lock::begin_locked(db, RECORDING)?;
    let relation = server_relation(db)?;
    match relation {
        ServerRelation::Standby | ServerRelation::Copy => return Err(refusal_error(db, db.name())),
        ServerRelation::Successor => {
            let is_failover = true;
            take_over_from_former_server(db, is_failover)?;
        }
        ServerRelation::Unclaimed | ServerRelation::Original => store_server_mark(db)?,
    }
    tx.commit()?;

    if relation == ServerRelation::Successor {
        tracing::info!(outbox = db.name(), "the server was restarted or failed over; resuming");
    }
    Ok(())
}

/// Whether the log may be extended. After a restart or a failover, this resumes first.
pub(crate) fn may_sequence(db: &Db) -> Result<bool, StoreError> {
    match server_relation(db)? {
        ServerRelation::Successor => claim(db).map(|()| true),
        relation => Ok(matches!(relation, ServerRelation::Unclaimed | ServerRelation::Original)),
    }
}

pub(crate) fn is_copy(db: &Db) -> Result<bool, StoreError> {
    Ok(matches!(server_relation(db)?, ServerRelation::Standby | ServerRelation::Copy))
}

pub(crate) fn is_original(db: &Db) -> Result<bool, StoreError> {
    Ok(matches!(server_relation(db)?, ServerRelation::Unclaimed | ServerRelation::Original))
}

/// Whether the stored mark is not the server's, so that no lease holds.
pub(crate) fn has_mark_mismatch(db: &Db) -> Result<bool, StoreError> {
    Ok(db.query_value(READING, "SELECT is_copy FROM litepost_identity()", &[])? == Some(true))
}

pub(crate) fn has_failed_over(db: &Db) -> Result<bool, StoreError> {
    Ok(server_relation(db)? == ServerRelation::Successor || lineage::has_failed_over(db)?)
}

/// Records where a migration ran, unless an address is known already.
pub(crate) fn note_installation(db: &Db) -> Result<(), StoreError> {
    if addresses::is_url(db.name()) && addresses::is_current_known(db)?.is_none() && is_original(db)? {
        addresses::record_current(db)?;
    }
    Ok(())
}

/// Records this server as the one that is delivered from, even if it is a copy. Only for the transaction that starts a
/// new epoch, before it does so.
pub(crate) fn adopt(db: &Db) -> Result<(), StoreError> {
    match server_relation(db)? {
        ServerRelation::Unclaimed | ServerRelation::Original => store_server_mark(db),
        ServerRelation::Successor => {
            let is_failover = true;
            take_over_from_former_server(db, is_failover)
        }
        ServerRelation::Standby | ServerRelation::Copy => {
            // The recorded addresses are those of the server that this one was copied from.
            addresses::clear(db)?;
            let is_failover = false;
            take_over_from_former_server(db, is_failover)
        }
    }
}

/// Stores the server's mark and address.
pub(crate) fn store_server_mark(db: &Db) -> Result<(), StoreError> {
    let sql = "INSERT INTO litepost_meta (name, value) VALUES ('file_mark', litepost_mark()) \
               ON CONFLICT (name) DO UPDATE SET value = excluded.value";
    db.execute_batch(RECORDING, sql)?;
    addresses::record_current(db)
}

/// Fences the former server's relays. Their lanes stay theirs until the leases expire, because they may still be delivering.
fn take_over_from_former_server(db: &Db, is_failover: bool) -> Result<(), StoreError> {
    let inherited_head = Seq(db.query_value(RECORDING, INHERITED_HEAD, &[])?.unwrap_or(0));
    // The former server may have sequenced these events too, and then a ledger looks for them in the log.
    sequencer::sequence_all(db)?;

    // A term is the outbox's time on one running server. Each has its own range of fencing tokens.
    let first_token = lineage::end_term(db, inherited_head, is_failover)?;
    db.execute(RECORDING, "UPDATE litepost_cursor SET token = $1", &[&first_token])?;
    store_server_mark(db)
}

/// The error for a server that is not the one recorded as delivered from. Only a copy needs an operator: a standby's
/// address may lead to the primary again.
pub(crate) fn refusal_error(db: &Db, name: &str) -> StoreError {
    match server_relation(db) {
        Ok(ServerRelation::Standby) => {
            StoreError::Unavailable { doing: READING, reason: "the server is a standby".to_owned() }
        }
        Ok(ServerRelation::Copy) => StoreError::CopiedFile { path: name.into() },
        Ok(_) => StoreError::ServerChanged,
        Err(error) => error,
    }
}
