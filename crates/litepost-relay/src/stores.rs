//! From the name of an outbox to its store.
//!
//! A name is the path of a SQLite file, or a PostgreSQL URL without its password and options. Names are copied into messages,
//! JSON, metric labels and released structs. Invariant: the rest of a URL is kept only here, in a type that cannot be printed,
//! and is looked up for each new connection, so that a reloaded password applies without a restart.

#[cfg(feature = "postgres")]
mod server;

use std::path::{Path, PathBuf};
#[cfg(feature = "postgres")]
use std::sync::Arc;

use litepost::SqliteStore;
pub use litepost::location::is_postgres;
#[cfg(feature = "postgres")]
use litepost_sql::postgres::PostgresAddress;
use litepost_store::Store;

#[cfg(feature = "postgres")]
pub use self::server::{connect, postgres, set_byte_limit};

/// Connects to nothing yet.
#[must_use]
pub fn open(name: &Path) -> Box<dyn Store> {
    #[cfg(feature = "postgres")]
    if let Some(store) = postgres(name) {
        return Box::new(store);
    }
    Box::new(SqliteStore::new(name))
}

/// False for a file that has not been created yet.
#[must_use]
pub fn exists(name: &Path) -> bool {
    is_postgres(name) || name.exists()
}

/// The parsed URL of an outbox.
#[derive(Clone, Debug)]
pub struct PostgresUrl {
    name: String,
    #[cfg(feature = "postgres")]
    address: Arc<PostgresAddress>,
}

impl PostgresUrl {
    /// `None` unless `text` has a scheme of PostgreSQL. Relative file names in it start at `directory`. An error repeats no
    /// value of the URL.
    #[must_use]
    pub fn parse(text: &str, directory: &Path) -> Option<Result<Self, String>> {
        let (scheme, rest) = text.trim().split_once("://")?;
        // SQLAlchemy adds its driver, as in `postgresql+psycopg`.
        let scheme = scheme.split('+').next()?.to_ascii_lowercase();
        ["postgres", "postgresql"].contains(&&*scheme).then(|| Self::of(&format!("postgres://{rest}"), directory))
    }

    #[cfg(feature = "postgres")]
    fn of(url: &str, directory: &Path) -> Result<Self, String> {
        let password = std::env::var_os("PGPASSWORD").filter(|password| !password.is_empty());
        let password = password.as_deref().map(std::ffi::OsStr::as_encoded_bytes);
        match PostgresAddress::of_outbox(url, directory, password) {
            Ok((address, name)) => Ok(Self { name, address: Arc::new(address) }),
            Err(why) => Err(format!("invalid PostgreSQL URL: {why}")),
        }
    }

    #[cfg(not(feature = "postgres"))]
    fn of(_: &str, _: &Path) -> Result<Self, String> {
        let hint = litepost_connect::rebuild_hint("postgres");
        Err(format!("a postgres: URL needs the Cargo feature \"postgres\", which this build does not have; {hint}"))
    }

    /// The name of the outbox.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Makes new connections to the outbox of this name use this URL. Returns the name.
    #[must_use = "the outbox is opened by its name"]
    pub fn register(&self) -> PathBuf {
        #[cfg(feature = "postgres")]
        server::insert(&self.name, Arc::clone(&self.address));
        PathBuf::from(&self.name)
    }
}
