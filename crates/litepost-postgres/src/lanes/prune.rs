//! Prunes the log by raising `litepost_head.pruned`. The sequencer deletes the rows up to it later.
//!
//! Invariants: events go from the oldest on, never the newest, and only once every lane has passed them and they are checked
//! against the routing history; those that are still needed are set aside in the same statement.

use litepost_core::{Millis, Seq};
use litepost_store::failpoint::{self, Failpoint};
use litepost_store::lanes::{PruneReport, RetentionPolicy};
use litepost_store::meta::ASIDE_UPTO;
use litepost_store::routing::{self};
use litepost_store::{StoreError, clock, retention};

use super::PostgresLaneWriter;
use super::aside::{
    EVENT_IS_NEEDED, HAS_RECENTLY_RELEASED_GROUP, ROUTES_ARE_UNCHANGED, delete_skip_and_settled_marks_sql,
};
use super::receipts::JOIN_LAST_RECEIPT;
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "pruning the log";

/// The numbers of events that one step may take. It takes the largest that stays within [`BYTES_MAX`], since all of them may
/// have to be copied under the lock.
const STEP_SIZES: &str = "5000, 500, 50, 5, 1";
const BYTES_MAX: i64 = 32 << 20;

/// Under steady load a few events leave their deduplication window every millisecond. They are collected for this long.
const PAUSE_AFTER_DEDUP_STOP_MS: i64 = 250;

/// The last position that all cursors have passed, that is in a receipt where those are kept, and not among the newest. `h` is
/// the head.
fn prunable_upto_sql(policy: RetentionPolicy) -> String {
    let receipts_bound =
        format!(", (SELECT min(coalesce(r.last_seq, c.start_after)) FROM litepost_cursor c {JOIN_LAST_RECEIPT})");
    format!(
        "least((SELECT coalesce(min(acked), 0) FROM litepost_cursor), h.seq - {}{})",
        policy.retain_rows.unwrap_or(1).max(1),
        if policy.retain_receipts_ms.is_some() { &receipts_bound } else { "" }
    )
}

/// Prunes one range from the start of the log. The report is empty if nothing can be pruned now.
pub(super) fn prune_some(
    writer: &mut PostgresLaneWriter,
    policy: RetentionPolicy,
    now: Millis,
) -> Result<PruneReport, StoreError> {
    let db = &writer.db;
    // The events up to this position were settled longer ago than the retention time.
    let expired_upto = retention::track(db, policy.retain_ms, now)?;
    let (mut pruned_upto, mut last_seq) = next_range(db, policy, expired_upto)?;

    while pruned_upto < last_seq {
        // Stop before the first event that deduplication still needs. Under steady load a few leave their window every
        // millisecond, so after one such stop pruning pauses until more have accumulated.
        if let Some(first_kept_seq) = first_in_dedup_window(db, now, pruned_upto, last_seq)? {
            let is_recent = |(stopped_at, previous_policy): (Millis, RetentionPolicy)| {
                previous_policy == policy
                    && (1..PAUSE_AFTER_DEDUP_STOP_MS).contains(&now.0.saturating_sub(stopped_at.0))
            };
            let has_nothing_to_prune = first_kept_seq - 1 == pruned_upto;
            if has_nothing_to_prune || writer.last_dedup_stop.is_some_and(is_recent) {
                break;
            }
            last_seq = first_kept_seq - 1;
            writer.last_dedup_stop = Some((now, policy));
        }

        // Unrouted events must be recorded first, so that the statement sets them aside.
        let checkpoint = routing::check_upto(db, Seq(last_seq), now)?;
        failpoint::pass(Failpoint::PruneBeforeCommit, DOING)?;
        let started_at = clock::instant();
        let upto = last_seq.min(checkpoint.upto.0);
        let result_rows = lock::query_locked(
            db,
            DOING,
            CommitDurability::Lazy,
            &prune_sql(policy),
            &[&pruned_upto, &upto, &checkpoint.version],
        )?;
        let pruned_count: i64 = result_rows.first().map_or(Ok(0), |row| row.column(0))?;
        if pruned_count > 0 {
            let lock_time = clock::instant().duration_since(started_at);
            failpoint::hit(Failpoint::PruneAfterCommit);
            return Ok(PruneReport { rows: u32::try_from(pruned_count).unwrap_or(u32::MAX), held: lock_time });
        }

        // Go on if another relay has pruned the range, or if it was a gap.
        let previous_pruned_upto = pruned_upto;
        (pruned_upto, last_seq) = next_range(db, policy, expired_upto)?;
        if pruned_upto <= previous_pruned_upto {
            break;
        }
    }
    Ok(PruneReport::default())
}

