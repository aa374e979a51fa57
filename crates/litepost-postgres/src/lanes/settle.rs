//! Saves what the pipelines decided, for all lanes in one statement.
//!
//! Invariants: an item whose lease is lost writes nothing and harms no other; if one item is wrong, none is written. A
//! settlement moves the beat past every value that its holder accepts, so repeating one whose answer was lost either writes it
//! for the first time or finds the lease lost.

use std::collections::{BTreeMap, HashMap};

use litepost_core::pipeline::{BlockedGroup, Settlement};
use litepost_core::{Millis, OrderingGroup, Seq};
use litepost_store::StoreError;
use litepost_store::failpoint::{self, Failpoint};
use litepost_store::jobs::has_dead_jobs;
use litepost_store::lanes::{Lease, SettlementOutcome};
use litepost_store::lease::WrittenHeartbeats;
use litepost_store::stored_error::encode_event_error;
use serde_json::{Value as Json, json};

use super::lease::{DATABASE_IS_NOT_A_COPY, LEASE_COLUMNS, decode_lease_index, lease_to_json};
use crate::charset::{Charset, replace_nul};
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "settling";

/// The columns of an item besides those of its lease.
const PROGRESS_COLUMNS: &str = "next_beat bigint, acked bigint, above text, delivered bigint, dead bigint, expired bigint, \
    skipped bigint, unrouted bigint, before_start bigint, reached bigint, witness_seq bigint, witness_id text, letters json";

/// Finds the items whose leases and witnesses hold (`held`), and those to write (`accepted`).
const CHECK_AND_MOVE_CURSORS: &str = "event AS MATERIALIZED (SELECT * FROM litepost_log WHERE seq = ANY($2) UNION ALL SELECT * FROM litepost_aside WHERE seq = ANY($2)), \
    held AS (SELECT i.*, c.acked AS found, coalesce(next_beat, beat + 1) AS beat, \
        (SELECT min(seq::bigint) FROM json_array_elements_text(letters) seq WHERE seq::bigint NOT IN (SELECT e.seq FROM event e)) AS missing \
      FROM item i JOIN litepost_cursor c USING (destination, lane, token, owner) \
      WHERE beat BETWEEN beat_from AND beat_to AND (witness_seq IS NULL OR (witness_seq, witness_id) IN (SELECT seq, id FROM event))), \
    accepted AS (SELECT * FROM held WHERE NOT EXISTS (SELECT FROM held WHERE found > acked OR missing IS NOT NULL)), \
    moved AS (UPDATE litepost_cursor c SET acked = a.acked, acked_above = a.above, delivered = c.delivered + a.delivered, \
        dead = c.dead + a.dead, expired = c.expired + a.expired, skipped = c.skipped + a.skipped, \
        unrouted = c.unrouted + a.unrouted, updated_at = $3, reached = greatest(c.reached, a.reached), beat = a.beat, \
        start_after = c.start_after + a.before_start \
      FROM accepted a WHERE (c.destination, c.lane) = (a.destination, a.lane))";

const JOIN_ACCEPTED: &str = "JOIN accepted USING (destination, lane)";

/// The primary key of `litepost_blocked` in a row `r`.
const KEY_OF_ROW: [&str; 4] = ["r.destination", "r.lane", "r.line_kind", "r.line"];

/// A subquery for `column` of the blocked group with this primary key.
///
/// With equalities, a planner without statistics may take the index by due time, and read the whole lane. These conditions and
/// this order suit only the index by group.
pub(crate) fn blocked_row_sql(column: &str, [destination, lane, kind, name]: [&str; 4]) -> String {
    format!(
        "(SELECT b.{column} FROM litepost_blocked b WHERE b.line_kind = {kind} AND b.line BETWEEN {name} AND {name} \
         AND (b.destination = {destination} AND b.lane = {lane}) IS TRUE ORDER BY b.line LIMIT 1)"
    )
}

fn release_groups_sql() -> String {
    format!(
        ", released AS (DELETE FROM litepost_blocked WHERE ctid = ANY (ARRAY(SELECT {} \
         FROM json_populate_recordset(NULL::litepost_blocked, $6::json) r {JOIN_ACCEPTED})))",
        blocked_row_sql("ctid", KEY_OF_ROW)
    )
}

