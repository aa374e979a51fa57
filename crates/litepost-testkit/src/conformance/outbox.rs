//! The outbox of a case: a SQLite file, or a PostgreSQL server of its own.
//!
//! It is a file unless `LITEPOST_TEST_OUTBOX` is `postgres`, or the case's harness went through [`from_postgres`].

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use litepost::connection::{AccessMode, ConnectionOptions};
use litepost::{NewEvent, schema};
use litepost_postgres::PostgresStore;
use rusqlite::Connection;
use rusqlite::types::Value;
use tokio::runtime::Runtime;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::servers::Postgres;

thread_local! {
    static USES_POSTGRES: Cell<bool> = const { Cell::new(false) };
}

/// Makes this test's case deliver from an outbox in PostgreSQL.
pub fn from_postgres<H>(harness: H) -> H {
    USES_POSTGRES.set(true);
    harness
}

#[derive(Debug)]
pub(super) enum Outbox {
    File(Connection),
    Server { client: Client, runtime: Arc<Runtime>, server: Box<Postgres> },
}

impl Outbox {
    pub(super) fn create(directory: &Path, runtime: &Arc<Runtime>) -> Self {
        if USES_POSTGRES.get() || std::env::var("LITEPOST_TEST_OUTBOX").is_ok_and(|store| store == "postgres") {
            let server = Box::new(Postgres::start_with(&["fsync=off"]));
            store(&server).migrate().expect("the schema");
            let client = runtime.block_on(connect(server.url())).expect("a connection");
            return Self::Server { client, runtime: Arc::clone(runtime), server };
        }
        let mut file = ConnectionOptions::new(AccessMode::ReadWrite)
            .create(true)
            .open(directory.join("shop.db"))
            .expect("an outbox");
        file.query_row("PRAGMA journal_mode = wal", [], |_| Ok(())).expect("WAL");
        schema::migrate(&mut file).expect("the schema");
        Self::File(file)
    }

    /// The value of `database` in the configuration.
    pub(super) fn location(&self) -> String {
        match self {
            Self::File(_) => "shop.db".to_owned(),
            Self::Server { server, .. } => server.url(),
        }
    }

    /// Writes the events in one transaction.
    pub(super) fn enqueue(&mut self, events: &[NewEvent]) {
        match self {
            Self::File(file) => {
                let tx = file.transaction().expect("a transaction");
                for event in events {
                    litepost::enqueue(&tx, event).expect("the event is accepted");
                }
                tx.commit().expect("a commit");
            }
            Self::Server { client, runtime, .. } => runtime.block_on(async {
                let tx = client.transaction().await.expect("a transaction");
                litepost_postgres::enqueue_many(&tx, events).await.expect("the events are accepted");
                tx.commit().await.expect("a commit");
            }),
        }
    }

    /// Runs one statement, and returns its first value as text.
    pub(super) fn query(&self, sql: &str) -> Option<String> {
        match self {
            Self::File(file) => match file.query_row(sql, [], |row| row.get(0)) {
                Ok(Value::Integer(number)) => Some(number.to_string()),
                Ok(Value::Text(text)) => Some(text),
                Ok(Value::Null) | Err(rusqlite::Error::QueryReturnedNoRows) => None,
                other => panic!("{sql}: {other:?}"),
            },
            Self::Server { client, runtime, .. } => {
                let messages = runtime.block_on(client.simple_query(sql)).unwrap_or_else(|e| panic!("{sql}: {e:?}"));
                messages.iter().find_map(|message| match message {
                    SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                    _ => None,
                })
            }
        }
    }

    /// The query for the number of events that were ever written.
    pub(super) fn count_sql(&self) -> &'static str {
        match self {
            Self::File(_) => "SELECT max(seq) FROM litepost_outbox",
            Self::Server { .. } => "SELECT seq + (SELECT count(*) FROM litepost_outbox) FROM litepost_head",
        }
    }

    pub(super) fn verify(&self) {
        let found = match self {
            Self::File(file) => litepost::verify(file),
            Self::Server { server, .. } => litepost_store::verify::verify(&store(server)),
        };
        let problems = found.expect("the outbox can be read").problems;
        assert!(problems.is_empty(), "{problems:?}");
    }
}

fn store(server: &Postgres) -> PostgresStore {
    let url = server.url();
    PostgresStore::new("shop", Arc::new(move || Box::pin(connect(url.clone()))))
}

async fn connect(url: String) -> Result<Client, String> {
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await.map_err(|error| error.to_string())?;
    tokio::spawn(connection);
    Ok(client)
}
