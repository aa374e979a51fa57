//! The addresses of the outboxes in PostgreSQL, by name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::limits::ByteLimit;
use litepost_postgres::{Limit, PostgresStore};
use litepost_sql::postgres::PostgresAddress;
use litepost_store::StoreError;
use tokio_postgres::Client;

/// Shared by the servers that a URL lists.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

static BY_NAME: Mutex<BTreeMap<PathBuf, Arc<PostgresAddress>>> = Mutex::new(BTreeMap::new());

pub(super) fn insert(name: &str, address: Arc<PostgresAddress>) {
    BY_NAME.lock().unwrap_or_else(PoisonError::into_inner).insert(name.into(), address);
}

/// Opens a connection to the outbox's database, whose task runs on the current runtime. The error contains no secret.
pub fn connect(name: &Path) -> impl Future<Output = Result<Client, String>> + use<> {
    let address = BY_NAME.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
    async move {
        let address = address.ok_or("no configuration has this URL as its `database`")?;
        address.connect(CONNECT_TIMEOUT).await.map_err(|why| why.message)
    }
}

/// The store of an outbox in PostgreSQL; `None` for a file. Connects to nothing yet.
#[must_use]
pub fn postgres(name: &Path) -> Option<PostgresStore> {
    let key = super::is_postgres(name).then(|| name.to_owned())?;
    Some(PostgresStore::new(name.to_string_lossy(), Arc::new(move || connect(&key).boxed())))
}

/// Stores a size limit of the configuration; `None` removes it.
pub fn set_byte_limit(store: &PostgresStore, limit: ByteLimit, bytes: Option<i64>) -> Result<(), StoreError> {
    let limit = match limit {
        ByteLimit::Payload => Limit::Payload,
        ByteLimit::Headers => Limit::Headers,
        ByteLimit::Pending => Limit::PendingBytes,
        _ => return Err(StoreError::BadSetting { setting: "a size limit", rule: "one that PostgreSQL supports" }),
    };
    store.set_limit(limit, bytes)
}
