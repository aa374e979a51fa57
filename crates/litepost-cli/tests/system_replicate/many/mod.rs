//! Many files in the same PostgreSQL tables.

mod django;
mod model;
mod names;
mod operations;
mod schemas;
#[cfg(feature = "failpoints")]
mod turns;

use litepost_testkit::servers::Postgres;

use crate::site::{Running, execute, postgres};
use crate::support::Place;

const PATTERN: &str = "tenants/*.db";

/// A directory of tenant files, and their target.
struct Tenants {
    server: Postgres,
    url: String,
    place: Place,
}

impl Tenants {
    fn new(names: &[&str], schema: &str) -> Self {
        let (server, place) = (postgres(), Place::new());
        std::fs::create_dir(place.path("tenants")).unwrap();
        let tenants = Self { url: server.url(), server, place };
        for name in names {
            tenants.execute(name, &format!("PRAGMA journal_mode = WAL; {schema}"));
        }
        tenants
    }

    fn execute(&self, name: &str, sql: &str) {
        execute(&self.place, &format!("tenants/{name}.db"), sql);
    }

    fn delete(&self, name: &str) {
        for suffix in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(self.place.path(&format!("tenants/{name}.db{suffix}")));
        }
    }

    fn arguments<'a>(&'a self, flags: &[&'a str]) -> Vec<&'a str> {
        [&["replicate", PATTERN, &self.url, "--source-column", "tenant"], flags].concat()
    }

    fn start(&self) -> Running {
        Running::start(&self.place, &self.arguments(&[]))
    }

    #[track_caller]
    fn good(&self, flags: &[&str]) -> String {
        self.place.good(&self.arguments(flags))
    }

    /// Both streams of a command that must fail.
    #[track_caller]
    fn bad(&self, flags: &[&str]) -> String {
        let answer = self.place.litepost(&self.arguments(flags));
        assert_eq!(answer.code, 1, "{answer:#?}");
        answer.stdout + &answer.stderr
    }

    /// The rows of a query in the target, on one line.
    fn rows(&self, sql: &str) -> String {
        self.server.psql(sql).replace('\n', " ")
    }

    fn totals(&self) -> String {
        self.rows("SELECT tenant, sum(total) FROM orders GROUP BY 1 ORDER BY 1")
    }
}
