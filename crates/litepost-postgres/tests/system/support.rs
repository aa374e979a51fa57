//! A migrated outbox on a server of its own.

use std::sync::Arc;

use litepost_postgres::{ConnectFn, PostgresStore};
use litepost_testkit::servers::Postgres;
use tokio_postgres::{Client, NoTls};

/// The server stops when this is dropped.
pub(crate) struct Outbox {
    pub(crate) store: PostgresStore,
    pub(crate) server: Postgres,
}

impl Outbox {
    pub(crate) fn start() -> Self {
        Self::on(Postgres::start_with(&["fsync=off"]))
    }

    /// As 0.1.1 installs it.
    pub(crate) fn of_format_1() -> Self {
        let server = Postgres::start_with(&["fsync=off"]);
        crate::session::Session::open(&server.url()).run(&format_1());
        Self { store: PostgresStore::new("test", connect(&server.url())), server }
    }

    /// Behind PgBouncer in transaction mode.
    pub(crate) fn start_pooled() -> Self {
        Self::on(Postgres::start_pooled())
    }

    pub(crate) fn on(server: Postgres) -> Self {
        let store = PostgresStore::new("test", connect(&server.url()));
        store.migrate().unwrap();
        Self { store, server }
    }

    /// Runs SQL as the superuser, and returns psql's output.
    pub(crate) fn sql(&self, sql: &str) -> String {
        self.server.psql(sql)
    }

    /// As [`Outbox::sequence`], through the outbox's own function, which format 1 has too.
    pub(crate) fn sequence_in_any_format(&self) -> i64 {
        self.sql("SELECT litepost_move(1000000, 1000000000)");
        self.sql("SELECT seq FROM litepost_head").parse().unwrap()
    }

    /// Moves all committed events to the log, and returns the newest position.
    pub(crate) fn sequence(&self) -> i64 {
        self.store.sequence_all().unwrap().0
    }
}

pub(crate) fn format_1() -> String {
    litepost_postgres::schema::ddl().split("-- Migration 2:").next().unwrap().to_owned()
}

pub(crate) fn connect(url: &str) -> ConnectFn {
    let url = url.to_owned();
    Arc::new(move || {
        let url = url.clone();
        Box::pin(async move { try_client(&url).await.map_err(|error| error.to_string()) })
    })
}

pub(crate) async fn client(url: &str) -> Client {
    try_client(url).await.unwrap()
}

async fn try_client(url: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
