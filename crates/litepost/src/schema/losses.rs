//! Makes the surviving delivery state consistent after rows were lost, and describes each loss.
//!
//! Invariants: no cursor or ledger from before a repair passes over a later event. A stored event whose state is unknown
//! is delivered again or becomes a dead letter. A second repair finds nothing.

use litepost_core::{Hint, hint};
use litepost_store::meta;
use rusqlite::Connection;

use super::repair::{DOING, RepairLoss};
use crate::error::{ErrorContext as _, StoreError};
use crate::{aside, clock};

#[derive(Default)]
pub(super) struct SchemaDamage {
    /// Tables that were missing.
    pub(super) dropped: Vec<String>,
    /// Objects that were missing or different.
    pub(super) changed: Vec<String>,
}

/// One kind of loss. The SQL may use the names in [`SHARED_SQL_FRAGMENTS`] and those that [`LossRuleRunner::new`]
/// defines.
struct LossRule {
    table: &'static str,
    /// An expression that is positive if the rule applies.
    detect: &'static str,
    fix: &'static str,
    /// Describes the loss, given the value of `detect`. Empty if nothing is lost.
    message: fn(i64) -> Hint,
}

/// Whether positions have started again at 1, or will: the log is empty, or was refilled after it was recreated.
const LOG_RESTARTED: &str = "
    SELECT CASE
      WHEN $oldest > 1 THEN 0
      WHEN 'litepost_outbox' IN $dropped OR EXISTS (SELECT 1 FROM litepost_pruned WHERE events > 0)
        OR EXISTS (SELECT 1 FROM litepost_aside) THEN 1
      WHEN NOT EXISTS (SELECT 1 FROM litepost_outbox) THEN
        EXISTS (SELECT 1 FROM litepost_cursor WHERE acked > 0 OR acked_above <> '')
        OR EXISTS (SELECT 1 FROM litepost_receipt) OR EXISTS (SELECT 1 FROM litepost_blocked)
        OR EXISTS (SELECT 1 FROM litepost_unrouted) OR EXISTS (SELECT 1 FROM litepost_dead WHERE seq > 0)
        OR 'litepost_outbox_delete' IN $changed AND $has_run
      WHEN 'litepost_outbox_delete' IN $changed THEN
        (SELECT max(acked) FROM litepost_cursor) > (SELECT max(seq) FROM litepost_outbox)
        OR EXISTS (SELECT 1 FROM litepost_dead d JOIN litepost_outbox o USING (seq) WHERE o.id <> d.id)
        OR (SELECT min(created_at) FROM litepost_outbox) BETWEEN 1 + (SELECT min(at) FROM (
          SELECT updated_at AS at FROM litepost_cursor WHERE acked > 0
          UNION ALL SELECT last_at FROM litepost_receipt)) AND $now
    END IS TRUE";

