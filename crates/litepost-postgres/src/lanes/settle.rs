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
use litepost_store::lanes::{Lease, SettlementOutcome};
use litepost_store::lease::WrittenHeartbeats;
use serde_json::{Value as Json, json};

use super::lease::{IS_ORIGINAL, LEASE_COLUMNS, identify, index_of};
use super::{Charset, clean};
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "settling";

/// The columns of an item besides those of its lease.
const PROGRESS_COLUMNS: &str = "next_beat bigint, acked bigint, above text, delivered bigint, dead bigint, expired bigint, \
    skipped bigint, unrouted bigint, reached bigint, witness_seq bigint, witness_id text, letters json";

/// Finds the items whose leases and witnesses hold (`held`), and those to write (`accepted`).
const JUDGE: &str = "event AS MATERIALIZED (SELECT * FROM litepost_log WHERE seq = ANY($2) UNION ALL SELECT * FROM litepost_aside WHERE seq = ANY($2)), \
    held AS (SELECT i.*, c.acked AS found, coalesce(next_beat, beat + 1) AS beat, \
        (SELECT min(seq::bigint) FROM json_array_elements_text(letters) seq WHERE seq::bigint NOT IN (SELECT e.seq FROM event e)) AS missing \
      FROM item i JOIN litepost_cursor c USING (destination, lane, token, owner) \
      WHERE beat BETWEEN beat_from AND beat_to AND (witness_seq IS NULL OR (witness_seq, witness_id) IN (SELECT seq, id FROM event))), \
    accepted AS (SELECT * FROM held WHERE NOT EXISTS (SELECT FROM held WHERE found > acked OR missing IS NOT NULL)), \
    moved AS (UPDATE litepost_cursor c SET acked = a.acked, acked_above = a.above, delivered = c.delivered + a.delivered, \
        dead = c.dead + a.dead, expired = c.expired + a.expired, skipped = c.skipped + a.skipped, \
        unrouted = c.unrouted + a.unrouted, updated_at = $3, reached = greatest(c.reached, a.reached), beat = a.beat \
      FROM accepted a WHERE (c.destination, c.lane) = (a.destination, a.lane))";

const ACCEPTED: &str = "JOIN accepted USING (destination, lane)";

const RELEASE: &str = ", released AS (DELETE FROM litepost_blocked b \
    USING json_populate_recordset(NULL::litepost_blocked, $6::json) r JOIN accepted USING (destination, lane) \
    WHERE (b.destination, b.lane, b.line_kind, b.line) = (r.destination, r.lane, r.line_kind, r.line))";

/// Records the lines whose first event is settled; see [`litepost_store::retention`]. It reads them as they were before.
const RETAIN: &str = ", retained AS (INSERT INTO litepost_meta AS m (name, value) \
    SELECT g.value || line_kind || ':' || line, lpad(min(b.first_seq)::text, 20, '0') FROM litepost_meta g, \
      (SELECT * FROM json_populate_recordset(NULL::litepost_blocked, $5::json) \
       UNION ALL SELECT * FROM json_populate_recordset(NULL::litepost_blocked, $6::json)) r \
      JOIN accepted USING (destination, lane) JOIN litepost_blocked b USING (destination, lane, line_kind, line) \
    WHERE g.name = 'retain:current' AND (r.first_seq IS NULL OR r.first_seq > b.first_seq) GROUP BY 1 \
    ON CONFLICT (name) DO UPDATE SET value = least(m.value, excluded.value))";

/// The copy is made in the server, so no byte can change on the way. `dead_id` gives the order.
const BURY: &str = ", letter AS (SELECT l.* FROM json_populate_recordset(NULL::litepost_dead, $7::json) l \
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
    events: Vec<i64>,
    delivered: Vec<Json>,
    blocked: Vec<Json>,
    released: Vec<Json>,
    dead: Vec<Json>,
}

