//! The application's side of an outbox, in SQLite or in PostgreSQL.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use litepost_relay::stores;
use litepost_store::clock;
use litepost_testkit::servers::Postgres;
use rusqlite::Connection;
use rusqlite::backup::Progress;
use tokio::runtime::Runtime;

use crate::plan::{KEYS, Kind, TOPICS};

/// How far ahead [`Kind::Soon`] is due, and [`Kind::Expiring`] expires.
pub(crate) const MOMENT_MS: i64 = 120;

pub(crate) fn id_of(number: usize) -> String {
    format!("e{number}")
}

pub(crate) fn number_of(id: &str) -> usize {
    id[1..].parse().unwrap()
}

pub(crate) fn key_of(key: usize) -> String {
    format!("k{key}")
}

enum Client {
    Sqlite(Connection),
    #[cfg(feature = "postgres")]
    Postgres(Runtime, tokio_postgres::Client),
}

pub(crate) struct Outbox {
    /// The value of `database` in the configuration.
    pub(crate) database: String,
    pub(crate) location: stores::OutboxLocation,
    client: Client,
}

#[cfg(feature = "postgres")]
fn on_server(location: &stores::OutboxLocation) -> &stores::PostgresOutbox {
    let stores::OutboxLocation::Postgres(outbox) = location else { panic!("not a server's outbox") };
    outbox
}

impl Outbox {
    pub(crate) fn sqlite(folder: &Path) -> Self {
        let name = folder.join("shop.db");
        let connection = Connection::open(&name).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        let schema = litepost::schema::ddl();
        connection.execute_batch(&format!("PRAGMA journal_mode = WAL; BEGIN; {schema}; COMMIT")).unwrap();
        Self {
            database: "shop.db".into(),
            location: stores::OutboxLocation::File(name),
            client: Client::Sqlite(connection),
        }
    }

    /// An outbox in a new schema of the server.
    #[cfg(feature = "postgres")]
    pub(crate) fn postgres(server: &Postgres, runtime: Runtime) -> Self {
        static SCHEMAS: AtomicU32 = AtomicU32::new(0);
        let role = format!("shop{}", SCHEMAS.fetch_add(1, Ordering::Relaxed));
        server.psql(&format!("CREATE ROLE {role} LOGIN; CREATE SCHEMA AUTHORIZATION {role}"));
        let database = format!("postgres://{role}@127.0.0.1:{}/postgres", server.port());
        let location = stores::PostgresUrl::parse(&database, Path::new(".")).unwrap().unwrap().location();
        let client = runtime.block_on(on_server(&location).connect()).unwrap();
        let outbox = Self { database, location, client: Client::Postgres(runtime, client) };
        outbox.execute(&litepost_postgres::schema::ddl());
        outbox
    }

    pub(crate) fn execute(&self, sql: &str) {
        match &self.client {
            Client::Sqlite(connection) => connection.execute_batch(sql).unwrap(),
            #[cfg(feature = "postgres")]
            Client::Postgres(runtime, client) => runtime.block_on(client.batch_execute(sql)).unwrap(),
        }
    }

    /// Writes a statement that records `number`.
    pub(crate) fn write(&self, number: usize, topic: usize, key: usize, kind: Kind) {
        let (id, topic, now) = (id_of(number), TOPICS[topic], clock::wall().0);
        let payload =
            serde_json::json!({ "sql": "INSERT INTO applied (n, key) VALUES (?, ?)", "args": [number, key_of(key)] });
        let key = if key == KEYS { "NULL".to_owned() } else { format!("'{}'", key_of(key)) };
        let (column, value) = match kind {
            Kind::Plain | Kind::RolledBack => ("source", "'model'".to_owned()),
            Kind::Soon => ("deliver_after", (now + MOMENT_MS).to_string()),
            Kind::Later => ("deliver_after", (now + 30 * 86_400_000).to_string()),
            Kind::Expiring => ("expires_at", (now + MOMENT_MS).to_string()),
            Kind::Duplicate => ("dedup_key", "'once'".to_owned()),
            Kind::Versioned => ("version", (number + 1).to_string()),
        };
        let end = if kind == Kind::RolledBack { "ROLLBACK" } else { "COMMIT" };
        let begin = if matches!(self.client, Client::Sqlite(_)) { "BEGIN IMMEDIATE" } else { "BEGIN" };
        self.execute(&format!(
            "{begin}; INSERT INTO litepost_outbox (id, topic, key, type, payload, {column}) \
             VALUES ('{id}', '{topic}', {key}, 'sql', '{payload}', {value}); {end}"
        ));
    }

    /// Whether the event was cancelled.
    pub(crate) fn cancel(&self, number: usize) -> bool {
        let sql = format!("INSERT INTO litepost_relay_cancel (id) VALUES ('{}')", id_of(number));
        match &self.client {
            Client::Sqlite(connection) => connection.execute(&sql, []).unwrap() > 0,
            #[cfg(feature = "postgres")]
            Client::Postgres(runtime, client) => runtime.block_on(client.execute(&sql, &[])).unwrap() > 0,
        }
    }

    /// Copies the outbox as it is now.
    pub(crate) fn save_standby(&self) {
        match &self.client {
            Client::Sqlite(connection) => {
                connection
                    .backup(
                        rusqlite::MAIN_DB,
                        self.location.file().unwrap().with_extension("standby"),
                        None::<fn(Progress)>,
                    )
                    .unwrap();
            }
            #[cfg(feature = "postgres")]
            Client::Postgres(..) => {
                on_server(&self.location).store().sequence_all().unwrap();
                self.for_each_table("CREATE TEMP TABLE standby_%1$s AS TABLE %1$s");
            }
        }
    }

    /// Returns to that copy.
    pub(crate) fn promote_standby(&mut self) {
        match &mut self.client {
            Client::Sqlite(connection) => {
                connection
                    .restore(
                        rusqlite::MAIN_DB,
                        self.location.file().unwrap().with_extension("standby"),
                        None::<fn(Progress)>,
                    )
                    .unwrap();
            }
            #[cfg(feature = "postgres")]
            Client::Postgres(..) => self.for_each_table(
                "ALTER TABLE %1$s DISABLE TRIGGER USER; DELETE FROM %1$s; \
                 INSERT INTO %1$s OVERRIDING SYSTEM VALUE TABLE standby_%1$s; \
                 ALTER TABLE %1$s ENABLE TRIGGER USER; DROP TABLE standby_%1$s",
            ),
        }
    }

    #[cfg(feature = "postgres")]
    fn for_each_table(&self, sql: &str) {
        self.execute(&format!(
            "DO $$ DECLARE name text; BEGIN FOR name IN SELECT relname FROM pg_class WHERE relkind IN ('r', 'p') \
               AND NOT relispartition AND relnamespace = current_schema()::regnamespace \
             LOOP EXECUTE format('{sql}', name); END LOOP; END $$"
        ));
    }

    /// Makes the server look like another one at the same address. False for SQLite.
    pub(crate) fn change_server(&self) -> bool {
        let is_server = !matches!(self.client, Client::Sqlite(_));
        if is_server {
            self.execute(
                "UPDATE litepost_meta SET value = regexp_replace(value, '/[^/]*', '/former') WHERE name = 'file_mark'; \
                 UPDATE litepost_head SET hint_mark = NULL",
            );
        }
        is_server
    }

    /// Shortens the leases that are held, so that nobody waits long for a relay that was killed or frozen.
    pub(crate) fn shorten_leases(&self) {
        self.execute("UPDATE litepost_cursor SET lease_ms = 1 WHERE owner IS NOT NULL");
    }
}
