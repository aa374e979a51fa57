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
use super::aside::{HAS_RELEASED, IS_NEEDED, SAME_ROUTES, forget_marks};
use super::receipts::LAST_RECEIPT;
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "pruning the log";

/// The numbers of events that one step may take. It takes the largest that stays within [`BYTES_MAX`], since all of them may
/// have to be copied under the lock.
const STEPS: &str = "5000, 500, 50, 5, 1";
const BYTES_MAX: i64 = 32 << 20;

/// Under steady load a few events leave their deduplication window every millisecond. They are collected for this long.
const COLLECT_MS: i64 = 250;

/// The last position that all cursors have passed, that is in a receipt where those are kept, and not among the newest. `h` is
/// the head.
fn allowed(keep: RetentionPolicy) -> String {
    let receipts = format!(", (SELECT min(coalesce(r.last_seq, c.start_after)) FROM litepost_cursor c {LAST_RECEIPT})");
    format!(
        "least((SELECT coalesce(min(acked), 0) FROM litepost_cursor), h.seq - {}{})",
        keep.retain_rows.unwrap_or(1).max(1),
        if keep.retain_receipts_ms.is_some() { &receipts } else { "" }
    )
}

pub(super) fn prune_some(
    lanes: &mut PostgresLaneWriter,
    keep: RetentionPolicy,
    now: Millis,
) -> Result<PruneReport, StoreError> {
    let db = &lanes.db;
    let expired = retention::track(db, keep.retain_ms, now)?;
    let (mut after, mut last) = candidates(db, keep, expired)?;
    while after < last {
        if let Some(kept) = first_retained(db, now, after, last)? {
            let is_recent = |(at, was): (Millis, RetentionPolicy)| {
                was == keep && (1..COLLECT_MS).contains(&now.0.saturating_sub(at.0))
            };
            if kept - 1 == after || lanes.caught_up.is_some_and(is_recent) {
                break;
            }
            (last, lanes.caught_up) = (kept - 1, Some((now, keep)));
        }
        let checked = routing::check_upto(db, Seq(last), now)?;
        failpoint::pass(Failpoint::PruneBeforeCommit, DOING)?;
        let (began, upto) = (clock::instant(), last.min(checked.upto.0));
        let raised = lock::run(db, DOING, CommitDurability::Lazy, &raise(keep), &[&after, &upto, &checked.version])?;
        let rows: i64 = raised.first().map_or(Ok(0), |row| row.column(0))?;
        if rows > 0 {
            let held = clock::instant().duration_since(began);
            failpoint::hit(Failpoint::PruneAfterCommit);
            return Ok(PruneReport { rows: u32::try_from(rows).unwrap_or(u32::MAX), held });
        }
        // Go on if another relay has pruned the range, or if it was a gap.
        let tried = after;
        (after, last) = candidates(db, keep, expired)?;
        if after <= tried {
            break;
        }
    }
    Ok(PruneReport::default())
}

/// The position that is pruned, and the last one that the next step may reach.
fn candidates(db: &Db, keep: RetentionPolicy, expired: Seq) -> Result<(i64, i64), StoreError> {
    let sql = format!(
        "WITH bounds AS MATERIALIZED (SELECT pruned, least({}, $1) AS allowed FROM litepost_head h WHERE one) \
         SELECT pruned, least(allowed, pruned + step) FROM bounds, unnest(ARRAY[{STEPS}]) step WHERE allowed > pruned AND \
           (step = 1 OR litepost_bytes_upto(least(allowed, pruned + step)) - litepost_bytes_upto(pruned + 1) <= {BYTES_MAX}) \
         ORDER BY step DESC LIMIT 1",
        allowed(keep)
    );
    db.first(DOING, &sql, &[&expired.0])?.map_or(Ok((0, 0)), |row| Ok((row.column(0)?, row.column(1)?)))
}

/// The first event of a range that its deduplication window keeps.
fn first_retained(db: &Db, now: Millis, after: i64, last: i64) -> Result<Option<i64>, StoreError> {
    let sql = "SELECT seq FROM litepost_log_data WHERE seq > $1 AND seq <= $2 AND dedup_key <> '' AND abs(created_at::numeric - $3) < \
          coalesce((SELECT value::bigint FROM litepost_meta WHERE name = 'dedup_window_ms'), 86400000) \
        ORDER BY seq LIMIT 1";
    db.value(DOING, sql, &[&after, &last, &now.0])
}

/// Prunes after `$1` and up to `$2` as far as that is still allowed, and returns the number of events.
///
/// Pruning stops before the first blocked event if a gap follows that is not accepted: lost events of its line would look like
/// pruned ones. The head row is updated after the expensive parts, because its lock stops the sequencer.
fn raise(keep: RetentionPolicy) -> String {
    const EVENTS: &str = "litepost_log_data e WHERE e.seq > $1 AND e.seq <= $2";
    format!(
        "WITH reach AS MATERIALIZED (SELECT least($2, {allowed}) AS upto, (SELECT min(first_seq) FROM litepost_blocked) AS blocked, \
             coalesce((SELECT value::bigint FROM litepost_meta WHERE name = '{ASIDE_UPTO}'), 0) AS covered \
           FROM litepost_head h WHERE one AND pruned = $1 AND {SAME_ROUTES}), \
         gapless AS MATERIALIZED (SELECT blocked, CASE WHEN blocked IS NULL OR unproven > upto OR upto - unproven < \
               (SELECT count(*) FROM {EVENTS} AND e.seq BETWEEN unproven AND upto) + \
               (SELECT coalesce(sum(least(last_seq, upto) - greatest(first_seq, unproven) + 1), 0) FROM litepost_hole \
                WHERE first_seq <= upto AND last_seq >= unproven) THEN upto ELSE unproven - 1 END AS upto \
           FROM reach, greatest(blocked, covered + 1) unproven), \
         step AS (SELECT * FROM gapless WHERE upto > $1), \
         keeps AS (SELECT upto FROM step WHERE blocked <= upto OR EXISTS (SELECT FROM litepost_unrouted WHERE seq > $1 AND seq <= upto) \
           OR {HAS_RELEASED}), \
         copied AS (INSERT INTO litepost_aside SELECT e.* FROM {EVENTS} AND e.seq <= (SELECT upto FROM keeps) AND {IS_NEEDED} \
           RETURNING seq), \
         covered AS (INSERT INTO litepost_meta (name, value) SELECT '{ASIDE_UPTO}', upto::text FROM keeps \
           ON CONFLICT (name) DO UPDATE SET value = excluded.value), \
         topics AS (SELECT topic, count(*) AS events FROM {EVENTS} AND e.seq <= (SELECT upto FROM step) GROUP BY topic), \
         counted AS (INSERT INTO litepost_pruned AS p (topic, events) SELECT * FROM topics \
           ON CONFLICT (topic) DO UPDATE SET events = p.events + excluded.events), {marks} \
         UPDATE litepost_head SET pruned = upto FROM step, (SELECT coalesce(sum(events), 0)::bigint AS events FROM topics) total \
         WHERE one AND (SELECT count(*) FROM copied) >= 0 RETURNING total.events",
        allowed = allowed(keep),
        marks = forget_marks(
            "<= (SELECT upto FROM step) AND abs(m.seq) NOT IN (SELECT seq FROM copied) \
             AND NOT EXISTS (SELECT FROM litepost_aside a WHERE a.seq = abs(m.seq))"
        ),
    )
}