/// The position up to which the log is pruned, and the last one that the next step may reach; both 0 if there is
/// nothing to prune. Takes the largest step that stays within [`BYTES_MAX`].
fn next_range(db: &Db, policy: RetentionPolicy, expired_upto: Seq) -> Result<(i64, i64), StoreError> {
    // `WHERE one` selects the head's only row. Each `step` is a candidate number of events, whose size is the
    // difference of two running totals. A single event is always allowed.
    let sql = format!(
        "WITH bounds AS MATERIALIZED (SELECT pruned, least({}, $1) AS allowed FROM litepost_head h WHERE one) \
         SELECT pruned, least(allowed, pruned + step) FROM bounds, unnest(ARRAY[{STEP_SIZES}]) step WHERE allowed > pruned AND \
           (step = 1 OR litepost_bytes_upto(least(allowed, pruned + step)) - litepost_bytes_upto(pruned + 1) <= {BYTES_MAX}) \
         ORDER BY step DESC LIMIT 1",
        prunable_upto_sql(policy)
    );
    db.query_first(DOING, &sql, &[&expired_upto.0])?.map_or(Ok((0, 0)), |row| Ok((row.column(0)?, row.column(1)?)))
}

/// The first event of a range that its deduplication window keeps.
fn first_in_dedup_window(db: &Db, now: Millis, after: i64, last_seq: i64) -> Result<Option<i64>, StoreError> {
    let sql = "SELECT seq FROM litepost_log_data WHERE seq > $1 AND seq <= $2 AND dedup_key <> '' AND abs(created_at::numeric - $3) < \
          coalesce((SELECT value::bigint FROM litepost_meta WHERE name = 'dedup_window_ms'), 86400000) \
        ORDER BY seq LIMIT 1";
    db.query_value(DOING, sql, &[&after, &last_seq, &now.0])
}

/// SQL that prunes after `$1` and up to `$2` as far as that is still allowed, and returns the number of events.
///
/// Pruning stops before the first blocked event if a gap follows that is not accepted: lost events of its group would
/// look like pruned ones. The head row is updated after the expensive parts, because its lock stops the sequencer.
fn prune_sql(policy: RetentionPolicy) -> String {
    const EVENTS_IN_RANGE: &str = "litepost_log_data e WHERE e.seq > $1 AND e.seq <= $2";

    // `reach`, `gapless` and `step` decide how far to prune. `keeps` has a row if the range may hold needed events,
    // which `copied` sets aside; `covered` records up to where that is done. `counted` adds to the totals per topic.
    // `unproven` is the first position to check for gaps: each one from there must be stored, or in an accepted gap
    // (`litepost_hole`). `WHERE one` selects the head's only row. Counting `copied` makes it run before the UPDATE.
    format!(
        "WITH reach AS MATERIALIZED (SELECT least($2, {allowed}) AS upto, (SELECT min(first_seq) FROM litepost_blocked) AS blocked, \
             coalesce((SELECT value::bigint FROM litepost_meta WHERE name = '{ASIDE_UPTO}'), 0) AS covered \
           FROM litepost_head h WHERE one AND pruned = $1 AND {ROUTES_ARE_UNCHANGED}), \
         gapless AS MATERIALIZED (SELECT blocked, CASE WHEN blocked IS NULL OR unproven > upto OR upto - unproven < \
               (SELECT count(*) FROM {EVENTS_IN_RANGE} AND e.seq BETWEEN unproven AND upto) + \
               (SELECT coalesce(sum(least(last_seq, upto) - greatest(first_seq, unproven) + 1), 0) FROM litepost_hole \
                WHERE first_seq <= upto AND last_seq >= unproven) THEN upto ELSE unproven - 1 END AS upto \
           FROM reach, greatest(blocked, covered + 1) unproven), \
         step AS (SELECT * FROM gapless WHERE upto > $1), \
         keeps AS (SELECT upto FROM step WHERE blocked <= upto OR EXISTS (SELECT FROM litepost_unrouted WHERE seq > $1 AND seq <= upto) \
           OR {HAS_RECENTLY_RELEASED_GROUP}), \
         copied AS (INSERT INTO litepost_aside SELECT e.* FROM {EVENTS_IN_RANGE} AND e.seq <= (SELECT upto FROM keeps) AND {EVENT_IS_NEEDED} \
           RETURNING seq), \
         covered AS (INSERT INTO litepost_meta (name, value) SELECT '{ASIDE_UPTO}', upto::text FROM keeps \
           ON CONFLICT (name) DO UPDATE SET value = excluded.value), \
         topics AS (SELECT topic, count(*) AS events FROM {EVENTS_IN_RANGE} AND e.seq <= (SELECT upto FROM step) GROUP BY topic), \
         counted AS (INSERT INTO litepost_pruned AS p (topic, events) SELECT * FROM topics \
           ON CONFLICT (topic) DO UPDATE SET events = p.events + excluded.events), {marks} \
         UPDATE litepost_head SET pruned = upto FROM step, (SELECT coalesce(sum(events), 0)::bigint AS events FROM topics) total \
         WHERE one AND (SELECT count(*) FROM copied) >= 0 RETURNING total.events",
        allowed = prunable_upto_sql(policy),
        marks = delete_skip_and_settled_marks_sql(
            "<= (SELECT upto FROM step) AND abs(m.seq) NOT IN (SELECT seq FROM copied) \
             AND NOT EXISTS (SELECT FROM litepost_aside a WHERE a.seq = abs(m.seq))"
        ),
    )
}
