//! Lines whose blocked events were settled within `retain`; see [`litepost_store::retention`].

use litepost_core::pipeline::Settlement;
use litepost_store::StoredState as _;
use litepost_store::meta;
use litepost_store::retention::{self};
use rusqlite::{Connection, params};

use super::{DOING, SqliteState};
use crate::error::{ErrorContext as _, StoreError};
use crate::lanes::Lease;

/// Records the lines whose first event is settled. Must run before the settlement changes them.
pub(crate) fn record(tx: &Connection, lease: &Lease, settlement: &Settlement) -> Result<(), StoreError> {
    if settlement.blocked.is_empty() && settlement.released.is_empty() {
        return Ok(());
    }
    let Some(prefix) = SqliteState(tx).setting(meta::RETAIN_CURRENT)? else { return Ok(()) };
    let sql = "INSERT INTO main.litepost_meta (name, value) SELECT ?1 || line_kind || ':' || line, printf('%020d', first_seq) \
        FROM main.litepost_blocked WHERE destination = ?2 AND lane = ?3 AND line_kind = ?4 AND line = ?5 AND first_seq < ?6 \
        ON CONFLICT (name) DO UPDATE SET value = min(value, excluded.value)";
    let mut statement = tx.prepare_cached(sql).doing("settling")?;
    let advanced = settlement.blocked.iter().map(|(line, row)| (line, row.first.0));
    for (line, first) in advanced.chain(settlement.released.iter().map(|line| (line, i64::MAX))) {
        let values = params![prefix, &*lease.destination, lease.lane, line.kind.as_str(), &*line.name, first];
        statement.execute(values).doing("settling")?;
    }
    Ok(())
}

/// Looks up the ordering groups that are recorded as released.
pub(super) struct ReleasedGroups<'a> {
    connection: &'a Connection,
    generations: Vec<String>,
}

impl<'a> ReleasedGroups<'a> {
    pub(super) fn load(connection: &'a Connection) -> Result<Self, StoreError> {
        Ok(Self { connection, generations: retention::generations(&SqliteState(connection))? })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.generations.is_empty()
    }

    /// Only under strict ordering is an event with a key in its topic's line.
    pub(super) fn contains(&self, seq: i64, topic: &str, key: Option<&str>) -> Result<bool, StoreError> {
        let sql = "SELECT 1 FROM main.litepost_meta WHERE value <= printf('%020d', ?2) AND name IN \
            (?1 || 'event:' || ?2, ?1 || 'key:' || ?4, CASE WHEN coalesce(?4, '') = '' \
              OR EXISTS (SELECT 1 FROM main.litepost_cursor WHERE ordering = 'strict') THEN ?1 || 'topic:' || ?3 END)";
        for prefix in &self.generations {
            let mut statement = self.connection.prepare_cached(sql).doing(DOING)?;
            if statement.exists(params![prefix, seq, topic, key]).doing(DOING)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
