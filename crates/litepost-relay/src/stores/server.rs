//! An outbox in PostgreSQL, and how to connect to it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::limits::ByteLimit;
use litepost_engine::inspect::InspectionFinding;
use litepost_engine::warning::ConnectionWarning;
use litepost_postgres::{ConnectFn, EnqueueLimit, PostgresStore};
use litepost_store::StoreError;
use parking_lot::{Mutex, MutexGuard};
use tokio_postgres::Client;

use super::PostgresUrl;

/// Shared by the servers that a URL lists.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A released struct has room only for the name, so its conversion finds the address here.
static OUTBOXES_BY_NAME: Mutex<BTreeMap<Arc<str>, PostgresOutbox>> = Mutex::new(BTreeMap::new());

/// An outbox in PostgreSQL. Values of one name are equal and share their address, so that a reloaded password applies to
/// the next connection of each.
#[derive(Clone, Debug)]
pub struct PostgresOutbox {
    name: Arc<str>,
    state: Arc<Mutex<ServerOutboxState>>,
}

/// What this process knows of an outbox.
#[derive(Debug, Default)]
pub(crate) struct ServerOutboxState {
    pub(super) url: Option<PostgresUrl>,
    /// See [`super::OutboxLocation::trouble`].
    pub(crate) last_error: Option<String>,
    /// See [`super::OutboxLocation::is_asleep`].
    pub(crate) is_asleep: bool,
}

impl PostgresOutbox {
    /// The process-wide handle of the outbox with this name, which is created on first use.
    pub(super) fn named(name: &str) -> Self {
        let mut outboxes = OUTBOXES_BY_NAME.lock();
        let new_outbox = |name: &Arc<str>| Self { name: Arc::clone(name), state: Arc::default() };
        outboxes.entry(name.into()).or_insert_with_key(new_outbox).clone()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ServerOutboxState> {
        self.state.lock()
    }

    pub(super) fn set_url(&self, url: &PostgresUrl) {
        self.state().url = Some(url.clone());
    }

    /// The app's `sleep`.
    pub(crate) fn sleep_ms(&self) -> Option<i64> {
        self.state().url.as_ref()?.sleep_ms
    }

    /// The URL without its password and options.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Opens a connection to the outbox's database, whose task runs on the current runtime. The error contains no secret.
    pub fn connect(&self) -> impl Future<Output = Result<Client, String>> + use<> {
        let address = self.state().url.as_ref().map(|url| Arc::clone(&url.address));
        async move {
            let address = address.ok_or("no configuration has this URL as its `database`")?;
            address.connect(CONNECT_TIMEOUT).await.map_err(|outage| outage.message)
        }
    }

    /// Reports missing certificates, and a connection that is in clear text despite its certificates.
    pub async fn inspect_tls(&self) -> Vec<InspectionFinding> {
        let Some(url) = self.state().url.clone() else { return Vec::new() };
        let clear_text = url.address.find_clear_text(CONNECT_TIMEOUT).await;
        clear_text.into_iter().chain(url.warnings().iter().flat_map(ConnectionWarning::findings)).collect()
    }

    /// The outbox's store, which connects on demand. If its URL is known, it shares a connection pool.
    #[must_use]
    pub fn store(&self) -> PostgresStore {
        let outbox = self.clone();
        let connect: ConnectFn = Arc::new(move || outbox.connect().boxed());

        match self.state().url.as_ref().map(|url| &url.pool_key) {
            Some(pool_key) => PostgresStore::pooled(
                self.name(),
                connect,
                &pool_key.server,
                pool_key.login,
                pool_key.search_path.as_deref(),
            ),
            None => PostgresStore::new(self.name(), connect),
        }
    }
}

impl Ord for PostgresOutbox {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name.cmp(&other.name)
    }
}

impl PartialOrd for PostgresOutbox {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PostgresOutbox {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for PostgresOutbox {}

/// Stores a size limit of the configuration; `None` removes it.
pub fn set_byte_limit(store: &PostgresStore, limit: ByteLimit, bytes: Option<i64>) -> Result<(), StoreError> {
    let limit = match limit {
        ByteLimit::Payload => EnqueueLimit::Payload,
        ByteLimit::Headers => EnqueueLimit::Headers,
        ByteLimit::Pending => EnqueueLimit::PendingBytes,
        _ => return Err(StoreError::BadSetting { setting: "a size limit", rule: "one that PostgreSQL supports" }),
    };
    store.set_limit(limit, bytes)
}