/// Records the groups whose first event is settled; see [`litepost_store::retention`]. It reads them as they were
/// before.
fn record_groups_for_retention_sql() -> String {
    format!(
        ", retained AS (INSERT INTO litepost_meta AS m (name, value) \
         SELECT g.value || line_kind || ':' || line, lpad(min(stored_seq)::text, 20, '0') FROM litepost_meta g, \
           (SELECT line_kind, line, first_seq, {} AS stored_seq \
            FROM (SELECT * FROM json_populate_recordset(NULL::litepost_blocked, $5::json) \
              UNION ALL SELECT * FROM json_populate_recordset(NULL::litepost_blocked, $6::json)) r {JOIN_ACCEPTED} \
            WHERE EXISTS (SELECT FROM litepost_meta WHERE name = 'retain:current') OFFSET 0) changed \
         WHERE g.name = 'retain:current' AND stored_seq IS NOT NULL AND (first_seq IS NULL OR first_seq > stored_seq) GROUP BY 1 \
         ON CONFLICT (name) DO UPDATE SET value = least(m.value, excluded.value))",
        blocked_row_sql("first_seq", KEY_OF_ROW)
    )
}

/// The copy is made in the server, so no byte can change on the way. `dead_id` gives the order.
const INSERT_DEAD_LETTERS: &str = ", letter AS (SELECT l.* FROM json_populate_recordset(NULL::litepost_dead, $7::json) l \
      JOIN accepted USING (destination, lane)), \
    buried AS (INSERT INTO litepost_dead (destination, lane, reason, attempts, error_code, error, dead_at, seq, id, topic, key, \
        type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at) \
      SELECT destination, lane, reason, attempts, error_code, error, $3, seq, e.id, e.topic, e.key, e.type, e.payload, \
        e.is_binary, nullif(e.headers, ''), e.version, nullif(e.dedup_key, ''), nullif(e.source, ''), e.created_at, \
        e.deliver_after, e.expires_at FROM letter JOIN event e USING (seq) ORDER BY dead_id RETURNING destination, topic), \
    unmarked AS (DELETE FROM litepost_skip s USING letter l \
      WHERE l.reason = 'skipped' AND (s.destination, s.seq) = (l.destination, l.seq))";

/// The rows of one call, as JSON for the statement.
#[derive(Default)]
struct SettlementRows {
    items: Vec<Json>,
    /// The witnesses and the events of dead letters.
    witness_and_dead_seqs: Vec<i64>,
    delivered: Vec<Json>,
    blocked: Vec<Json>,
    released: Vec<Json>,
    dead: Vec<Json>,
}

