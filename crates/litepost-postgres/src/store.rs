//! The entry point of the PostgreSQL store.

use std::fmt;
use std::sync::Arc;

use litepost_store::StoredState;
use litepost_store::admin::AdminConnection;
use litepost_store::{LaneWrite, LogRead, Store, StoreError, StoreReader};

use crate::db::{ConnectFn, ConnectionPurpose, DatabaseAccess, Db};
use crate::idle::IdleCache;

/// An outbox in a PostgreSQL database. Its tables are found through the connection's `search_path`.
#[derive(Clone)]
pub struct PostgresStore {
    id: String,
    access: Arc<DatabaseAccess>,
    pub(crate) idle: Arc<IdleCache>,
}

impl PostgresStore {
    /// Connects to nothing yet. `id` names the outbox in messages, and must contain no secret.
    pub fn new(id: impl Into<String>, connect: ConnectFn) -> Self {
        Self { id: id.into(), access: Arc::new(DatabaseAccess::with_own_pool(connect)), idle: Arc::default() }
    }

    /// As [`PostgresStore::new`], within the connection limit of all stores on `server`. Stores with the same `login` use each
    /// other's connections, so those must differ in nothing but a `search_path` that each of the stores is given.
    #[doc(hidden)]
    pub fn pooled(id: &str, connect: ConnectFn, server: &str, login: u64, search_path: Option<&str>) -> Self {
        let access = Arc::new(DatabaseAccess::pooled(connect, server, login, search_path));
        Self { id: id.to_owned(), access, idle: Arc::default() }
    }

    pub(crate) fn open_db(&self) -> Result<Db, StoreError> {
        Db::open(&self.access, &self.id, ConnectionPurpose::Command)
    }

    /// A handle for one of a relay's threads. Fails unless the schema is complete and supported.
    pub(crate) fn open_delivery_db(&self, purpose: ConnectionPurpose) -> Result<Db, StoreError> {
        let db = Db::open(&self.access, &self.id, purpose)?;
        crate::schema::require_supported(&db).map(|()| db)
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PostgresStore").field(&self.id).finish()
    }
}

impl Store for PostgresStore {
    fn id(&self) -> String {
        self.id.clone()
    }

    fn reader(&self) -> Result<Box<dyn StoreReader>, StoreError> {
        crate::snapshot::open(self)
    }

    fn admin(&self) -> Result<Box<dyn AdminConnection>, StoreError> {
        crate::admin::open(self)
    }

    fn log(&self) -> Result<Box<dyn LogRead>, StoreError> {
        crate::log::open(self)
    }

    fn lanes(&self) -> Result<Box<dyn LaneWrite>, StoreError> {
        crate::lanes::open(self)
    }

    fn stored_state(&self) -> Result<Box<dyn StoredState>, StoreError> {
        let db = self.open_db()?;
        crate::visibility::require_all_rows_visible(&db)?;
        Ok(Box::new(db))
    }
}
