//! Implements the admin traits of `litepost-store`. Only SQL is here; the rules are in that crate.
//!
//! Invariant: a write transaction holds the state lock, which excludes every other writer of delivery state.

mod cursors;
mod dead;
mod decisions;
mod identity;

use litepost_core::Seq;
use litepost_store::admin::{AdminConnection, AdminTx, CommitOrder, LeaseAdmin, SelectedDeadLetters};
use litepost_store::dead::DeadFilter;
use litepost_store::operations::AuditAttribution;
use litepost_store::{Snapshot, StoreError, clock};
use serde_json::Value as Json;

use crate::charset::replace_nul;
use crate::db::{Db, Params, RowColumns as _};
use crate::snapshot::{PostgresSnapshot, SqlConditions};
use crate::{PostgresStore, lock, schema};

const ACQUIRING_LANES: &str = "acquiring a destination's lanes";

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn AdminConnection>, StoreError> {
    let db = store.open_db()?;
    schema::require_supported(&db)?;
    Ok(Box::new(PostgresAdmin(db)))
}

#[derive(Debug)]
struct PostgresAdmin(Db);

impl AdminConnection for PostgresAdmin {
    fn snapshot(&self) -> Result<Box<dyn Snapshot + '_>, StoreError> {
        Ok(Box::new(PostgresSnapshot::begin(&self.0)?))
    }

    fn begin(&self, doing: &'static str, _: CommitOrder) -> Result<Box<dyn AdminTx + '_>, StoreError> {
        let Self(db) = self;
        let tx = db.begin_read_write(doing)?;
        lock::lock_delivery_state(&tx)?;
        Ok(Box::new(PostgresSnapshot { tx }))
    }

    /// The ids and positions of the selected dead letters, and their number. Keeps 16 bytes in memory for each: a
    /// cursor that outlived its transaction would not work behind a pooler.
    fn select_dead(&self, filter: &DeadFilter) -> Result<(SelectedDeadLetters, i64), StoreError> {
        const DOING: &str = "listing the selected dead letters";
        let Self(db) = self;

        let conditions = SqlConditions::for_dead_letters(filter);
        let limit = filter.limit;
        let order = if filter.in_log_order { "seq, dead_id" } else { "dead_id" };
        let sql = format!("SELECT dead_id, seq FROM litepost_dead WHERE {conditions} ORDER BY {order} LIMIT {limit}");

        let mut letters: Vec<(i64, Seq)> = Vec::new();
        db.begin_read_only(DOING)?.for_each_row(DOING, &sql, &conditions.params(), |row| {
            letters.push((row.column(0)?, row.seq(1)?));
            Ok(std::ops::ControlFlow::Continue(()))
        })?;

        let count = i64::try_from(letters.len()).unwrap_or(i64::MAX);
        Ok((Box::new(letters.into_iter().map(Ok)), count))
    }

    fn disputed_epoch(&self) -> Result<i64, StoreError> {
        litepost_store::lineage::disputed_epoch(&self.0)
    }

    fn random_id(&self) -> String {
        litepost::ids::random_identity()
    }
}

impl PostgresSnapshot<'_> {
    /// Returns the number of rows changed.
    fn execute_and_count(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<usize, StoreError> {
        Ok(usize::try_from(self.tx.execute(doing, sql, params)?).unwrap_or(usize::MAX))
    }

    fn execute(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<(), StoreError> {
        self.tx.execute(doing, sql, params).map(drop)
    }
}

impl AdminTx for PostgresSnapshot<'_> {
    fn audit(
        &self,
        attribution: &AuditAttribution,
        action: &str,
        destination: Option<&str>,
        detail: &Json,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_audit (at, actor, action, destination, reason, detail) VALUES ($1, $2, $3, $4, $5, $6)";
        let actor = replace_nul(&attribution.actor);
        let reason = attribution.reason.as_deref().map(replace_nul);
        let values: Params<'_> =
            &[&clock::wall().0, &&*actor, &action, &destination, &reason.as_deref(), &detail.to_string()];
        self.execute("writing the audit trail", sql, values)
    }

    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.tx.commit()
    }
}

impl LeaseAdmin for PostgresSnapshot<'_> {
    /// Stores a handover request for each lane that has none, of one destination or of all. `nonce` identifies the
    /// requester.
    fn request_lanes(
        &self,
        destination: Option<&str>,
        nonce: &str,
        holder: &str,
        timeout_ms: i64,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) \
            SELECT destination, lane, $2, $3, $4 FROM litepost_cursor WHERE $1 IS NULL OR destination = $1 \
            ON CONFLICT DO NOTHING";
        self.execute(ACQUIRING_LANES, sql, &[&destination, &nonce, &holder, &timeout_ms])
    }

    fn withdraw_requests(&self, destination: Option<&str>, nonce: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_wanted WHERE ($1 IS NULL OR destination = $1) AND nonce = $2";
        self.execute(ACQUIRING_LANES, sql, &[&destination, &nonce])
    }

    /// Revokes the leases of one destination or of all. The higher token makes the former holders' writes fail.
    fn fence(&self, destination: Option<&str>) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET owner = NULL, holder = NULL, token = token + 1, beat = beat + 1 \
            WHERE $1 IS NULL OR destination = $1";
        self.execute(ACQUIRING_LANES, sql, &[&destination])
    }
}
