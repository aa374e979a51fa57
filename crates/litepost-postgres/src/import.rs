//! Receives an outbox from another store.
//!
//! Invariants: the outbox keeps its origin, epoch, positions and fencing tokens, so ledgers go on recognising it; it arrives in
//! one transaction, and only in an outbox that has never held an event.

use litepost::contract::millis;
use litepost_core::hint;
use litepost_store::digest::RangeDigest;
use litepost_store::postgres_settings::LIFT_TRANSACTION_TIMEOUT;
use litepost_store::transfer::{TABLES, TransferredRow};
use litepost_store::{StoreError, StoredValue, meta};
use serde_json::Value as Json;

use crate::db::{Db, RowColumns as _};
use crate::{PostgresStore, identity, lanes, lock};

const DOING: &str = "moving the outbox";

/// The most rows in one statement.
const BATCH_ROWS_MAX: usize = 5_000;
/// The most bytes in one statement.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The columns of a dead letter in which a character that PostgreSQL cannot store may be replaced.
const MESSAGE_COLUMNS: [&str; 2] = ["error", "error_code"];

/// Runs after the last row.
const FINISH_IMPORT_SQL: &str = "SELECT count(litepost_take_dedup_key(topic, dedup_key, created_at))
      FROM (SELECT * FROM litepost_log WHERE dedup_key <> ''
        AND NOT EXISTS (SELECT FROM litepost_relay_cancelled WHERE arrival = -seq) ORDER BY seq) keyed;
    SELECT litepost_record_scheduled();
    UPDATE litepost_cursor SET owner = NULL, holder = NULL, token = token + 1;
    SELECT setval(pg_get_serial_sequence('litepost_dead', 'dead_id'), max(dead_id)) FROM litepost_dead;
    SELECT setval(pg_get_serial_sequence('litepost_audit', 'audit_id'), max(audit_id)) FROM litepost_audit";

impl PostgresStore {
    /// True if the outbox `origin` has arrived, false if there is room for it, and an error if another outbox is in use here.
    pub fn has_imported(&self, origin: &str) -> Result<bool, StoreError> {
        match has_imported(&self.open_db()?, origin) {
            Err(StoreError::NotMigrated) => Ok(false),
            answer => answer,
        }
    }

    /// Whether an outbox other than `origin` is in use here, so that there is no room for that one.
    #[doc(hidden)]
    pub fn is_occupied(&self, origin: &str) -> Result<bool, StoreError> {
        Ok(read_import_state(&self.open_db()?, origin)?.is_none())
    }

    /// Replaces this unused outbox with the rows that `fill` adds. It is committed when `fill` has returned. Does nothing if the
    /// outbox `origin` has already arrived.
    pub fn import(
        &self,
        origin: &str,
        fill: impl FnOnce(&mut OutboxImport<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.migrate()?;
        let db = self.open_migrated_db()?;

        let tx = db.begin_read_write(DOING)?;
        tx.execute_batch(DOING, LIFT_TRANSACTION_TIMEOUT)?;
        lock::lock_delivery_state(&tx)?;
        // The source may take a while to sync. No producer may slip an event in ahead of the older ones.
        tx.execute_batch(
            DOING,
            "SET LOCAL idle_in_transaction_session_timeout = '2min'; LOCK litepost_outbox IN EXCLUSIVE MODE",
        )?;
        if has_imported(&tx, origin)? {
            return Ok(());
        }

        // Delete the unused outbox's own state, except for what says which producers its schema admits.
        for table in TABLES.into_iter().filter(|table| *table != "outbox") {
            let keep_condition = if table == "meta" { "name ^@ 'min_producer_version_'" } else { "false" };
            tx.execute_batch(DOING, &format!("DELETE FROM litepost_{table} WHERE NOT {keep_condition}"))?;
        }

        let mut import =
            OutboxImport { db: &tx, table: "", rows: Vec::new(), bytes: 0, head: None, needs_rehash: false };
        fill(&mut import)?;
        tx.commit()
    }
}

/// True if the outbox `origin` is here, and false if the outbox here is unused. Otherwise fails.
fn has_imported(db: &Db, origin: &str) -> Result<bool, StoreError> {
    read_import_state(db, origin)?.ok_or_else(|| {
        StoreError::refused(
            "the target has an outbox that holds events, or that a relay is using",
            "stop that relay, or move to a database or schema that has no outbox",
        )
    })
}

/// As [`has_imported`], but `None` if another outbox is in use here.
fn read_import_state(db: &Db, origin: &str) -> Result<Option<bool>, StoreError> {
    let sql = "SELECT CASE WHEN EXISTS (SELECT FROM litepost_meta WHERE name = 'origin' AND value = $1) THEN true \
        WHEN seq = 0 AND NOT EXISTS (SELECT FROM litepost_outbox) \
          AND NOT EXISTS (SELECT FROM litepost_cursor WHERE owner IS NOT NULL) THEN false END FROM litepost_head";
    db.query_value(DOING, sql, &[&origin])
}

/// An import in progress.
#[derive(Debug)]
pub struct OutboxImport<'a> {
    db: &'a Db,
    /// The table of `rows`.
    table: &'static str,
    rows: Vec<TransferredRow>,
    bytes: usize,
    /// The newest position that is written.
    head: Option<i64>,
    /// Whether an event is stored in another form than before, which changes its hash.
    needs_rehash: bool,
}

