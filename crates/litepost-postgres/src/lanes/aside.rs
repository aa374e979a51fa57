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
const INSPECT_PAGE_SIZE: i64 = 500;
/// What a step counts for if it finds nothing to delete, so that many scheduled events do not slow delivery.
const EMPTY_STEP_COST: u32 = 10;

/// Whether any blocked group was settled within `retain`; see [`litepost_store::retention`].
pub(super) const HAS_RECENTLY_RELEASED_GROUP: &str =
    "EXISTS (SELECT FROM litepost_meta WHERE name > 'retain:line:' AND name < 'retain:line;')";

/// Whether the event `e` is recorded as unrouted, or is in a group that is blocked or was within `retain`. Only under
/// strict ordering is an event with a key in its topic's group.
pub(super) const EVENT_IS_NEEDED: &str = "(EXISTS (SELECT FROM litepost_unrouted u WHERE u.seq = e.seq) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'event' AND line = e.seq::text) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'key' AND line = e.key AND first_seq <= e.seq) \
    OR EXISTS (SELECT FROM litepost_blocked WHERE line_kind = 'topic' AND line = e.topic AND first_seq <= e.seq \
      AND (e.key IS NULL OR destination IN (SELECT destination FROM litepost_cursor WHERE ordering = 'strict'))) \
    OR EXISTS (SELECT FROM unnest(ARRAY(SELECT value FROM litepost_meta WHERE name IN ('retain:current', 'retain:former'))) prefix, \
        unnest(ARRAY['event:' || e.seq, 'key:' || e.key, CASE WHEN e.key IS NULL \
          OR EXISTS (SELECT FROM litepost_cursor WHERE ordering = 'strict') THEN 'topic:' || e.topic END]) line \
      WHERE (SELECT value FROM litepost_meta WHERE name = prefix || line) <= lpad(e.seq::text, 20, '0')))";

/// Whether the routing history still has the version `$3`.
pub(super) const ROUTES_ARE_UNCHANGED: &str =
    "coalesce((SELECT value::bigint FROM litepost_meta WHERE name = 'routes_version'), 0) = $3";

/// WITH queries that delete the marks of events after `$1` and up to `$2` for which `abs(m.seq) {is_gone}` holds.
pub(super) fn delete_skip_and_settled_marks_sql(is_gone: &str) -> String {
    // The mark of a replaced event has a negative position.
    let delete_from = |table| {
        format!(
            "DELETE FROM {table} m WHERE destination = ANY(ARRAY(SELECT DISTINCT destination FROM litepost_cursor)) \
             AND (seq > $1 AND seq <= $2 OR seq < -$1 AND seq >= -$2) AND abs(m.seq) {is_gone}"
        )
    };
    format!("skips AS ({}), exceptions AS ({})", delete_from("litepost_skip"), delete_from("litepost_settled"))
}

/// Deletes set-aside events that are no longer needed, in at most `max_steps` pages.
pub(super) fn clean_up(
    writer: &mut PostgresLaneWriter,
    max_steps: u32,
    now: Millis,
) -> Result<AsideCleanupReport, StoreError> {
    // Record and expire unrouted events first. The checkpoint says up to where events may be deleted.
    let (mut report, checkpoint) = routing::tend(&writer.db, max_steps, now)?;

    let mut steps_left = max_steps;
    while steps_left > 0 {
        let deleted_count = delete_unneeded_page(writer, checkpoint)?;
        report.deleted += deleted_count;

        let has_inspected_all = writer.aside_inspected_upto == 0;
        // A page with nothing to delete counts as several steps, so that many scheduled events do not slow delivery.
        let step_cost = if deleted_count > 0 { 1 } else { EMPTY_STEP_COST };
        steps_left = if has_inspected_all { 0 } else { steps_left.saturating_sub(step_cost) };
    }

    report.more |= report.deleted > 0;
    Ok(report)
}

/// Inspects the next page of set-aside events, deletes those that are not needed, and returns their number.
/// `checkpoint` gives the last position that may be deleted, and the version of the routes for which that holds.
fn delete_unneeded_page(writer: &mut PostgresLaneWriter, checkpoint: UnroutedCheckpoint) -> Result<u32, StoreError> {
    let db = &writer.db;
    let after = writer.aside_inspected_upto;
    let sql = format!(
        "SELECT count(*), max(seq), bool_or(NOT {EVENT_IS_NEEDED}) FROM (SELECT seq, topic, key FROM litepost_aside \
         WHERE seq > $1 AND seq <= $2 ORDER BY seq LIMIT {INSPECT_PAGE_SIZE}) e HAVING count(*) > 0"
    );
    // Read without the lock first. The settings keep the planner from scanning the state tables once per event.
    let page_summary = db.query_atomically(DOING, lock::PLANNER_SETTINGS, &sql, &[&after, &checkpoint.upto.0])?.pop();
    let (event_count, last_seq, has_unneeded): (i64, i64, bool) = match page_summary {
        Some(row) => (row.column(0)?, row.column(1)?, row.column(2)?),
        None => (0, 0, false),
    };

    // After the last page, the inspection starts over.
    writer.aside_inspected_upto = if event_count == INSPECT_PAGE_SIZE { last_seq } else { 0 };
    if !has_unneeded {
        return Ok(0);
    }

    // Check again under the lock, and delete only if the routes are still those of the checkpoint.
    let sql = format!(
        "WITH deleted AS (DELETE FROM litepost_aside e WHERE seq > $1 AND seq <= $2 AND {ROUTES_ARE_UNCHANGED} AND {EVENT_IS_NEEDED} IS FALSE \
           RETURNING seq), {} SELECT FROM deleted",
        delete_skip_and_settled_marks_sql("IN (SELECT seq FROM deleted)")
    );
    let deleted_rows =
        lock::query_locked(db, DOING, CommitDurability::Lazy, &sql, &[&after, &last_seq, &checkpoint.version])?;
    Ok(u32::try_from(deleted_rows.len()).unwrap_or(u32::MAX))
}

/// Stores the event of a dead letter again if it was pruned.
pub(crate) fn restore_pruned_event(db: &Db, dead_id: i64) -> Result<(), StoreError> {
    const COLUMNS: &str = "seq, id, topic, key, type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at";
    let sql = format!(
        "INSERT INTO litepost_aside ({COLUMNS}) SELECT {COLUMNS} FROM litepost_dead \
         WHERE dead_id = $1 AND seq < (SELECT min(seq) FROM litepost_log) ON CONFLICT DO NOTHING"
    );
    db.execute("storing a pruned event again", &sql, &[&dead_id]).map(drop)
}
