//! The source side and the replicator. Most tests use a SQLite target, which keeps every value as it is.

mod consistency;
mod keyless;
mod migrations;
mod operations;
mod recovery;
mod triggers;

use std::path::PathBuf;

use litepost::lanes::LaneStore;
use litepost_core::Millis;
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{Error, Replication, ReplicationOptions, Replicator};
use litepost_store::lanes::{RetentionPolicy, StartPosition};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

const NAME: &str = "app.copy";

/// An application's database, and a SQLite file as its target.
struct Pair {
    folder: tempfile::TempDir,
    app: Connection,
}

impl Pair {
    fn new(sql: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let pair = Self { app: open(folder.path().join("app.db")), folder };
        pair.run(sql);
        pair
    }

    /// With a finished first copy.
    fn replicated(sql: &str) -> (Self, Replicator) {
        let pair = Self::new(sql);
        let mut replicator = pair.replicator();
        replicator.catch_up().unwrap();
        (pair, replicator)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    #[track_caller]
    fn run(&self, sql: &str) {
        self.app.execute_batch(sql).unwrap();
    }

    fn to(&self, destination: &str, file: &str, options: ReplicationOptions) -> Replication {
        let target = TargetAddress::parse(self.path(file).to_str().unwrap()).unwrap();
        Replication::new(self.path("app.db"), destination, target, options)
    }

    fn replication(&self) -> Replication {
        self.to(NAME, "copy.db", ReplicationOptions::default())
    }

    fn replicator(&self) -> Replicator {
        self.replication().replicator().unwrap()
    }

    fn target(&self) -> Connection {
        open(self.path("copy.db"))
    }

    /// Compares the source's columns of `table` on both sides.
    #[track_caller]
    fn assert_equal(&self, table: &str) {
        let sql = "SELECT group_concat(printf('\"%w\"', name)) FROM pragma_table_xinfo(?1)";
        let columns: String = self.app.query_row(sql, [table], |row| row.get(0)).unwrap();
        let select = format!("SELECT {columns} FROM \"{}\"", table.replace('"', "\"\""));
        assert_eq!(rows(&self.target(), &select), rows(&self.app, &select), "table {table}");
    }

    /// Runs each statement, and expects an equal `t` after it without a new copy.
    #[track_caller]
    fn follow(&self, replicator: &mut Replicator, statements: &[&str]) {
        for sql in statements {
            let before = self.generations();
            self.run(sql);
            replicator.catch_up().unwrap_or_else(|error| panic!("{sql}: {error}"));
            assert_eq!(self.generations(), before, "{sql}");
            let select = "SELECT * FROM t";
            assert_eq!(rows(&self.target(), select), rows(&self.app, select), "{sql}");
        }
    }

    /// Changes when a table is copied again.
    fn generations(&self) -> Vec<String> {
        let sql = "SELECT t.key, t.value ->> 'generation' FROM litepost_meta m, json_each(m.value, '$.tables') t \
                   WHERE m.name = 'replica_capture'";
        rows(&self.app, sql)
    }

    /// Prunes the log as if every destination had settled all of it.
    fn prune(&self) {
        let mut store = LaneStore::open(self.path("app.db")).unwrap();
        store.register("app.other", 1, StartPosition::Earliest).unwrap();
        self.run("UPDATE litepost_cursor SET acked = (SELECT max(seq) FROM litepost_outbox)");
        let keep = RetentionPolicy::default();
        while store.prune(keep, Millis(0), 500).unwrap() > 0 {}
        assert_eq!(number(&self.app, "SELECT count(*) FROM litepost_outbox"), 1);
    }
}

fn open(path: PathBuf) -> Connection {
    let connection = Connection::open(path).unwrap();
    connection.execute_batch("PRAGMA busy_timeout = 60000; PRAGMA synchronous = OFF").unwrap();
    connection
}

/// The rows of a query, sorted, in a form that tells all values and types apart.
fn rows(connection: &Connection, sql: &str) -> Vec<String> {
    let mut statement = connection.prepare(sql).unwrap();
    let columns = statement.column_count();
    let show = |value: ValueRef<'_>| match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => format!("{number:?}"),
        ValueRef::Text(bytes) => format!("'{}'", bytes.escape_ascii()),
        ValueRef::Blob(bytes) => format!("{bytes:?}"),
    };
    let found =
        statement.query_map([], |row| Ok((0..columns).map(|at| show(row.get_ref_unwrap(at))).collect::<Vec<_>>()));
    let mut found: Vec<String> = found.unwrap().map(|row| row.unwrap().join(" ")).collect();
    found.sort();
    found
}

fn number(connection: &Connection, sql: &str) -> i64 {
    connection.query_row(sql, [], |row| row.get(0)).unwrap()
}

/// A statement that inserts `count` rows, in which `i` counts from 1.
fn fill(table: &str, count: u32, values: &str) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         INSERT INTO {table} SELECT {values} FROM n;"
    )
}

#[track_caller]
fn failure<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    result.unwrap_err().to_string()
}

fn only(tables: &[&str]) -> ReplicationOptions {
    ReplicationOptions {
        tables: Some(tables.iter().map(|name| (*name).to_owned()).collect()),
        ..ReplicationOptions::default()
    }
}