impl SettlementRows {
    /// Adds the rows for one lane's settlement. `index` identifies it in the statement's result.
    fn add_settlement(
        &mut self,
        index: usize,
        lease: &Lease,
        settlement: &Settlement,
        written_heartbeats: &WrittenHeartbeats,
        charset: Charset,
    ) {
        let destination = &*lease.destination;
        let lane = lease.lane;
        let added = &settlement.added;

        // The witness is an event that must still be at its position, or the database was restored.
        let (witness_seq, witness_id) = settlement.witness.as_ref().map(|event| (event.seq.0, &*event.id)).unzip();
        let dead_seqs: Vec<i64> = settlement.dead.iter().map(|letter| letter.seq.0).collect();
        self.witness_and_dead_seqs.extend(witness_seq.iter().chain(&dead_seqs));

        let mut item = lease_to_json(index, lease, written_heartbeats);
        let (_, max_heartbeat) = written_heartbeats.of(lease);
        let max_ranges = usize::MAX;
        // `acked` is the new cursor, `above` the settled ranges after it, and `reached` the highest position that the
        // destination has confirmed in order. The counters are increments.
        let progress = json!({
            "next_beat": max_heartbeat.checked_add(1), "acked": settlement.acked.0,
            "above": settlement.acked_above.to_text(max_ranges), "delivered": added.delivered, "dead": added.dead,
            "expired": added.expired, "skipped": added.skipped, "unrouted": added.unrouted, "reached": settlement.reached.0,
            "witness_seq": witness_seq, "witness_id": witness_id.map(replace_nul), "letters": dead_seqs,
            "before_start": settlement.before_start,
        });
        if let (Json::Object(item), Json::Object(progress)) = (&mut item, progress) {
            item.extend(progress);
        }
        self.items.push(item);

        // Deliveries that are not counted by topic go to the empty topic, so that the topics add up to the lane's
        // total.
        let count_without_topic = added.delivered - settlement.delivered.iter().map(|(_, count)| count).sum::<i64>();
        let topics =
            settlement.delivered.iter().map(|(topic, count)| (&**topic, *count)).chain([("", count_without_topic)]);
        for (topic, count) in topics.filter(|(_, count)| *count != 0) {
            self.delivered.push(json!({ "n": index, "topic": topic, "events": count }));
        }

        // A statement may change a row only once: the last state of a group counts, and a release comes after it.
        let mut groups: BTreeMap<&OrderingGroup, &BlockedGroup> =
            settlement.blocked.iter().map(|(group, row)| (group, row)).collect();
        for group in &settlement.released {
            groups.remove(group);
            self.released.push(json!({
                "destination": destination, "lane": lane, "line_kind": group.kind.as_str(), "line": replace_nul(&group.name),
            }));
        }
        self.blocked.extend(
            groups.into_iter().map(|(group, row)| blocked_group_to_json(destination, lane, group, row, charset)),
        );

        let escape_unsupported = |text: &str| charset.escape_unsupported(text);
        for letter in &settlement.dead {
            // This `dead_id` only orders the rows. The table assigns the real one.
            self.dead.push(json!({
                "dead_id": self.dead.len(), "destination": destination, "lane": lane, "seq": letter.seq.0,
                "reason": letter.reason.as_str(), "attempts": letter.attempts,
                "error_code": letter.error_code.as_deref().map(escape_unsupported), "error": letter.error.as_ref().map(|error| escape_unsupported(&encode_event_error(error))),
            }));
        }
    }

    /// Builds the statement that writes all settlements. Leaves out the parts that have no rows, because the server
    /// plans it each time.
    ///
    /// [`CHECK_AND_MOVE_CURSORS`] defines `held`, the settlements whose lease holds, and `accepted`, those to write.
    /// `buried` are the new dead letters, and `counted` adds them and the delivered events to the counters by topic.
    fn build_sql(&self) -> String {
        let block = if self.blocked.is_empty() {
            String::new()
        } else {
            format!(", blocked AS ({})", upsert_groups_sql("$5", JOIN_ACCEPTED))
        };
        let release = if self.released.is_empty() { String::new() } else { release_groups_sql() };
        let retain = if self.blocked.is_empty() && self.released.is_empty() {
            String::new()
        } else {
            record_groups_for_retention_sql()
        };

        let (dead_letter, count_dead) = if self.dead.is_empty() {
            ("", "")
        } else {
            (INSERT_DEAD_LETTERS, "UNION ALL SELECT destination, topic, 0, 1 FROM buried")
        };

        // The result has a row for each settlement whose lease holds: its index, its new heartbeat, the cursor as it
        // was stored, and the first dead letter whose event is missing.
        format!(
            "WITH item AS (SELECT * FROM json_to_recordset($1::json) AS i({LEASE_COLUMNS}, {PROGRESS_COLUMNS}) WHERE {DATABASE_IS_NOT_A_COPY}), \
             {CHECK_AND_MOVE_CURSORS}{block}{release}{retain}{dead_letter}, \
             counted AS (INSERT INTO litepost_tally AS t (destination, topic, delivered, buried) \
               SELECT destination, topic, sum(events), sum(letters) FROM (SELECT destination, topic, events, 0 AS letters \
                 FROM json_to_recordset($4::json) AS d(n bigint, topic text, events bigint) JOIN accepted USING (n) {count_dead}) added \
               GROUP BY destination, topic ON CONFLICT (destination, topic) \
               DO UPDATE SET delivered = t.delivered + excluded.delivered, buried = t.buried + excluded.buried) \
             SELECT n, beat, found, missing FROM held ORDER BY n"
        )
    }