/// Shared pieces of SQL. Each may use the later ones.
const SHARED_SQL_FRAGMENTS: [(&str, &str); 14] = [
    // Followed by a FROM clause with destinations `d` and events `e`.
    (
        "$dead_letter",
        "INSERT INTO litepost_dead (destination, lane, reason, attempts, error_code, error, dead_at, seq, $columns)
         SELECT DISTINCT d.destination, 0, 'skipped', 0, 'state_lost',
           'the delivery state of this event was lost; replay it unless the destination has it', $now, e.seq, $columns",
    ),
    (
        "$columns",
        "id, topic, key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at",
    ),
    // Whether the event `e` waits in the blocked group `d`.
    (
        "$in_line",
        "(e.seq >= d.first_seq AND $is_open AND CASE d.line_kind WHEN 'event' THEN d.line = CAST(e.seq AS TEXT)
           WHEN 'key' THEN e.deliver_after IS NULL AND d.line = e.key
           ELSE e.deliver_after IS NULL AND d.line = e.topic AND (e.key IS NULL OR NOT EXISTS
             (SELECT 1 FROM litepost_cursor x WHERE x.destination = d.destination AND x.ordering = 'key')) END)",
    ),
    (
        "$is_open",
        "(coalesce(e.only_for, d.destination) = d.destination
          AND NOT EXISTS (SELECT 1 FROM litepost_dead x WHERE x.destination = d.destination AND x.seq = e.seq
            AND x.replayed_as IS NOT x.seq)
          AND NOT EXISTS (SELECT 1 FROM litepost_settled x WHERE x.destination = d.destination AND x.seq = e.seq))",
    ),
    ("$due_at", crate::stored::millis!("e.deliver_after")),
    ("$is_unrouted", "e.seq IN (SELECT seq FROM litepost_unrouted)"),
    ("$is_cancelled", "EXISTS (SELECT 1 FROM litepost_relay_cancelled x WHERE x.seq = e.seq AND x.id = e.id)"),
    // Destinations that have left traces. A repair marks one with a topic counter of zero.
    (
        "$without_cursor",
        "(SELECT destination FROM (SELECT destination FROM litepost_receipt
            UNION SELECT destination FROM litepost_dead WHERE seq > 0
            UNION SELECT rtrim(substr(rtrim(name, '0123456789'), 8), ':') FROM litepost_meta
              WHERE name GLOB 'routes:*' AND instr(value, '\"through\":null')
            EXCEPT SELECT destination FROM litepost_tally WHERE topic = ''
            UNION SELECT destination FROM litepost_tally WHERE delivered <> 0 OR buried <> 0
            UNION SELECT destination FROM litepost_blocked)
          WHERE NOT EXISTS (SELECT 1 FROM litepost_cursor))",
    ),
    // For a cursor: the events that it has passed and not settled.
    (
        "$unsettled",
        "(acked - start_after + adjusted - $settled + (SELECT coalesce(sum((value ->> 1) - (value ->> 0) + 1), 0)
           FROM json_each('[[' || replace(replace(acked_above, ',', '],['), '-', ',') || ']]')))",
    ),
    ("$settled", "(delivered + dead + expired + skipped + unrouted)"),
    ("$stored_letters", "(SELECT count(*) FROM litepost_dead x WHERE x.destination = t.destination)"),
    ("$has_run", "EXISTS (SELECT 1 FROM litepost_meta WHERE name = 'file_mark')"),
    ("$oldest", "(SELECT coalesce(min(seq), 1) FROM litepost_outbox)"),
    // Stops a running relay from saving state that it loaded before the repair.
    ("$fence", "UPDATE litepost_cursor SET token = token + 1, beat = beat + 1, owner = NULL, holder = NULL"),
];

const DEAD_LETTERS: LossRule = LossRule {
    table: "litepost_dead",
    detect: "(SELECT sum(max(n, 0)) FROM (SELECT sum(dead + expired + skipped - purged) - $stored_letters AS n
             FROM litepost_cursor t GROUP BY destination))",
    fix: "",
    message: |count| hint!("{count} dead letters"),
};

/// A ledger's position passes blocked events, so reading them again would skip them. Those that are not due yet are
/// blocked again before the ledger is asked.
const CURSORS: LossRule = LossRule {
    table: "litepost_cursor",
    detect: "EXISTS $without_cursor OR 'litepost_cursor' IN $dropped
            OR $damaged AND $has_run AND NOT EXISTS (SELECT 1 FROM litepost_cursor)",
    fix: "$dead_letter FROM $without_cursor d, litepost_aside e
            WHERE $is_open AND NOT $is_unrouted AND NOT $is_cancelled AND NOT EXISTS (SELECT 1 FROM litepost_blocked);
          $dead_letter FROM litepost_blocked d JOIN litepost_aside e ON $in_line WHERE NOT $is_cancelled;
          $dead_letter FROM litepost_blocked d JOIN litepost_outbox e ON $in_line
            WHERE NOT $restarted AND coalesce($due_at, 0) <= $now AND NOT $is_cancelled;
          INSERT OR IGNORE INTO litepost_tally (destination, topic) SELECT destination, '' FROM $without_cursor;
          UPDATE litepost_tally SET delivered = 0, purged = purged - buried, buried = 0;
          DELETE FROM litepost_blocked;
          INSERT OR REPLACE INTO litepost_meta (name, value) VALUES ('first_token', CAST($now / 1000 AS TEXT))",
    message: |_| {
        hint!(
            "the cursors. Restart the relay. Events in the log are delivered again, except those that a \
             destination's ledger records"
        )
    },
};