impl SettlementRows {
    fn add(&mut self, n: usize, lease: &Lease, settlement: &Settlement, shown: &WrittenHeartbeats, charset: Charset) {
        let (destination, lane, added) = (&*lease.destination, lease.lane, &settlement.added);
        let (witness_seq, witness_id) = settlement.witness.as_ref().map(|event| (event.seq.0, &*event.id)).unzip();
        let letters: Vec<i64> = settlement.dead.iter().map(|letter| letter.seq.0).collect();
        self.events.extend(witness_seq.iter().chain(&letters));
        let mut item = identify(n, lease, shown);
        let progress = json!({
            "next_beat": shown.of(lease).1.checked_add(1), "acked": settlement.acked.0,
            "above": settlement.acked_above.to_text(usize::MAX), "delivered": added.delivered, "dead": added.dead,
            "expired": added.expired, "skipped": added.skipped, "unrouted": added.unrouted, "reached": settlement.reached.0,
            "witness_seq": witness_seq, "witness_id": witness_id.map(clean), "letters": letters,
        });
        if let (Json::Object(item), Json::Object(progress)) = (&mut item, progress) {
            item.extend(progress);
        }
        self.items.push(item);

        let of_no_topic = added.delivered - settlement.delivered.iter().map(|(_, count)| count).sum::<i64>();
        let topics = settlement.delivered.iter().map(|(topic, count)| (&**topic, *count)).chain([("", of_no_topic)]);
        for (topic, count) in topics.filter(|(_, count)| *count != 0) {
            self.delivered.push(json!({ "n": n, "topic": topic, "events": count }));
        }
        // A statement may change a row only once: the last state of a line counts, and a release comes after it.
        let mut lines: BTreeMap<&OrderingGroup, &BlockedGroup> =
            settlement.blocked.iter().map(|(line, row)| (line, row)).collect();
        for line in &settlement.released {
            lines.remove(line);
            self.released.push(json!({
                "destination": destination, "lane": lane, "line_kind": line.kind.as_str(), "line": clean(&line.name),
            }));
        }
        self.blocked.extend(lines.into_iter().map(|(line, row)| line_row(destination, lane, line, row, charset)));
        let fit = |text| charset.fit(text);
        for letter in &settlement.dead {
            self.dead.push(json!({
                "dead_id": self.dead.len(), "destination": destination, "lane": lane, "seq": letter.seq.0,
                "reason": letter.reason.as_str(), "attempts": letter.attempts,
                "error_code": letter.error_code.as_deref().map(fit), "error": letter.error.as_deref().map(fit),
            }));
        }
    }

    /// Leaves out the parts that have no rows, because the server plans the statement each time.
    fn sql(&self) -> String {
        let block = if self.blocked.is_empty() {
            String::new()
        } else {
            format!(", blocked AS ({})", upsert_lines("$5", ACCEPTED))
        };
        let release = if self.released.is_empty() { "" } else { RELEASE };
        let retain = if self.blocked.is_empty() && self.released.is_empty() { "" } else { RETAIN };
        let (bury, buried) = if self.dead.is_empty() {
            ("", "")
        } else {
            (BURY, "UNION ALL SELECT destination, topic, 0, 1 FROM buried")
        };
        format!(
            "WITH item AS (SELECT * FROM json_to_recordset($1::json) AS i({LEASE_COLUMNS}, {PROGRESS_COLUMNS}) WHERE {IS_ORIGINAL}), \
             {JUDGE}{block}{release}{retain}{bury}, \
             counted AS (INSERT INTO litepost_tally AS t (destination, topic, delivered, buried) \
               SELECT destination, topic, sum(events), sum(letters) FROM (SELECT destination, topic, events, 0 AS letters \
                 FROM json_to_recordset($4::json) AS d(n bigint, topic text, events bigint) JOIN accepted USING (n) {buried}) added \
               GROUP BY destination, topic ON CONFLICT (destination, topic) \
               DO UPDATE SET delivered = t.delivered + excluded.delivered, buried = t.buried + excluded.buried) \
             SELECT n, beat, found, missing FROM held ORDER BY n"
        )
    }

    fn run(self, db: &Db, durability: CommitDurability, now: Millis) -> Result<Vec<tokio_postgres::Row>, StoreError> {
        let sql = self.sql();
        let [items, delivered, blocked, released, dead] =
            [self.items, self.delivered, self.blocked, self.released, self.dead]
                .map(|rows| Json::Array(rows).to_string());
        lock::run(db, DOING, durability, &sql, &[&items, &self.events, &now.0, &delivered, &blocked, &released, &dead])
    }
}

