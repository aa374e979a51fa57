//! The destination's database, in SQLite or in PostgreSQL. Its triggers reject the changes that the table `rejected` lists.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use litepost_testkit::servers::Postgres;
use rusqlite::Connection;

use super::{Change, TABLES};

const POSTGRES_TRIGGER: &str = "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
    IF (TG_TABLE_NAME::text, coalesce(NEW.id, OLD.id), TG_OP) IN (TABLE rejected) THEN RAISE check_violation; END IF; \
    RETURN NULL; END $$";

pub(super) enum Target<'a> {
    Sqlite(Connection),
    /// With the name of a role, which has a schema of that name.
    Postgres(&'a Postgres, String),
}

impl<'a> Target<'a> {
    pub(super) fn create(folder: &Path, server: Option<&'a Postgres>) -> Self {
        static ROLES: AtomicU32 = AtomicU32::new(0);
        let mut schema = vec!["CREATE TABLE rejected (name text, id bigint, change text)".to_owned()];
        schema.extend(TABLES.map(|table| format!("CREATE TABLE {table} (id bigint PRIMARY KEY, value bigint)")));

        let target = if let Some(server) = server {
            let role = format!("copy{}", ROLES.fetch_add(1, Ordering::Relaxed));
            server.psql(&format!("CREATE ROLE {role} LOGIN; CREATE SCHEMA AUTHORIZATION {role}"));
            schema.push(POSTGRES_TRIGGER.into());
            schema.extend(TABLES.map(|table| {
                format!("CREATE TRIGGER reject AFTER INSERT OR UPDATE OR DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION reject()")
            }));
            Self::Postgres(server, role)
        } else {
            let connection = Connection::open(folder.join("copy.db")).unwrap();
            connection.busy_timeout(Duration::from_secs(60)).unwrap();
            connection.execute_batch("PRAGMA journal_mode = WAL").unwrap();
            for (change, row) in [("INSERT", "NEW"), ("UPDATE", "OLD"), ("DELETE", "OLD")] {
                schema.extend(TABLES.map(|table| {
                    format!(
                        "CREATE TRIGGER reject_{table}_{change} BEFORE {change} ON {table} \
                         WHEN ('{table}', {row}.id, '{change}') IN rejected BEGIN SELECT RAISE(ABORT, 'rejected'); END"
                    )
                }));
            }
            Self::Sqlite(connection)
        };

        target.execute(&schema.join("; "));
        target
    }

    /// The destination's type and connection in the configuration.
    pub(super) fn settings(&self) -> String {
        match self {
            Self::Sqlite(_) => "type = 'sqlite'\nconnection.path = 'copy.db'\n".into(),
            Self::Postgres(server, role) => {
                format!(
                    "type = 'postgres'\nconnection.url = 'postgres://{role}@127.0.0.1:{}/postgres'\n",
                    server.port()
                )
            }
        }
    }

    fn execute(&self, sql: &str) {
        match self {
            Self::Sqlite(connection) => connection.execute_batch(sql).unwrap(),
            Self::Postgres(server, role) => drop(server.psql(&format!("SET ROLE {role}; {sql}"))),
        }
    }

    pub(super) fn reject(&self, table: &str, id: i64, change: Change) {
        self.execute(&format!("INSERT INTO rejected VALUES ('{table}', {id}, upper('{change:?}'))"));
    }

    pub(super) fn accept_everything(&self) {
        self.execute("DELETE FROM rejected");
    }

    pub(super) fn rows(&self, table: &str) -> BTreeMap<i64, i64> {
        match self {
            Self::Sqlite(connection) => {
                let mut query = connection.prepare(&format!("SELECT id, value FROM {table}")).unwrap();
                query.query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect()
            }
            Self::Postgres(server, role) => {
                let text = server.psql(&format!("SELECT id, value FROM {role}.{table}"));
                let fields = text.lines().filter_map(|line| line.split_once('|'));
                fields.map(|(id, value)| (id.parse().unwrap(), value.parse().unwrap())).collect()
            }
        }
    }
}