const BLOCKED: LossRule = LossRule {
    table: "litepost_blocked",
    detect: "(SELECT sum(max($unsettled, 0)) FROM litepost_cursor
             WHERE NOT $restarted AND NOT EXISTS (SELECT 1 FROM litepost_blocked))",
    fix: "$dead_letter FROM (SELECT destination FROM litepost_cursor WHERE $unsettled > 0) d, litepost_aside e
            WHERE $is_open AND NOT $is_unrouted AND NOT $is_cancelled;
          UPDATE litepost_tally SET again = again + delivered + buried;
          UPDATE litepost_cursor SET acked = min(acked, max(start_after, $oldest - 1)), acked_above = '',
            adjusted = $settled + start_after - min(acked, max(start_after, $oldest - 1)) WHERE $unsettled > 0;
          $fence",
    message: |count| {
        hint!(
            "the state of {count} waiting events. Their destinations read the log again, so events may be repeated. A \
             SQL destination that has passed one of them stops until you run `litepost adopt`"
        )
    },
};

/// Set-aside events return to the log, because their old positions will be used again. A new epoch starts new ledgers.
const LOG: LossRule = LossRule {
    table: "litepost_outbox",
    detect: "$restarted",
    fix: "$dead_letter FROM litepost_cursor d, litepost_aside e WHERE $is_open AND NOT $is_unrouted AND NOT $is_cancelled
            AND NOT EXISTS (SELECT 1 FROM litepost_blocked);
          INSERT INTO litepost_outbox ($columns, only_for) SELECT $columns, recipient FROM (
            SELECT DISTINCT e.*, d.destination AS recipient FROM litepost_blocked d JOIN litepost_aside e ON $in_line
            UNION ALL SELECT e.*, e.only_for FROM litepost_aside e
              WHERE NOT EXISTS (SELECT 1 FROM litepost_blocked d WHERE $in_line)
              AND e.seq NOT IN (SELECT seq FROM litepost_dead UNION SELECT seq FROM litepost_unrouted WHERE taken)
              AND ($is_unrouted OR NOT EXISTS (SELECT 1 FROM litepost_cursor) OR 'litepost_unrouted' IN $dropped)) e
            WHERE NOT $is_cancelled ORDER BY seq;
          DELETE FROM litepost_relay_cancelled AS x WHERE id NOT IN (SELECT id FROM litepost_outbox e WHERE e.seq = x.seq)
            OR id IN (SELECT id FROM litepost_aside e WHERE e.seq = x.seq);
          DELETE FROM litepost_relay_claimed;
          UPDATE litepost_dead SET seq = 0;
          UPDATE litepost_cursor SET acked = 0, acked_above = '', start_after = 0, adjusted = $settled, reached = 0;
          UPDATE litepost_tally SET again = again + delivered + buried;
          DELETE FROM litepost_aside; DELETE FROM litepost_unrouted; DELETE FROM litepost_settled;
          DELETE FROM litepost_blocked; DELETE FROM litepost_skip; DELETE FROM litepost_hole;
          DELETE FROM litepost_receipt; DELETE FROM litepost_pruned; DELETE FROM litepost_split;
          DELETE FROM litepost_meta WHERE name IN ('aside_upto', 'routed_upto')
            OR name GLOB 'routes:*' OR name GLOB 'only_for:*' OR name GLOB 'sqloutbox_kept:*'
            OR name GLOB 'out_of_order*' OR name = 'repair';
          UPDATE litepost_meta SET value = CAST(value + 1 AS TEXT) WHERE name IN ('epoch', 'routes_version');
          UPDATE litepost_meta SET value = lower(hex(randomblob(8))) WHERE name = 'incarnation';
          $fence",
    message: |_| hint!("the log, with any undelivered events. Positions start again at 1 in a new epoch, and events that are in \
              the log now are delivered from the first"),
};

