//! Decides which events must outlive pruning, and deletes them when they are no longer needed.
//!
//! Invariant: the decision is made in the statement that acts on it, and does not depend on routing.

use litepost_core::Millis;
use litepost_store::StoreError;
use litepost_store::lanes::AsideCleanupReport;
use litepost_store::routing::{self, UnroutedCheckpoint};

use super::PostgresLaneWriter;
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "deleting set-aside events";

/// Events that are inspected in one step.
const INSPECT_MAX: i64 = 500;
/// What a step counts for if it finds nothing to delete, so that many scheduled events do not slow delivery.
const IDLE_STEP: u32 = 10;

/// Whether any blocked line was settled within `retain`; see [`litepost_store::retention`].
pub(super) const HAS_RELEASED: &str =
    "EXISTS (SELECT FROM litepost_meta WHERE name > 'retain:line:' AND name < 'retain:line;')";

/// Whether the event `e` is recorded as unrouted, or is in a line that is blocked or was within `retain`. Only under strict
/// ordering is an event with a key in its topic's line.
pub(super) const IS_NEEDED: &str = "(EXISTS (SELECT FROM litepost_unrouted u WHERE u.seq = e.seq) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'event' AND line = e.seq::text) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'key' AND line = e.key AND first_seq <= e.seq) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'topic' AND line = e.topic AND first_seq <= e.seq \
      AND (e.key IS NULL OR destination IN (SELECT destination FROM litepost_cursor WHERE ordering = 'strict'))) \
    OR EXISTS (SELECT FROM unnest(ARRAY(SELECT value FROM litepost_meta WHERE name IN ('retain:current', 'retain:former'))) prefix, \
        unnest(ARRAY['event:' || e.seq, 'key:' || e.key, CASE WHEN e.key IS NULL \
          OR EXISTS (SELECT FROM litepost_cursor WHERE ordering = 'strict') THEN 'topic:' || e.topic END]) line \
      WHERE (SELECT value FROM litepost_meta WHERE name = prefix || line) <= lpad(e.seq::text, 20, '0')))";

/// Whether the routing history still has the version `$3`.
pub(super) const SAME_ROUTES: &str =
    "coalesce((SELECT value::bigint FROM litepost_meta WHERE name = 'routes_version'), 0) = $3";

/// WITH queries that delete the marks of events after `$1` and up to `$2` for which `abs(m.seq) {is_gone}` holds.
pub(super) fn forget_marks(is_gone: &str) -> String {
    let forget = |table| {
        format!(
            "DELETE FROM {table} m WHERE destination = ANY(ARRAY(SELECT DISTINCT destination FROM litepost_cursor)) \
             AND (seq > $1 AND seq <= $2 OR seq < -$1 AND seq >= -$2) AND abs(m.seq) {is_gone}"
        )
    };
    format!("skips AS ({}), exceptions AS ({})", forget("litepost_skip"), forget("litepost_settled"))
}

pub(super) fn clean_up(
    lanes: &mut PostgresLaneWriter,
    steps: u32,
    now: Millis,
) -> Result<AsideCleanupReport, StoreError> {
    let (mut tended, checked) = routing::tend(&lanes.db, steps, now)?;
    let mut left = steps;
    while left > 0 {
        let deleted = delete_unneeded(lanes, checked)?;
        tended.deleted += deleted;
        left = if lanes.inspected_upto == 0 { 0 } else { left.saturating_sub(if deleted > 0 { 1 } else { IDLE_STEP }) };
    }
    tended.more |= tended.deleted > 0;
    Ok(tended)
}

fn delete_unneeded(lanes: &mut PostgresLaneWriter, checked: UnroutedCheckpoint) -> Result<u32, StoreError> {
    let (db, after) = (&lanes.db, lanes.inspected_upto);
    let sql = format!(
        "SELECT count(*), max(seq), bool_or(NOT {IS_NEEDED}) FROM (SELECT seq, topic, key FROM litepost_aside \
         WHERE seq > $1 AND seq <= $2 ORDER BY seq LIMIT {INSPECT_MAX}) e HAVING count(*) > 0"
    );
    let page = db.atomically(DOING, lock::PLANNER, &sql, &[&after, &checked.upto.0])?.pop();
    let (events, last, has_unneeded): (i64, i64, bool) = match page {
        Some(row) => (row.column(0)?, row.column(1)?, row.column(2)?),
        None => (0, 0, false),
    };
    lanes.inspected_upto = if events == INSPECT_MAX { last } else { 0 };
    if !has_unneeded {
        return Ok(0);
    }
    let sql = format!(
        "WITH deleted AS (DELETE FROM litepost_aside e WHERE seq > $1 AND seq <= $2 AND {SAME_ROUTES} AND {IS_NEEDED} IS FALSE \
           RETURNING seq), {} SELECT FROM deleted",
        forget_marks("IN (SELECT seq FROM deleted)")
    );
    let deleted = lock::run(db, DOING, CommitDurability::Lazy, &sql, &[&after, &last, &checked.version])?;
    Ok(u32::try_from(deleted.len()).unwrap_or(u32::MAX))
}

/// Stores the event of a dead letter again if it was pruned.
pub(crate) fn restore(db: &Db, dead_id: i64) -> Result<(), StoreError> {
    const COLUMNS: &str = "seq, id, topic, key, type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at";
    let sql = format!(
        "INSERT INTO litepost_aside ({COLUMNS}) SELECT {COLUMNS} FROM litepost_dead \
         WHERE dead_id = $1 AND seq < (SELECT min(seq) FROM litepost_log) ON CONFLICT DO NOTHING"
    );
    db.execute("storing a pruned event again", &sql, &[&dead_id]).map(drop)
}
