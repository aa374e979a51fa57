//! `mysql`: executes statement events in MySQL or MariaDB, each exactly once.
//!
//! Each transaction runs in strict mode and UTC. Equal plain INSERTs of a batch travel as one statement of several rows: rows
//! of one statement are treated one after the other, triggers included, so no table can tell the difference. Tables
//! that cannot be rolled back (MyISAM, Aria) are refused with a ledger, since they would apply a failed batch.

mod brackets;
mod compound;
mod errors;
mod floats;
mod ignore;
mod limit;
mod look;
mod prepared;
pub(crate) mod remote;
mod session;
mod tables;
mod types;
mod url;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Unavailable, UnavailableKind, Value};
use serde::Deserialize;

pub use self::url::MySqlUrl;
use super::hidden::SecretUrl;
use super::sql::{self, Options};
use super::{ledger, settings};
use crate::inspect::Finding;
use crate::sink::{LedgerOf, LedgerRow, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(super) const TYPE: SinkType = SinkType {
    name: "mysql",
    summary: "executes statement events in MySQL or MariaDB (InnoDB tables)",
    acknowledged: "the statement and its ledger row are committed",
    duplicates: "none, because the ledger commits with the statements. With `dedupe = \"none\"`, a crash can repeat \
        recent statements",
    statements: true,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.db.D.connection]` of a mysql destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Database URL: `mysql://user:password@host:port/database`, with options such as `?ssl-mode=REQUIRED`, `ssl-ca`
    /// and `charset`.
    url: SecretUrl,
    /// Require TLS and verify the server's certificate.
    #[serde(default)]
    tls: bool,
    /// PEM file of CA certificates to trust instead of the built-in ones. Implies `tls = true`.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Connection timeout in milliseconds.
    #[serde(default = "ten_seconds")]
    connect_timeout_ms: u64,
    /// Timeout for one batch, including its commit, in milliseconds.
    #[serde(default = "thirty_seconds")]
    batch_timeout_ms: u64,
    /// Merge identical INSERTs and, on MariaDB, send other statements as one compound statement. If false, each is sent
    /// separately with bound parameters.
    #[serde(default = "yes")]
    combine_statements: bool,
}

fn yes() -> bool {
    true
}

fn ten_seconds() -> u64 {
    10_000
}

fn thirty_seconds() -> u64 {
    30_000
}

struct Factory {
    url: MySqlUrl,
    connect_timeout: Duration,
    batch_timeout: Duration,
    combines: bool,
    options: Options,
    timeouts: sql::Timeouts,
    tables: Vec<String>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    Ok(Arc::new(factory(settings)?))
}

fn factory(settings: &SinkSettings) -> Result<Factory, SinkConfigError> {
    let connection: Connection = settings::connection(settings)?;
    let options = Options::read(settings)?;
    let wrong = |message: String| SinkConfigError::new("connection.url", message);
    let url = MySqlUrl::parse(connection.url.expose(), &settings.base_dir).map_err(wrong)?;
    if url.opts().db_name().is_none() {
        return Err(SinkConfigError::new(
            "connection.url",
            "has no database name; use mysql://user:password@host:port/database",
        ));
    }
    let mut url = url.with_opts(|opts| opts.tcp_nodelay(true).client_found_rows(true).stmt_cache_size(256_usize));
    if let Some(path) = &connection.tls_root_cert {
        url = url.verified(Some(settings::path(settings, path, "connection.tls_root_cert")?)).map_err(wrong)?;
    } else if connection.tls {
        url = url.verified(None).map_err(wrong)?;
    }
    Ok(Factory {
        url,
        connect_timeout: sql::deadline("connection.connect_timeout_ms", connection.connect_timeout_ms)?,
        batch_timeout: sql::deadline("connection.batch_timeout_ms", connection.batch_timeout_ms)?,
        combines: connection.combine_statements,
        options,
        timeouts: sql::Timeouts::default(),
        tables: settings.tables.keys().cloned().collect(),
    })
}

impl Factory {
    async fn session(&self) -> Result<session::MySqlSession, Unavailable> {
        let connecting = session::MySqlSession::connect(&self.url, self.batch_timeout, self.combines);
        tokio::time::timeout(self.connect_timeout, connecting).await.unwrap_or_else(|_| {
            let message = format!("no connection within {} ms", self.connect_timeout.as_millis());
            Err(Unavailable::new(UnavailableKind::Timeout, message))
        })
    }

    /// A table whose engine knows no rollback would keep the rows of a batch that failed.
    async fn refuse_unsafe_tables(&self, session: &mut session::MySqlSession) -> Result<(), Unavailable> {
        let names: Vec<Value> =
            self.tables.iter().map(String::as_str).chain(ledger::TABLES).map(|t| Value::Text(t.into())).collect();
        let found = session.without_rollback(&names).await.map_err(sql::unavailable)?;
        match found {
            None => Ok(()),
            Some((table, engine)) => Err(Unavailable::new(
                UnavailableKind::Denied,
                format!(
                    "the table {table} uses the engine {engine}, which cannot roll back a failed batch, so statements \
                     cannot be applied exactly once; run ALTER TABLE {table} ENGINE = InnoDB, or set dedupe = \
                     \"none\""
                ),
            )),
        }
    }
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let mut session = self.session().await?;
            if self.options.keeps_ledger() {
                let looking = tokio::time::timeout(self.batch_timeout, self.refuse_unsafe_tables(&mut session));
                looking.await.unwrap_or_else(|_| {
                    Err(Unavailable::new(UnavailableKind::Timeout, "information_schema did not answer in time"))
                })?;
            }
            sql::open(session, context, &self.options, self.batch_timeout, &self.timeouts).await
        })
    }

    fn ledger<'a>(&'a self, who: &'a LedgerOf) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        Box::pin(async move {
            if !self.options.keeps_ledger() {
                return Ok(None);
            }
            sql::look(self.session().await?, who, self.batch_timeout).await.map(Some)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        Box::pin(async move {
            let mut session = self.session().await?;
            let unsafe_table = self.refuse_unsafe_tables(&mut session).await;
            let writes = look::writes(session.conn().map_err(sql::unavailable)?, &self.options).await?;
            let mut found = sql::inspect(session, context, &self.options, self.batch_timeout).await?;
            found.extend(writes);
            match unsafe_table {
                Ok(()) => {}
                Err(why) if why.kind != UnavailableKind::Denied => return Err(why),
                Err(why) if self.options.keeps_ledger() => found.push(Finding::broken(why.message, "")),
                Err(why) => found.push(Finding::weaker(why.message, "")),
            }
            Ok(found)
        })
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerOf, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move { sql::rename(self.session().await?, from, to, self.batch_timeout).await })
    }

    fn needs_watermark(&self) -> bool {
        self.options.keeps_ledger()
    }

    fn remembers(&self) -> bool {
        self.options.keeps_ledger()
    }
}