const ASIDE_UPTO: LossRule = LossRule {
    table: "litepost_meta",
    detect: "(SELECT max(seq) FROM litepost_aside) >
            coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'aside_upto'), 0)",
    fix: "INSERT OR REPLACE INTO litepost_meta (name, value) VALUES ('aside_upto', CAST($oldest - 1 AS TEXT))",
    message: |_| Hint::default(),
};

/// [`recount_blocked_groups`] completes the fix.
const ASIDE: LossRule = LossRule {
    table: "litepost_aside",
    detect:
        "NOT EXISTS (SELECT 1 FROM litepost_aside) AND (EXISTS (SELECT 1 FROM litepost_unrouted WHERE seq < $oldest)
            OR EXISTS (SELECT 1 FROM litepost_blocked d WHERE first_seq < $oldest AND waiting > 0 AND (state = 'backoff'
              OR waiting > (SELECT count(*) FROM litepost_outbox e WHERE $in_line AND e.seq <=
                (SELECT iif(acked_above = '', acked, e.seq) FROM litepost_cursor c
                 WHERE c.destination = d.destination AND c.lane = d.lane)))))",
    fix: "DELETE FROM litepost_unrouted WHERE seq < $oldest; $fence",
    message: |_| hint!("scheduled, blocked or unrouted events that were set aside"),
};

/// Pruning would delete set-aside events that nothing refers to. The relay classifies them again if it has the routes.
const UNROUTED: LossRule = LossRule {
    table: "litepost_unrouted",
    detect: "NOT EXISTS (SELECT 1 FROM litepost_unrouted) AND ($damaged AND NOT EXISTS (SELECT 1 FROM litepost_cursor)
              OR 'litepost_unrouted' IN $dropped OR EXISTS (SELECT 1 FROM litepost_cursor WHERE unrouted > 0)
              AND EXISTS (SELECT 1 FROM litepost_aside e WHERE e.seq NOT IN (SELECT seq FROM litepost_dead)
                AND NOT EXISTS (SELECT 1 FROM litepost_blocked d WHERE $in_line)))",
    fix: "INSERT INTO litepost_unrouted (seq, topic, since) SELECT seq, topic, $now FROM litepost_aside e
            WHERE e.seq NOT IN (SELECT seq FROM litepost_dead)
            AND NOT EXISTS (SELECT 1 FROM litepost_blocked d WHERE $in_line)
            AND NOT EXISTS (SELECT 1 FROM litepost_cursor, litepost_meta WHERE name GLOB 'routes:*');
          DELETE FROM litepost_meta WHERE name = 'routed_upto'",
    message: |_| Hint::default(),
};

/// A cursor passes a gap only after an operator has accepted it.
const GAPS: LossRule = LossRule {
    table: "litepost_hole",
    detect: "'litepost_hole' IN $dropped",
    fix: "INSERT INTO litepost_hole (first_seq, last_seq, accepted_at, actor)
          SELECT previous + 1, seq - 1, $now, 'repair'
          FROM (SELECT seq, lag(seq) OVER (ORDER BY seq) AS previous FROM litepost_outbox)
          WHERE seq > previous + 1 AND seq - 1 <= (SELECT max(acked) FROM litepost_cursor)",
    message: |_| Hint::default(),
};

