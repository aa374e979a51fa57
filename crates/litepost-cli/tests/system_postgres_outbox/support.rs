//! A project whose outbox is on a PostgreSQL server.
//!
//! Invariant: every answer, log and response that a test reads through it is checked for the password.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;
use serde_json::Value;

/// Part of every password in these tests.
pub(crate) const PASSWORD: &str = "hunter2";

/// A file destination `shop.file` for all topics, which [`Shop::delivered`] reads.
pub(crate) const FILE: &str = "[app.shop.sink.file]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";

/// The app `shop`. Its tables are in the schema `shop` of the role `shop`, which has a password and no special rights.
pub(crate) struct Shop {
    pub(crate) server: Postgres,
    pub(crate) project: Project,
    url: String,
}

impl Shop {
    /// A migrated outbox. `config` follows the `database` line of `[app.shop]`.
    pub(crate) fn start(config: &str) -> Self {
        let shop = Self::on(Postgres::start_with(&["fsync=off"]), config);
        shop.good(&["migrate"]);
        shop
    }

    /// An outbox that is not migrated yet.
    pub(crate) fn on(server: Postgres, config: &str) -> Self {
        let rules = server.psql("SHOW hba_file");
        let others = std::fs::read_to_string(&rules).unwrap();
        // SCRAM is slow in a debug build.
        std::fs::write(rules, format!("host all shop 127.0.0.1/32 password\n{others}")).unwrap();
        server.psql(&format!(
            "SELECT pg_reload_conf(); CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA AUTHORIZATION shop"
        ));

        let mut project = Project::new();
        project.forbid_in_output(PASSWORD);
        project.set_variable("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src"));

        let mut shop = Self { server, project, url: String::new() };
        shop.set_url(format!("postgres://shop:{PASSWORD}@127.0.0.1:{}/postgres", shop.server.port()));
        shop.configure_app(config);
        shop
    }

    /// The value of `DATABASE_URL` for commands.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Points all later commands to another server, or to a SQLite file.
    pub(crate) fn set_url(&mut self, url: impl Into<String>) {
        self.url = url.into();
        self.project.set_variable("DATABASE_URL", &self.url);
    }

    /// How messages name the outbox.
    pub(crate) fn name(&self) -> String {
        format!("postgres://shop@127.0.0.1:{}/postgres", self.server.port())
    }

    /// Replaces the configuration. `config` follows the `database` line of `[app.shop]`.
    pub(crate) fn configure_app(&self, config: &str) {
        self.configure(&format!("[app.shop]\ndatabase = '${{DATABASE_URL}}'\n{config}"));
    }

    /// Runs SQL in one transaction as the application.
    pub(crate) fn sql(&self, sql: &str) -> String {
        self.server.psql(&format!("SET ROLE shop; {sql}"))
    }

    /// Commits an event of the topic `orders` for each number, which is its payload. Its key is the number modulo 10.
    pub(crate) fn enqueue(&self, numbers: std::ops::RangeInclusive<i64>) {
        self.sql(&format!(
            "INSERT INTO litepost_outbox (topic, key, type, payload) \
             SELECT 'orders', (n % 10)::text, 'Created', n::text AS payload FROM generate_series({}, {}) n ORDER BY n",
            numbers.start(),
            numbers.end()
        ));
    }

    /// The complete lines of the [`FILE`] destination.
    pub(crate) fn delivered(&self) -> Vec<Value> {
        self.json_lines("events.jsonl")
    }

    /// The row of the destination `shop.NAME` in `litepost status`.
    #[track_caller]
    pub(crate) fn status(&self, name: &str) -> Value {
        let status = self.json(&["status"]);
        status["destinations"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap().clone()
    }
}

impl std::ops::Deref for Shop {
    type Target = Project;

    fn deref(&self) -> &Project {
        &self.project
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert!(!self.path("postgres:").exists(), "a command took the URL for a path");
        }
    }
}

/// The field `name` of each event.
pub(crate) fn each(events: &[Value], name: &str) -> Value {
    events.iter().map(|event| event[name].clone()).collect()
}

/// A SQL destination `shop.NAME` for `tables`, in the schema `public` of the outbox's server.
pub(crate) fn warehouse(shop: &Shop, name: &str, tables: &str) -> String {
    format!(
        "[app.shop.db.{name}]\ntype = 'postgres'\ntables = [{tables}]\nconnection = {{ url = '{}' }}\n",
        shop.server.url()
    )
}

/// Commits a statement event for each number, which inserts it into `table`. Its key is the number modulo 10.
pub(crate) fn enqueue_statements(shop: &Shop, table: &str, numbers: std::ops::RangeInclusive<i64>) {
    shop.sql(&format!(
        "INSERT INTO litepost_outbox (topic, key, type, payload) SELECT '{table}', (n % 10)::text, 'sql', \
         json_build_object('sql', 'INSERT INTO {table} (n) VALUES (?)', 'args', json_build_array(n))::text \
         FROM generate_series({}, {}) n ORDER BY n",
        numbers.start(),
        numbers.end()
    ));
}