    /// Writes all settlements in one statement, with each list of rows as a JSON parameter. Returns a row for each
    /// settlement whose lease holds.
    fn execute(
        self,
        db: &Db,
        durability: CommitDurability,
        now: Millis,
    ) -> Result<Vec<tokio_postgres::Row>, StoreError> {
        let sql = self.build_sql();
        let [items, delivered, blocked, released, dead] =
            [self.items, self.delivered, self.blocked, self.released, self.dead]
                .map(|rows| Json::Array(rows).to_string());
        lock::query_locked(
            db,
            DOING,
            durability,
            &sql,
            &[&items, &self.witness_and_dead_seqs, &now.0, &delivered, &blocked, &released, &dead],
        )
    }
}

/// Writes the settlements in one statement, and returns an outcome for each. `written_heartbeats` has the range of
/// heartbeats that each lease's row may hold. A settlement moves the heartbeat past it, so none is written twice.
pub(super) fn settle(
    db: &Db,
    written_heartbeats: &mut WrittenHeartbeats,
    charset: Charset,
    items: &[(&Lease, &Settlement)],
    now: Millis,
) -> Result<Vec<SettlementOutcome>, StoreError> {
    if items.is_empty() {
        return Ok(Vec::new());
    }

    let mut request = SettlementRows::default();
    for index in newest_per_lane(items)? {
        let (lease, settlement) = items[index];
        request.add_settlement(index, lease, settlement, written_heartbeats, charset);
    }
    let needs_sync = items.iter().any(|(_, settlement)| settlement.durable);
    let durability = if needs_sync { CommitDurability::Synced } else { CommitDurability::Lazy };

    failpoint::pass(Failpoint::SettleBeforeCommit, DOING)?;
    let rows = write(db, request, durability, items, now).inspect_err(|_| {
        // The heartbeat of a lease from another connection is unknown (`i64::MAX`), so a repetition could not be
        // recognised. Give such a lease up, by expecting a heartbeat that no row has.
        for (lease, _) in items {
            let (_, max_heartbeat) = written_heartbeats.of(lease);
            if max_heartbeat == i64::MAX {
                written_heartbeats.set(lease, i64::MIN);
            }
        }
    })?;

    require_written(&rows, items)?;

    let simulates_failed_sync = failpoint::hit(Failpoint::SettleAfterCommit);
    let outcome = if simulates_failed_sync { SettlementOutcome::Unsynced } else { SettlementOutcome::Committed };
    let mut outcomes = vec![SettlementOutcome::LeaseLost; items.len()];
    for row in &rows {
        let index = decode_lease_index(row)?;
        let (lease, _) = items[index];
        let heartbeat = row.column(1)?;
        written_heartbeats.set(lease, heartbeat);
        outcomes[index] = outcome;
    }
    Ok(outcomes)
}

/// Runs the settlements' statement. If jobs have died, it shares a transaction with what follows from that.
fn write(
    db: &Db,
    request: SettlementRows,
    durability: CommitDurability,
    items: &[(&Lease, &Settlement)],
    now: Millis,
) -> Result<Vec<tokio_postgres::Row>, StoreError> {
    if !items.iter().any(|(_, settlement)| has_dead_jobs(settlement)) {
        return request.execute(db, durability, now);
    }

    let tx = lock::begin_locked(db, DOING)?;
    let rows = request.execute(&tx, durability, now)?;
    if require_written(&rows, items).is_ok() {
        for row in &rows {
            let (lease, settlement) = items[decode_lease_index(row)?];
            if has_dead_jobs(settlement) {
                crate::jobs::record_deaths(&tx, lease, settlement, now)?;
            }
        }
    }
    tx.commit().map(|()| rows)
}