/// Differences go to `purged`, and to the empty topic.
const COUNTERS: LossRule = LossRule {
    table: "litepost_tally",
    detect: "EXISTS (SELECT 1 FROM (
              SELECT destination, delivered AS d, dead + expired + skipped AS b FROM litepost_cursor
              UNION ALL SELECT destination, -delivered, -buried FROM litepost_tally)
              GROUP BY destination HAVING sum(d) <> 0 OR sum(b) <> 0)
            OR EXISTS (SELECT 1 FROM litepost_cursor t GROUP BY destination
              HAVING sum(dead + expired + skipped - purged) <> $stored_letters)
            OR EXISTS (SELECT 1 FROM litepost_tally t GROUP BY destination HAVING sum(buried - purged) <> $stored_letters)",
    fix: "UPDATE litepost_cursor AS t SET purged = purged - $stored_letters + (
            SELECT sum(dead + expired + skipped - purged) FROM litepost_cursor c WHERE c.destination = t.destination)
            WHERE lane = 0;
          INSERT OR IGNORE INTO litepost_tally (destination, topic) SELECT destination, '' FROM litepost_cursor;
          INSERT OR IGNORE INTO litepost_tally (destination, topic) SELECT destination, topic FROM litepost_dead
            WHERE destination IN (SELECT destination FROM litepost_tally);
          UPDATE litepost_tally AS t SET (delivered, buried) = (SELECT coalesce(sum(d), 0), coalesce(sum(b), 0) FROM (
            SELECT destination, delivered AS d, dead + expired + skipped AS b FROM litepost_cursor
            UNION ALL SELECT destination, -delivered, -buried FROM litepost_tally WHERE topic <> '') x
            WHERE x.destination = t.destination) WHERE topic = '';
          UPDATE litepost_tally AS t SET again = max(again, delivered + buried), purged = buried -
            (SELECT count(*) FROM litepost_dead x WHERE x.destination = t.destination AND x.topic = t.topic)",
    message: |_| hint!("some delivery counts by topic"),
};

const VERSIONS: LossRule = LossRule {
    table: "litepost_version",
    detect: "EXISTS (SELECT 1 FROM litepost_outbox e WHERE version IS NOT NULL AND key IS NOT NULL AND NOT EXISTS
             (SELECT 1 FROM litepost_version v WHERE v.topic = e.topic AND v.key = e.key AND v.version >= e.version))",
    fix: "INSERT INTO litepost_version (topic, key, version) SELECT topic, key, max(version) FROM (
            SELECT topic, key, version FROM litepost_outbox UNION ALL SELECT topic, key, version FROM litepost_aside)
            WHERE version IS NOT NULL AND key IS NOT NULL GROUP BY topic, key
            ON CONFLICT (topic, key) DO UPDATE SET version = max(version, excluded.version)",
    message: |_| hint!("the versions of keys whose events were pruned. Those versions can be used again"),
};

/// In the order of application.
const RULES: [LossRule; 10] =
    [DEAD_LETTERS, CURSORS, BLOCKED, LOG, ASIDE_UPTO, ASIDE, UNROUTED, GAPS, COUNTERS, VERSIONS];

/// What a dropped table may have held, reported unless a rule has found more.
const DROPPED_TABLE_LOSSES: [(&str, &str); 12] = [
    ("litepost_blocked", "any state of waiting events. A destination with a ledger skips those events"),
    ("litepost_aside", "any events that were set aside"),
    ("litepost_dead", "any dead letters"),
    ("litepost_version", "any versions of keys. Those versions can be used again"),
    ("litepost_pause", "any pauses. Paused delivery resumes"),
    ("litepost_skip", "any requests to skip events. Those events are delivered"),
    ("litepost_relay_cancelled", "any cancellations. Those events may be delivered"),
    ("litepost_settled", "any records of events delivered ahead of an unrouted one. Those may be delivered again"),
    (
        "litepost_split",
        "any earlier lane assignments. Events that a SQL destination may have applied under them become dead letters, \
     and other destinations may get them twice",
    ),
    ("litepost_receipt", "any delivery receipts"),
    ("litepost_receipt_imported", "any imported receipts"),
    ("litepost_audit", "the audit trail"),
];

