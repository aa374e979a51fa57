//! `postgres`: executes statement events in PostgreSQL, each exactly once.
//!
//! Values are bound with the types that the server infers; what does not fit them without loss is rejected. Statements
//! of a batch are pipelined. Nothing outlives a transaction, so a pooler in transaction mode needs no setting.

mod address;
mod block;
mod connect;
mod conninfo;
mod describe;
mod direct;
mod errors;
mod exact;
mod inspect;
mod outbox;
pub(crate) mod remote;
mod session;
mod tls;
mod transaction;
mod types;

use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Unavailable, UnavailableKind};
use serde::Deserialize;

pub use self::address::PostgresAddress;
use self::session::PostgresSession;
use super::hidden::SecretUrl;
use super::settings;
use super::sql::{self, Options};
use crate::inspect::Finding;
use crate::sink::{LedgerOf, LedgerRow, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

/// Batches in one delivery: enough to keep the server at work while the next are read and its answer travels.
const BATCHES_AT_ONCE: usize = 4;

pub(super) const TYPE: SinkType = SinkType {
    name: "postgres",
    summary: "executes statement events in PostgreSQL",
    acknowledged: "the statement and its ledger row are committed with `synchronous_commit` on",
    duplicates: "none, because the ledger commits with the statements. With `dedupe = \"none\"`, a crash can repeat \
        recent statements",
    statements: true,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.db.D.connection]` of a postgres destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Database URL, `postgres://user:password@host:port/database?sslmode=require`, or libpq's `host=… user=…` form.
    /// The server's certificate is verified with `sslmode=verify-ca` or `verify-full`, or when a root certificate is
    /// set.
    url: SecretUrl,
    /// PEM file of CA certificates to trust instead of the system's. Overrides `sslrootcert`. The host name is verified
    /// unless `sslmode=verify-ca`.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Connection timeout in milliseconds.
    #[serde(default = "ten_seconds")]
    connect_timeout_ms: u64,
    /// Timeout for one batch, including its commit, in milliseconds.
    #[serde(default = "thirty_seconds")]
    batch_timeout_ms: u64,
    /// Run consecutive small statements in one `DO` block. If false, each is sent separately with bound parameters.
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
    address: PostgresAddress,
    warned: Once,
    connect_timeout: Duration,
    batch_timeout: Duration,
    combines: bool,
    options: Options,
    timeouts: sql::Timeouts,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    Ok(Arc::new(factory(settings)?))
}

fn factory(settings: &SinkSettings) -> Result<Factory, SinkConfigError> {
    let connection: Connection = settings::connection(settings)?;
    let options = Options::read_with_outbox_seq(settings)?;
    let name = format!("litepost {}", settings.destination);
    let mut address = PostgresAddress::parse(connection.url.expose(), &settings.base_dir, &name)
        .map_err(|message| SinkConfigError::new("connection.url", message))?;
    address.tls.configured_root = settings::file(settings, connection.tls_root_cert.as_deref(), "tls_root_cert")?;
    let connect_timeout = sql::deadline("connection.connect_timeout_ms", connection.connect_timeout_ms)?;
    let batch_timeout = sql::deadline("connection.batch_timeout_ms", connection.batch_timeout_ms)?;
    Ok(Factory {
        address,
        warned: Once::new(),
        connect_timeout,
        batch_timeout,
        combines: connection.combine_statements,
        options,
        timeouts: sql::Timeouts::default(),
    })
}

const UNTRUSTED: &str = "the connection is encrypted, but the server's certificate is not trusted";
const TRUST: &str = "set sslmode=verify-full, with sslrootcert if the authority is private";

impl Factory {
    /// With whether the server's certificate was accepted without being trusted.
    async fn session(&self, read_only: bool) -> Result<(PostgresSession, bool), Unavailable> {
        let connected = self.address.open(self.connect_timeout).await?;
        // A pooler accepts the login before it has a server connection, so this may wait.
        let direct = tokio::time::timeout(self.connect_timeout, direct::is_direct(&connected.client)).await;
        let direct = direct.map_err(|_| late())?.map_err(|error| errors::refused(&error))?;
        let begin = transaction::begin(&connected.settings, self.batch_timeout, read_only);
        Ok((PostgresSession::new(connected.client, begin, direct, self.combines), connected.untrusted))
    }
}

fn late() -> Unavailable {
    Unavailable::new(UnavailableKind::Timeout, "the server accepted the login but did not answer in time")
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let (session, untrusted) = self.session(false).await?;
            if untrusted {
                self.warned.call_once(|| tracing::warn!(destination = %context.destination, "{UNTRUSTED}; {TRUST}"));
            }
            sql::open(session, context, &self.options, self.batch_timeout, &self.timeouts).await
        })
    }

    fn ledger<'a>(&'a self, who: &'a LedgerOf) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        Box::pin(async move {
            if !self.options.keeps_ledger() {
                return Ok(None);
            }
            sql::look(self.session(true).await?.0, who, self.batch_timeout).await.map(Some)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        Box::pin(async move {
            let (mut session, untrusted) = self.session(true).await?;
            let destination = context.destination.to_string();
            let obstacles = inspect::obstacles(&mut session, &destination, &self.options);
            let obstacles = tokio::time::timeout(self.batch_timeout, obstacles).await.map_err(|_| late())??;
            let mut found = sql::inspect(session, context, &self.options, self.batch_timeout).await?;
            found.extend(obstacles);
            found.extend(untrusted.then(|| Finding::weaker(UNTRUSTED, TRUST)));
            Ok(found)
        })
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerOf, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move { sql::rename(self.session(false).await?.0, from, to, self.batch_timeout).await })
    }

    fn needs_watermark(&self) -> bool {
        self.options.keeps_ledger()
    }

    fn remembers(&self) -> bool {
        self.options.keeps_ledger()
    }

    fn batches_at_once(&self) -> usize {
        // The ledger is what keeps one behind a failed one from committing.
        if self.options.keeps_ledger() { BATCHES_AT_ONCE } else { 1 }
    }
}