/// There is a row for each lease that holds. Nothing was written if a cursor would move back, or if the event of a dead
/// letter is missing.
fn require_written(rows: &[tokio_postgres::Row], items: &[(&Lease, &Settlement)]) -> Result<(), StoreError> {
    for row in rows {
        let (lease, settlement) = items[decode_lease_index(row)?];
        let stored_acked = row.seq(2)?;
        if stored_acked > settlement.acked {
            let destination = lease.destination.to_string();
            return Err(StoreError::CursorBack {
                destination,
                lane: lease.lane,
                found: stored_acked,
                asked: settlement.acked,
            });
        }
        if let Some(missing_seq) = row.column::<Option<i64>>(3)? {
            return Err(StoreError::EventMissing { seq: Seq(missing_seq) });
        }
    }
    Ok(())
}

/// The index of the item with the highest token for each lane, ascending. The other leases are lost.
fn newest_per_lane(items: &[(&Lease, &Settlement)]) -> Result<Vec<usize>, StoreError> {
    let mut newest_by_lane = HashMap::new();
    for (index, (lease, _)) in items.iter().enumerate() {
        let newest_index = newest_by_lane.entry((&*lease.destination, lease.lane)).or_insert(index);
        let (newest_lease, _) = items[*newest_index];
        if *newest_index != index && newest_lease.token == lease.token {
            return Err(StoreError::BadSetting { setting: "settlements", rule: "at most one per lease in a call" });
        }
        if newest_lease.token < lease.token {
            *newest_index = index;
        }
    }

    let mut indexes: Vec<usize> = newest_by_lane.into_values().collect();
    indexes.sort_unstable();
    Ok(indexes)
}

/// Inserts or replaces a blocked group.
pub(crate) fn upsert_blocked_group(
    db: &Db,
    destination: &str,
    lane: u32,
    group: &OrderingGroup,
    row: &BlockedGroup,
) -> Result<(), StoreError> {
    upsert_blocked_groups(db, destination, lane, &[(group.clone(), row.clone())])
}

/// Inserts or replaces a lane's blocked groups. Their errors are stored without escaping non-ASCII characters.
pub(super) fn upsert_blocked_groups(
    db: &Db,
    destination: &str,
    lane: u32,
    groups: &[(OrderingGroup, BlockedGroup)],
) -> Result<(), StoreError> {
    groups.chunks(1_000).try_for_each(|groups| {
        let rows: Json = groups
            .iter()
            .map(|(group, row)| blocked_group_to_json(destination, lane, group, row, Charset::Unicode))
            .collect();
        let no_join = "";
        db.execute("saving blocked keys", &upsert_groups_sql("$1", no_join), &[&rows.to_string()]).map(drop)
    })
}

/// A row of `litepost_blocked` as JSON, without the characters that the database cannot store.
fn blocked_group_to_json(
    destination: &str,
    lane: u32,
    group: &OrderingGroup,
    row: &BlockedGroup,
    charset: Charset,
) -> Json {
    let escape_unsupported = |text: &str| charset.escape_unsupported(text);
    json!({
        "destination": destination, "lane": lane, "line_kind": group.kind.as_str(), "line": replace_nul(&group.name),
        "first_seq": row.first.0, "waiting": row.waiting, "state": row.state.as_str(), "attempts": row.attempts,
        "error_code": row.error_code.as_deref().map(escape_unsupported), "error": row.error.as_ref().map(|error| escape_unsupported(&encode_event_error(error))),
        "blocked_at": row.blocked_at.0, "next_attempt": row.next_attempt.0,
    })
}

/// SQL that inserts or replaces the blocked groups in the JSON parameter `placeholder`, as far as `join` keeps them.
fn upsert_groups_sql(placeholder: &str, join: &str) -> String {
    format!(
        "INSERT INTO litepost_blocked SELECT b.* FROM json_populate_recordset(NULL::litepost_blocked, {placeholder}::json) b {join} \
         ON CONFLICT (destination, lane, line_kind, line) DO UPDATE SET first_seq = excluded.first_seq, \
           waiting = excluded.waiting, state = excluded.state, attempts = excluded.attempts, error_code = excluded.error_code, \
           error = excluded.error, blocked_at = excluded.blocked_at, next_attempt = excluded.next_attempt"
    )
}
