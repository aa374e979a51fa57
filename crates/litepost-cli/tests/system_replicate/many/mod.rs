//! Many files in the same PostgreSQL tables.

mod django;
mod model;
mod names;
mod operations;
mod schemas;
#[cfg(feature = "failpoints")]
mod turns;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::servers::Postgres;

use crate::site::postgres;

const PATTERN: &str = "tenants/*.db";

/// A directory of tenant files, and their target.
struct Tenants {
    server: Postgres,
    url: String,
    project: Project,
}

impl Tenants {
    fn new(names: &[&str], schema: &str) -> Self {
        let (server, project) = (postgres(), Project::new());
        std::fs::create_dir(project.path("tenants")).unwrap();
        let tenants = Self { url: server.url(), server, project };
        for name in names {
            tenants.execute(name, &format!("PRAGMA journal_mode = WAL; {schema}"));
        }
        tenants
    }

    fn execute(&self, name: &str, sql: &str) {
        self.project.execute(&format!("tenants/{name}.db"), sql);
    }

    fn delete(&self, name: &str) {
        for suffix in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(self.project.path(&format!("tenants/{name}.db{suffix}")));
        }
    }

    fn arguments<'a>(&'a self, flags: &[&'a str]) -> Vec<&'a str> {
        [&["replicate", PATTERN, &self.url, "--source-column", "tenant"], flags].concat()
    }

    fn start(&self) -> Relay {
        self.project.start(&self.arguments(&[]))
    }

    #[track_caller]
    fn good(&self, flags: &[&str]) -> String {
        self.project.good(&self.arguments(flags))
    }

    /// Both streams of a command that must fail.
    #[track_caller]
    fn bad(&self, flags: &[&str]) -> String {
        self.project.output(1, &self.arguments(flags))
    }

    /// The rows of a query in the target, on one line.
    fn rows(&self, sql: &str) -> String {
        self.server.psql(sql).replace('\n', " ")
    }

    fn totals(&self) -> String {
        self.rows("SELECT tenant, sum(total) FROM orders GROUP BY 1 ORDER BY 1")
    }
}