/// Runs the SQL of rules on one file.
struct LossRuleRunner<'a> {
    connection: &'a Connection,
    placeholders: Vec<(&'static str, String)>,
}

impl<'a> LossRuleRunner<'a> {
    /// Defines the `$name` placeholders for the SQL of the rules that detect and fix lost rows. `damage` names the
    /// tables that were dropped, and the schema objects that were missing or changed.
    fn new(connection: &'a Connection, damage: &SchemaDamage) -> Result<Self, StoreError> {
        // These are litepost's own names, which need no escaping.
        let sql_list = |names: &[String]| format!("('{}')", names.join("', '"));
        let mut placeholders: Vec<_> =
            SHARED_SQL_FRAGMENTS.iter().map(|(name, sql)| (*name, (*sql).to_owned())).collect();
        placeholders.extend([
            ("$dropped", sql_list(&damage.dropped)),
            ("$changed", sql_list(&damage.changed)),
            ("$damaged", (!damage.changed.is_empty()).to_string()),
            ("$now", clock::wall().0.to_string()),
        ]);

        // Whether positions have started again at 1 is decided once, before any fix changes the evidence.
        let mut runner = Self { connection, placeholders };
        let has_log_restarted = runner.query_number(LOG_RESTARTED)?;
        runner.placeholders.push(("$restarted", has_log_restarted.to_string()));
        Ok(runner)
    }

    fn expand_placeholders(&self, sql: &str) -> String {
        self.placeholders.iter().fold(sql.to_owned(), |sql, (name, value)| sql.replace(name, value))
    }

    fn query_number(&self, expression: &str) -> Result<i64, StoreError> {
        let sql = self.expand_placeholders(&format!("SELECT coalesce(({expression}), 0)"));
        self.connection.query_row(&sql, [], |row| row.get(0)).doing(DOING)
    }

    fn execute_script(&self, sql: &str) -> Result<(), StoreError> {
        self.connection.execute_batch(&self.expand_placeholders(sql)).doing(DOING)
    }
}

/// Whether a file with a complete schema has lost rows.
pub(super) fn has_lost_rows(connection: &Connection) -> Result<bool, StoreError> {
    let runner = LossRuleRunner::new(connection, &SchemaDamage::default())?;
    RULES.iter().try_fold(false, |has_loss, rule| Ok(has_loss || runner.query_number(rule.detect)? > 0))
}

/// Makes the delivery state consistent after rows were lost, and appends a description of each loss to `losses`. Each
/// rule has SQL that detects one kind of loss, and SQL that fixes it.
///
/// The tables must be those of the current format, without their triggers.
pub(super) fn reconcile(
    tx: &Connection,
    damage: &SchemaDamage,
    losses: &mut Vec<RepairLoss>,
) -> Result<(), StoreError> {
    let runner = LossRuleRunner::new(tx, damage)?;
    let count_letters_sql = "SELECT count(*) FROM litepost_dead";
    let letters_before = runner.query_number(count_letters_sql)?;

    for rule in &RULES {
        let loss_count = runner.query_number(rule.detect)?;
        if loss_count == 0 {
            continue;
        }

        runner.execute_script(rule.fix)?;
        let has_lost_aside_events = rule.table == ASIDE.table;
        if has_lost_aside_events {
            recount_blocked_groups(tx)?;
        }
        let loss = RepairLoss { table: rule.table, message: (rule.message)(loss_count) };
        losses.extend(Some(loss).filter(|loss| !loss.message.is_empty()));
    }

    // `litepost_split` held the former lane assignments, without which their ledgers cannot be interpreted. If the
    // log's positions have restarted at 1, new ledgers begin anyway.
    let has_lost_assignments = runner.query_number("'litepost_split' IN $dropped AND NOT $restarted")? > 0;
    if has_lost_assignments {
        record_lost_ledgers(tx)?;
    }

    let added_letters = runner.query_number(count_letters_sql)? - letters_before;
    if added_letters > 0 {
        let message =
            hint!("the state of waiting events. {added_letters} dead letters hold them now: see `litepost dead list`");
        losses.push(RepairLoss { table: BLOCKED.table, message });
    }

    // Report what each dropped table may have held, unless a rule has reported that table already.
    for (table, message) in DROPPED_TABLE_LOSSES {
        if damage.dropped.iter().any(|name| name == table) && losses.iter().all(|loss| loss.table != table) {
            losses.push(RepairLoss { table, message: message.into() });
        }
    }
    Ok(())
}

