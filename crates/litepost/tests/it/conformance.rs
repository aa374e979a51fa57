//! The store conformance suite, on SQLite.

use litepost::SqliteStore;
use litepost::limits::{self, ByteLimit};
use litepost_store::Store;
use litepost_testkit::store_conformance::{Harness, Input};
use rusqlite::params;

use crate::support::{File, file, open};

struct Sqlite {
    store: SqliteStore,
    file: File,
}

impl Harness for Sqlite {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn enqueue(&self, events: &[Input]) {
        let mut app = open(&self.file.path);
        let tx = app.transaction().unwrap();
        let sql = "INSERT INTO litepost_outbox (topic, key, payload, dedup_key, created_at, id) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        for event in events {
            let created_at = event.created_at.unwrap_or(litepost_store::clock::wall().0);
            let id = event.id.clone().unwrap_or_else(litepost::ids::random_identity);
            let values = params![event.topic, event.key, event.payload, event.dedup_key, created_at, id];
            tx.prepare_cached(sql).unwrap().execute(values).unwrap();
        }
        tx.commit().unwrap();
    }

    fn lose(&self, seqs: &[i64]) {
        let app = open(&self.file.path);
        let find = "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_delete'";
        let guard: String = app.query_row(find, [], |row| row.get(0)).unwrap();
        app.execute_batch("DROP TRIGGER litepost_outbox_delete").unwrap();
        for seq in seqs {
            app.execute("DELETE FROM litepost_outbox WHERE seq = ?1", [seq]).unwrap();
        }
        app.execute_batch(&guard).unwrap();
    }

    fn limit_pending_bytes(&self, bytes: i64) {
        limits::set(&mut open(&self.file.path), ByteLimit::Pending, Some(bytes)).unwrap();
    }

    fn count_unrouted_records(&self) -> i64 {
        open(&self.file.path).query_row("SELECT count(*) FROM litepost_unrouted", [], |row| row.get(0)).unwrap()
    }

    fn retain_unrouted(&self, retention: litepost_store::routing::UnroutedRetention) {
        litepost::lanes::LaneStore::open(&self.file.path).unwrap().set_retain_unrouted(retention).unwrap();
    }
}

fn create() -> Box<dyn Harness> {
    let file = file();
    Box::new(Sqlite { store: SqliteStore::new(&file.path), file })
}

litepost_testkit::store_conformance!(create);
