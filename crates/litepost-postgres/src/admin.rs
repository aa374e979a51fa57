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

use crate::db::{Db, Params, RowColumns as _};
use crate::lanes::clean;
use crate::snapshot::{PostgresSnapshot, SqlConditions};
use crate::{PostgresStore, lock, schema};

const TAKING: &str = "acquiring a destination's lanes";

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn AdminConnection>, StoreError> {
    let db = store.db()?;
    schema::require_known(&db)?;
    Ok(Box::new(PostgresAdmin(db)))
}

#[derive(Debug)]
struct PostgresAdmin(Db);

impl AdminConnection for PostgresAdmin {
    fn snapshot(&self) -> Result<Box<dyn Snapshot + '_>, StoreError> {
        Ok(Box::new(PostgresSnapshot::begin(&self.0)?))
    }

    fn begin(&self, doing: &'static str, _: CommitOrder) -> Result<Box<dyn AdminTx + '_>, StoreError> {
        let tx = self.0.write(doing)?;
        lock::state(&tx)?;
        Ok(Box::new(PostgresSnapshot { tx }))
    }

    /// Keeps 16 bytes for each dead letter: a cursor that outlived its transaction would not work behind a pooler.
    fn select_dead(&self, filter: &DeadFilter) -> Result<(SelectedDeadLetters, i64), StoreError> {
        const DOING: &str = "listing the selected dead letters";
        let (selected, limit) = (SqlConditions::of_dead(filter), filter.limit);
        let order = if filter.in_log_order { "seq, dead_id" } else { "dead_id" };
        let sql = format!("SELECT dead_id, seq FROM litepost_dead WHERE {selected} ORDER BY {order} LIMIT {limit}");
        let mut letters: Vec<(i64, Seq)> = Vec::new();
        self.0.read(DOING)?.each(DOING, &sql, &selected.params(), |row| {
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
    fn execute(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<usize, StoreError> {
        Ok(usize::try_from(self.tx.execute(doing, sql, params)?).unwrap_or(usize::MAX))
    }

    fn run(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<(), StoreError> {
        self.tx.execute(doing, sql, params).map(drop)
    }
}

impl AdminTx for PostgresSnapshot<'_> {
    fn audit(
        &self,
        who: &AuditAttribution,
        action: &str,
        destination: Option<&str>,
        detail: &Json,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_audit (at, actor, action, destination, reason, detail) VALUES ($1, $2, $3, $4, $5, $6)";
        let (actor, reason) = (clean(&who.actor), who.reason.as_deref().map(clean));
        let values: Params<'_> =
            &[&clock::wall().0, &&*actor, &action, &destination, &reason.as_deref(), &detail.to_string()];
        self.run("writing the audit trail", sql, values)
    }

    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.tx.commit()
    }
}

impl LeaseAdmin for PostgresSnapshot<'_> {
    fn request_lanes(
        &self,
        destination: Option<&str>,
        nonce: &str,
        holder: &str,
        patience_ms: i64,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) \
            SELECT destination, lane, $2, $3, $4 FROM litepost_cursor WHERE $1 IS NULL OR destination = $1 \
            ON CONFLICT DO NOTHING";
        self.run(TAKING, sql, &[&destination, &nonce, &holder, &patience_ms])
    }

    fn withdraw_requests(&self, destination: Option<&str>, nonce: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_wanted WHERE ($1 IS NULL OR destination = $1) AND nonce = $2";
        self.run(TAKING, sql, &[&destination, &nonce])
    }

    fn fence(&self, destination: Option<&str>) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET owner = NULL, holder = NULL, token = token + 1, beat = beat + 1 \
            WHERE $1 IS NULL OR destination = $1";
        self.run(TAKING, sql, &[&destination])
    }
}