pub(super) fn settle(
    db: &Db,
    shown: &mut WrittenHeartbeats,
    charset: Charset,
    items: &[(&Lease, &Settlement)],
    now: Millis,
) -> Result<Vec<SettlementOutcome>, StoreError> {
    if items.is_empty() {
        return Ok(Vec::new());
    }
    let mut request = SettlementRows::default();
    for n in newest_per_lane(items)? {
        request.add(n, items[n].0, items[n].1, shown, charset);
    }
    let durability =
        if items.iter().any(|item| item.1.durable) { CommitDurability::Synced } else { CommitDurability::Lazy };
    failpoint::pass(Failpoint::SettleBeforeCommit, DOING)?;
    let rows = request.run(db, durability, now).inspect_err(|_| {
        // The beat of a lease from another connection is unknown, so a repetition could not be recognised.
        for (lease, _) in items {
            if shown.of(lease).1 == i64::MAX {
                shown.set(lease, i64::MIN);
            }
        }
    })?;
    for row in &rows {
        let ((lease, settlement), found) = (items[index_of(row)?], Seq(row.column(2)?));
        if found > settlement.acked {
            let destination = lease.destination.to_string();
            return Err(StoreError::CursorBack { destination, lane: lease.lane, found, asked: settlement.acked });
        }
        if let Some(seq) = row.column::<Option<i64>>(3)? {
            return Err(StoreError::EventMissing { seq: Seq(seq) });
        }
    }
    let written = if failpoint::hit(Failpoint::SettleAfterCommit) {
        SettlementOutcome::Unsynced
    } else {
        SettlementOutcome::Committed
    };
    let mut settled = vec![SettlementOutcome::LeaseLost; items.len()];
    for row in &rows {
        let n = index_of(row)?;
        shown.set(items[n].0, row.column(1)?);
        settled[n] = written;
    }
    Ok(settled)
}

/// The index of the item with the highest token for each lane, ascending. The other leases are lost.
fn newest_per_lane(items: &[(&Lease, &Settlement)]) -> Result<Vec<usize>, StoreError> {
    let mut newest = HashMap::new();
    for (n, (lease, _)) in items.iter().enumerate() {
        let known = newest.entry((&*lease.destination, lease.lane)).or_insert(n);
        if *known != n && items[*known].0.token == lease.token {
            return Err(StoreError::BadSetting { setting: "settlements", rule: "at most one per lease in a call" });
        }
        if items[*known].0.token < lease.token {
            *known = n;
        }
    }
    let mut indexes: Vec<usize> = newest.into_values().collect();
    indexes.sort_unstable();
    Ok(indexes)
}

/// Inserts or replaces a blocked line.
pub(crate) fn block(
    db: &Db,
    destination: &str,
    lane: u32,
    line: &OrderingGroup,
    row: &BlockedGroup,
) -> Result<(), StoreError> {
    block_all(db, destination, lane, &[(line.clone(), row.clone())])
}

pub(super) fn block_all(
    db: &Db,
    destination: &str,
    lane: u32,
    lines: &[(OrderingGroup, BlockedGroup)],
) -> Result<(), StoreError> {
    lines.chunks(1_000).try_for_each(|lines| {
        let rows: Json =
            lines.iter().map(|(line, row)| line_row(destination, lane, line, row, Charset::Unicode)).collect();
        db.execute("saving blocked keys", &upsert_lines("$1", ""), &[&rows.to_string()]).map(drop)
    })
}

fn line_row(destination: &str, lane: u32, line: &OrderingGroup, row: &BlockedGroup, charset: Charset) -> Json {
    let fit = |text| charset.fit(text);
    json!({
        "destination": destination, "lane": lane, "line_kind": line.kind.as_str(), "line": clean(&line.name),
        "first_seq": row.first.0, "waiting": row.waiting, "state": row.state.as_str(), "attempts": row.attempts,
        "error_code": row.error_code.as_deref().map(fit), "error": row.error.as_deref().map(fit),
        "blocked_at": row.blocked_at.0, "next_attempt": row.next_attempt.0,
    })
}

/// Writes the [`line_row`]s in the parameter `rows` that `join` keeps.
fn upsert_lines(rows: &str, join: &str) -> String {
    format!(
        "INSERT INTO litepost_blocked SELECT b.* FROM json_populate_recordset(NULL::litepost_blocked, {rows}::json) b {join} \
         ON CONFLICT (destination, lane, line_kind, line) DO UPDATE SET first_seq = excluded.first_seq, \
           waiting = excluded.waiting, state = excluded.state, attempts = excluded.attempts, error_code = excluded.error_code, \
           error = excluded.error, blocked_at = excluded.blocked_at, next_attempt = excluded.next_attempt"
    )
}
