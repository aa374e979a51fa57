//! An outbox in PostgreSQL, and how to connect to it.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::limits::ByteLimit;
use litepost_postgres::{ConnectFn, EnqueueLimit, PostgresStore};
use litepost_store::StoreError;
use parking_lot::Mutex;
use tokio_postgres::Client;

use super::PostgresUrl;

/// Shared by the servers that a URL lists.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An outbox in PostgreSQL. Values of one name are equal.
#[derive(Clone, Debug)]
pub struct PostgresOutbox {
    name: Arc<str>,
    /// Clones share the outer cell, so that [`Self::share_with`] redirects all of them.
    state: Arc<Mutex<Arc<Mutex<ServerOutboxState>>>>,
}

/// What this process knows of an outbox.
#[derive(Debug)]
pub(crate) struct ServerOutboxState {
    url: PostgresUrl,
    /// See [`super::OutboxLocation::trouble`].
    pub(crate) last_error: Option<String>,
    /// See [`super::OutboxLocation::is_asleep`].
    pub(crate) is_asleep: bool,
}

impl PostgresOutbox {
    pub(super) fn new(url: PostgresUrl) -> Self {
        let name = url.name().into();
        let state = Arc::new(Mutex::new(ServerOutboxState { url, last_error: None, is_asleep: false }));
        Self { name, state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn state(&self) -> Arc<Mutex<ServerOutboxState>> {
        Arc::clone(&self.state.lock())
    }

    pub(super) fn share_with(&self, other: &Self) {
        let state = other.state();
        *self.state.lock() = state;
    }

    pub(super) fn url(&self) -> PostgresUrl {
        self.state().lock().url.clone()
    }

    /// New connections use `url`.
    pub(super) fn set_url(&self, url: PostgresUrl) {
        self.state().lock().url = url;
    }

    /// The app's `sleep`.
    pub(crate) fn sleep_ms(&self) -> Option<i64> {
        self.state().lock().url.sleep_ms
    }

    /// The URL without its password and options.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Opens a connection to the outbox's database, whose task runs on the current runtime. The error contains no secret.
    pub fn connect(&self) -> impl Future<Output = Result<Client, String>> + use<> {
        let address = self.url().address;
        async move { address.connect(CONNECT_TIMEOUT).await.map_err(|outage| outage.message) }
    }

    /// Whether the URL selects one schema.
    #[must_use]
    pub fn names_schema(&self) -> bool {
        self.url().address.names_schema()
    }

    /// The outbox's store, which connects on demand through a shared pool.
    #[must_use]
    pub fn store(&self) -> PostgresStore {
        let outbox = self.clone();
        let connect: ConnectFn = Arc::new(move || outbox.connect().boxed());

        let pool_key = self.url().pool_key;
        PostgresStore::pooled(self.name(), connect, &pool_key.server, pool_key.login, pool_key.search_path.as_deref())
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

impl Hash for PostgresOutbox {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.name.hash(hasher);
    }
}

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
