//! The store conformance suite, on PostgreSQL.

use litepost_postgres::EnqueueLimit;
use litepost_store::Store;
use litepost_testkit::store_conformance::{Harness, Input};
use serde_json::json;
use tokio_postgres::types::Type;

use crate::support::{Outbox, client};

impl Harness for Outbox {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn enqueue(&self, events: &[Input]) {
        let row = |event: &Input| {
            let Input { id, topic, key, payload, dedup_key, created_at } = event;
            json!({ "id": id, "topic": topic, "key": key, "payload": payload, "dedup_key": dedup_key, "created_at": created_at })
        };
        let rows: serde_json::Value = events.iter().map(row).collect();
        let sql = "INSERT INTO litepost_outbox (id, topic, key, payload, dedup_key, created_at) \
            SELECT coalesce(id, litepost_new_id()), topic, key, payload, dedup_key, coalesce(created_at, litepost_now()) \
            FROM json_populate_recordset(NULL::litepost_outbox, $1)";
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime
            .block_on(async { client(&self.server.url()).await.execute_typed(sql, &[(&rows, Type::JSON)]).await })
            .unwrap();
        self.sequence();
    }

    fn lose(&self, seqs: &[i64]) {
        self.sql(&format!(
            "SET session_replication_role = replica; DELETE FROM litepost_log_data WHERE seq = ANY (ARRAY{seqs:?})"
        ));
    }

    fn limit_pending_bytes(&self, bytes: i64) {
        self.store.set_limit(EnqueueLimit::PendingBytes, Some(bytes)).unwrap();
    }

    fn count_unrouted_records(&self) -> i64 {
        self.sql("SELECT count(*) FROM litepost_unrouted").trim().parse().unwrap()
    }

    fn retain_unrouted(&self, retention: litepost_store::routing::UnroutedRetention) {
        self.store.set_retain_unrouted(retention).unwrap();
    }
}

fn create() -> Box<dyn Harness> {
    Box::new(Outbox::start())
}

litepost_testkit::store_conformance!(create);