/// Takes the events that are no longer stored out of their blocked ordering groups.
fn recount_blocked_groups(tx: &Connection) -> Result<(), StoreError> {
    // Declare the positions before the log pruned, so that the missing events do not count as a gap.
    aside::cover_pruned(tx)?;

    let lanes: Vec<(String, u32)> = tx
        .prepare(
            "SELECT DISTINCT destination, lane FROM litepost_blocked JOIN litepost_cursor USING (destination, lane)",
        )
        .and_then(|mut statement| statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect())
        .doing(DOING)?;

    // The procedure that follows a rewind recounts a lane's groups from the stored events.
    for (destination, lane) in lanes {
        litepost_store::routing::after_rewind(&aside::SqliteState(tx), &destination, lane, clock::wall())?;
    }

    // Delete the groups that are now empty. A held key or topic stays, because it also holds back future events.
    tx.execute_batch("DELETE FROM litepost_blocked WHERE waiting = 0 AND (state <> 'held' OR line_kind = 'event')")
        .doing(DOING)
}

/// Records a [`litepost_store::lineage::RepairRecord`]: a JSON array of the log's end, the time and each destination's
/// cursor. The cursors of an earlier record stay, because its events may still be held.
fn record_lost_ledgers(tx: &Connection) -> Result<(), StoreError> {
    let sql = "INSERT OR REPLACE INTO litepost_meta (name, value) \
        SELECT ?1, json_array(coalesce(max(seq), 0), ?2, json(coalesce((SELECT value -> 2 FROM litepost_meta WHERE name = ?1), \
        (SELECT json_group_object(destination, acked) \
        FROM (SELECT destination, min(acked) AS acked FROM litepost_cursor GROUP BY destination))))) FROM litepost_outbox";
    tx.execute(sql, (meta::REPAIR, clock::wall().0)).map(drop).doing(DOING)
}

/// Gives the file a new origin, also when only the epoch was lost: a guessed epoch could select an old ledger.
pub(super) fn replace_identity(tx: &Connection) -> Result<RepairLoss, StoreError> {
    let runner = LossRuleRunner::new(tx, &SchemaDamage::default())?;
    // Also forget what refers to the old ledgers: confirmed positions (`reached`), former lane assignments, and the
    // records of what was applied out of order. The runner expands `$fence` to SQL that ends all leases.
    runner.execute_script(
        "UPDATE litepost_meta SET value = lower(hex(randomblob(16))) WHERE name = 'origin';
         UPDATE litepost_cursor SET reached = 0; DELETE FROM litepost_split;
         DELETE FROM litepost_meta WHERE name GLOB 'out_of_order*'; $fence",
    )?;
    record_lost_ledgers(tx)?;

    let oldest_seq = runner.query_number("$oldest")?;
    if oldest_seq > 1 {
        // Record that the earlier events were pruned, not lost.
        aside::cover_pruned(tx)?;
    }

    let pending_events = runner.query_number(
        "SELECT count(*) FROM litepost_outbox WHERE seq > coalesce((SELECT min(acked) FROM litepost_cursor), 0)",
    )?;
    // The message names what was lost.
    let mut message = "the outbox's identity. It has a new origin, so destinations start new ledgers".to_owned();
    if pending_events > 0 {
        message = format!(
            "{message}. Of the {pending_events} pending events, those that a SQL destination may have applied become dead letters, \
             and other destinations may get them twice"
        );
    }
    Ok(RepairLoss { table: "litepost_meta", message: message.into() })
}