impl OutboxImport<'_> {
    /// Fails if [`OutboxImport::add`] would refuse the row.
    pub fn check(table: &str, row: &TransferredRow) -> Result<(), StoreError> {
        let unstorable_column = row.iter().find(|(column, value)| !is_storable(column, value));
        // Only a row that belongs to an event, and so has a `seq`, is refused.
        let (Some((column, _)), Some(StoredValue::Integer(seq))) = (unstorable_column, row.get("seq")) else {
            return Ok(());
        };

        Err(StoreError::refused(
            format!(
                "PostgreSQL cannot store the {column} of event {seq} in litepost_{table}: it is too long, is not UTF-8 or has a NUL"
            ),
            hint!("deliver that event and run `litepost prune`, or purge its dead letter; then run the cutover again"),
        ))
    }

    /// Adds a row to one of [`TABLES`]. The log must come in order.
    pub fn add(&mut self, table: &'static str, mut row: TransferredRow) -> Result<(), StoreError> {
        Self::check(table, &row)?;
        // `version` has the latest version of each key. Skip a key that PostgreSQL cannot store: no event can have it.
        if table == "version" && !row.iter().all(|(column, value)| is_storable(column, value)) {
            return Ok(());
        }

        let is_batch_full = self.rows.len() >= BATCH_ROWS_MAX || self.bytes >= BATCH_BYTES_MAX;
        if table != self.table || is_batch_full {
            self.write_buffered_rows()?;
            self.table = table;
        }

        // Cancellations are keyed by the intake's arrival number. An imported event uses its negated position.
        if let ("relay_cancelled", Some(&StoredValue::Integer(seq))) = (table, row.get("seq")) {
            row.insert("arrival".into(), StoredValue::Integer(-seq));
        }

        // Convert times to milliseconds; a schedule or expiry that is not positive means none. Any such change, here or
        // in the source, alters the event's hash, so `finish` must know of it.
        self.needs_rehash |= row.remove("is_normalized") == Some(StoredValue::Integer(1));
        for column in ["created_at", "deliver_after", "expires_at"] {
            let Some(stored_time @ StoredValue::Integer(_)) = row.get_mut(column) else { continue };
            let normalized_time = match *stored_time {
                StoredValue::Integer(time) if time > 0 || column == "created_at" => {
                    StoredValue::Integer(millis(time).0)
                }
                _ => StoredValue::Null,
            };
            self.needs_rehash |= *stored_time != normalized_time;
            *stored_time = normalized_time;
        }

        self.bytes += row.values().map(byte_length).sum::<usize>();
        self.rows.push(row);
        Ok(())
    }

    /// Writes the remaining rows and what follows from them. Afterwards only the commit can fail.
    pub fn finish(&mut self) -> Result<(), StoreError> {
        self.write_buffered_rows()?;
        self.db.execute_batch(DOING, FINISH_IMPORT_SQL)?;
        let sql = "INSERT INTO litepost_meta (name, value) VALUES ($1, '1') ON CONFLICT (name) DO NOTHING";
        self.db.execute(DOING, sql, &[&meta::MOVED_FROM_SQLITE])?;

        // An event that was converted on the way has another hash.
        if self.needs_rehash {
            self.hash_receipts_again()?;
        }
        identity::store_server_mark(self.db)
    }

    fn write_buffered_rows(&mut self) -> Result<(), StoreError> {
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        if rows.is_empty() {
            return Ok(());
        }

        // The events already have positions, so they bypass the intake and go straight into the log.
        let table = if self.table == "outbox" {
            self.advance_head(&rows)?;
            "log_data"
        } else {
            self.table
        };

        let json_rows: Json = rows.iter().map(row_to_json).collect();
        let sql = format!(
            "INSERT INTO litepost_{table} SELECT * FROM json_populate_recordset(NULL::litepost_{table}, $1::json)"
        );
        self.db.execute(DOING, &sql, &[&json_rows.to_string()]).map(drop)
    }

    /// Moves the log's head over `events`, and over any accepted gaps between them. `litepost_advance` takes a running
    /// total of bytes for each new position.
    fn advance_head(&mut self, events: &[TransferredRow]) -> Result<(), StoreError> {
        let mut running_byte_totals = Vec::new();
        for event in events {
            let Some(&StoredValue::Integer(seq)) = event.get("seq") else {
                return Err(StoreError::BadState { table: "litepost_outbox", column: "seq" });
            };
            // Everything before the first event counts as pruned.
            if self.head.is_none() {
                self.db.execute(DOING, "UPDATE litepost_head SET seq = $1, pruned = $1", &[&(seq - 1)])?;
            }

            // Every position needs a total, and those in a gap add no bytes.
            let bytes_so_far = running_byte_totals.last().copied().unwrap_or(0);
            let previous_seq = self.head.replace(seq).unwrap_or(seq);
            let gap = previous_seq + 1..seq;
            running_byte_totals.extend(gap.map(|_| bytes_so_far));

            let event_bytes: usize =
                ["payload", "headers"].iter().filter_map(|column| event.get(*column)).map(byte_length).sum();
            running_byte_totals.push(bytes_so_far + i64::try_from(event_bytes).unwrap_or(i64::MAX));
        }

        self.db.query(DOING, "SELECT litepost_advance($1)", &[&running_byte_totals]).map(drop)
    }

    /// Recomputes the digest of each receipt whose events are all still in the log.
    fn hash_receipts_again(&self) -> Result<(), StoreError> {
        let sql = "SELECT DISTINCT first_seq, last_seq FROM litepost_receipt WHERE first_seq > (SELECT pruned FROM litepost_head)";
        for range in self.db.query(DOING, sql, &[])? {
            let first_seq: i64 = range.column(0)?;
            let last_seq: i64 = range.column(1)?;
            let mut digest = RangeDigest::default();
            lanes::visit_hashes(self.db, first_seq, last_seq, &mut |_, hash| digest.add(hash))?;

            let sql = "UPDATE litepost_receipt SET digest = $3 WHERE first_seq = $1 AND last_seq = $2";
            self.db.execute(DOING, sql, &[&first_seq, &last_seq, &digest.to_text()])?;
        }
        Ok(())
    }
}

