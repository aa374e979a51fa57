//! Reads the types of events and dead letters.

use std::ops::ControlFlow;

use litepost_core::pipeline::BlockedState;
use litepost_core::{Millis, OrderingGroup, Seq};
use litepost_store::operations::OperationScope;
use litepost_store::snapshot::{BlockedHead, TypeRead};
use rusqlite::{Row, params};

use super::cursors::{BY_STATE_INDEX, NOT_CANCELLED, decode_group_kind};
use super::{SqliteSnapshot, text};
use crate::aside::ALL_EVENTS;
use crate::cached::CachedStatements as _;
use crate::error::StoreError;
use crate::log::only_for;

const DOING: &str = "reading the types of events";

impl<Tx> TypeRead for SqliteSnapshot<'_, Tx> {
    fn blocked_heads(
        &self,
        destination: &str,
        state: BlockedState,
        limit: u32,
    ) -> Result<Vec<BlockedHead>, StoreError> {
        // With the lanes named, SQLite can use the index by state, and reads no row of another state.
        let sql = format!(
            "SELECT lane, line_kind, line, first_seq, waiting, error IS NOT NULL, next_attempt, \
             coalesce((SELECT type FROM main.litepost_outbox WHERE seq = first_seq), \
               (SELECT type FROM main.litepost_aside WHERE seq = first_seq)) \
             FROM main.litepost_blocked {BY_STATE_INDEX} WHERE destination = ?1 \
             AND lane IN (SELECT lane FROM main.litepost_cursor WHERE destination = ?1) \
             AND state = ?2 AND waiting > 0 AND {NOT_CANCELLED} LIMIT ?3"
        );
        self.connection.rows(DOING, &sql, params![destination, state.as_str(), limit], decode_head)
    }

    fn open_dead_types(&self, destination: &str, limit: u32) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT type FROM main.litepost_dead WHERE destination = ?1 AND replayed_at IS NULL \
            AND discarded_at IS NULL ORDER BY seq DESC LIMIT ?2";
        self.connection.rows(DOING, sql, params![destination, limit], |row| text(row, 0))
    }

    fn positions_of_type(
        &self,
        kind: &str,
        destination: Option<&str>,
        scope: &OperationScope,
        (after, last): (Seq, Seq),
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError> {
        let sql = format!(
            "SELECT seq FROM {ALL_EVENTS} WHERE seq > ?1 AND seq <= ?2 AND type = ?3 AND (?4 IS NULL OR coalesce({}, ?4) = ?4) \
             AND (?5 <> 'topic' OR topic = ?6) AND (?5 <> 'key' OR key = ?6) ORDER BY seq LIMIT ?7",
            only_for!()
        );
        let values = params![after.0, last.0, kind, destination, scope.kind(), scope.name(), limit];
        self.connection.rows(DOING, &sql, values, |row| row.get(0).map(Seq))
    }

    fn each_type(&self, visit: &mut dyn FnMut(&str) -> ControlFlow<()>) -> Result<(), StoreError> {
        let sql = format!("SELECT type FROM {ALL_EVENTS}");
        self.each_row(DOING, &sql, [], |row| Ok(visit(&text(row, 0)?)))
    }
}

fn decode_head(row: &Row<'_>) -> rusqlite::Result<BlockedHead> {
    let group = OrderingGroup { kind: decode_group_kind(row, 1)?, name: text(row, 2)?.into() };

    let mut head = BlockedHead::new(row.get(0)?, group, Seq(row.get(3)?));
    head.events = row.get(4)?;
    head.has_error = row.get(5)?;
    head.next_attempt = Millis(row.get(6)?);
    head.kind = text(row, 7)?;
    Ok(head)
}
