//! Ordering groups whose blocked events were settled within `retain`; see [`litepost_store::retention`].

use litepost_core::pipeline::Settlement;
use litepost_store::StoredState as _;
use litepost_store::lanes::Lease;
use litepost_store::meta;
use litepost_store::retention::{self};
use rusqlite::{Connection, params};

use super::{DOING, SqliteState};
use crate::error::{ErrorContext as _, StoreError};

/// Records each blocked ordering group whose first event this settlement settles, so that pruning keeps the group's
/// events for the retention time. Must run before the settlement changes `litepost_blocked`.
pub(crate) fn record_groups(tx: &Connection, lease: &Lease, settlement: &Settlement) -> Result<(), StoreError> {
    if settlement.blocked.is_empty() && settlement.released.is_empty() {
        return Ok(());
    }
    // The records are settings. Those that expire together form a generation, and their names share a prefix. Without
    // retention there is none.
    let Some(generation_prefix) = SqliteState(tx).setting(meta::RETAIN_CURRENT)? else { return Ok(()) };

    // Positions are padded with zeros, so that they compare correctly as text.
    let sql = "INSERT INTO main.litepost_meta (name, value) SELECT ?1 || line_kind || ':' || line, printf('%020d', first_seq) \
        FROM main.litepost_blocked WHERE destination = ?2 AND lane = ?3 AND line_kind = ?4 AND line = ?5 AND first_seq < ?6 \
        ON CONFLICT (name) DO UPDATE SET value = min(value, excluded.value)";
    let mut statement = tx.prepare_cached(sql).doing("settling")?;

    let still_blocked = settlement.blocked.iter().map(|(group, row)| (group, row.first.0));
    let released = settlement.released.iter().map(|group| (group, i64::MAX));
    for (group, new_first_seq) in still_blocked.chain(released) {
        let values = params![
            generation_prefix,
            &*lease.destination,
            lease.lane,
            group.kind.as_str(),
            &*group.name,
            new_first_seq
        ];
        statement.execute(values).doing("settling")?;
    }
    Ok(())
}

/// Looks up the ordering groups that are recorded as released.
pub(super) struct ReleasedGroups<'a> {
    connection: &'a Connection,
    generation_prefixes: Vec<String>,
}

impl<'a> ReleasedGroups<'a> {
    pub(super) fn load(connection: &'a Connection) -> Result<Self, StoreError> {
        Ok(Self { connection, generation_prefixes: retention::generations(&SqliteState(connection))? })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.generation_prefixes.is_empty()
    }

    /// Whether the event is in a recently released ordering group, at or after that group's recorded first position.
    /// Only under strict ordering is an event with a key in its topic's group.
    pub(super) fn contains(&self, seq: i64, topic: &str, key: Option<&str>) -> Result<bool, StoreError> {
        // A group that was unblocked has a setting named `<prefix><kind>:<name>`, whose value is its first position
        // padded with zeros. Settings that expire together share a prefix.
        let sql = "SELECT 1 FROM main.litepost_meta WHERE value <= printf('%020d', ?2) AND name IN \
            (?1 || 'event:' || ?2, ?1 || 'key:' || ?4, CASE WHEN coalesce(?4, '') = '' \
              OR EXISTS (SELECT 1 FROM main.litepost_cursor WHERE ordering = 'strict') THEN ?1 || 'topic:' || ?3 END)";
        for generation_prefix in &self.generation_prefixes {
            let mut statement = self.connection.prepare_cached(sql).doing(DOING)?;
            if statement.exists(params![generation_prefix, seq, topic, key]).doing(DOING)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