fn as_bytes(value: &StoredValue) -> Option<&[u8]> {
    match value {
        StoredValue::Text(text) => Some(text.as_bytes()),
        StoredValue::Blob(bytes) => Some(bytes),
        _ => None,
    }
}

fn byte_length(value: &StoredValue) -> usize {
    as_bytes(value).map_or(0, <[u8]>::len)
}

/// Whether an event can have this value, by the rules of the trigger that validates events.
fn is_storable(column: &str, value: &StoredValue) -> bool {
    let max_bytes = match column {
        "payload" => return as_bytes(value).is_some(),
        // A message's unstorable characters are replaced when it is written.
        _ if MESSAGE_COLUMNS.contains(&column) => return true,
        "topic" => 400,
        "key" => 2_000,
        _ => usize::MAX,
    };

    match value {
        StoredValue::Null | StoredValue::Integer(_) => true,
        StoredValue::Text(text) => !text.contains('\0') && text.len() <= max_bytes,
        StoredValue::Real(_) | StoredValue::Blob(_) => false,
    }
}

/// The row as `json_populate_recordset` reads it.
fn row_to_json(row: &TransferredRow) -> Json {
    let to_json = |column: &str, value: &StoredValue| match (value, as_bytes(value)) {
        (_, Some(bytes)) if column == "payload" => format!("\\x{}", hex::encode(bytes)).into(),
        (_, Some(bytes)) => crate::charset::replace_nul(&String::from_utf8_lossy(bytes)).into(),
        (StoredValue::Integer(number), _) => (*number).into(),
        _ => Json::Null,
    };
    row.iter().map(|(column, value)| (column.clone(), to_json(column, value))).collect()
}
