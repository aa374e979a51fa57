//! Where an outbox is, and the store for it.
//!
//! Released structs name an outbox by a `PathBuf`: the path of a SQLite file, or a PostgreSQL URL without its password and
//! options. [`OutboxLocation::of`] converts such a name. Invariant: the rest of a URL is kept only in a type that cannot be printed.

#[cfg(feature = "postgres")]
mod server;
pub mod stamps;

use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};
#[cfg(feature = "postgres")]
use std::sync::Arc;

use litepost::SqliteStore;
use litepost_engine::warning::ConnectionWarning;
#[cfg(feature = "postgres")]
use litepost_sql::postgres::{PoolKey, PostgresAddress};
use litepost_store::Store;

#[cfg(feature = "postgres")]
pub use self::server::{PostgresOutbox, set_byte_limit};

/// Where an outbox is. It is not a path, so only [`Self::file`] can lead to a file operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutboxLocation {
    /// A SQLite database.
    File(PathBuf),
    /// A schema on a PostgreSQL server.
    #[cfg(feature = "postgres")]
    Postgres(PostgresOutbox),
}

impl OutboxLocation {
    /// The outbox that a released struct names.
    #[must_use]
    pub fn of(name: &Path) -> Self {
        #[cfg(feature = "postgres")]
        if litepost::location::is_postgres(name) {
            return Self::Postgres(PostgresOutbox::named(&name.to_string_lossy()));
        }
        Self::File(name.to_owned())
    }

    /// The name for released structs. It contains no secret.
    #[must_use]
    pub fn name(&self) -> &Path {
        match self {
            Self::File(path) => path,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => Path::new(outbox.name()),
        }
    }

    /// The path of an outbox in SQLite.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::File(path) => Some(path),
            #[cfg(feature = "postgres")]
            Self::Postgres(_) => None,
        }
    }

    /// False for a file that has not been created yet.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.file().is_none_or(Path::exists)
    }

    /// Why a relay of this process cannot deliver from the outbox, if the stored state cannot show that.
    #[doc(hidden)]
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        match self {
            Self::File(_) => None,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.state().last_error.clone(),
        }
    }

    /// Whether a relay of this process has disconnected because of `sleep`. Periodic checks must not connect either.
    #[doc(hidden)]
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        match self {
            Self::File(_) => false,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.state().is_asleep,
        }
    }

    /// The URL with which this process connects to an outbox in PostgreSQL.
    #[doc(hidden)]
    #[must_use]
    pub fn url(&self) -> Option<PostgresUrl> {
        match self {
            Self::File(_) => None,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.state().url.clone(),
        }
    }

    /// Connects to nothing yet.
    #[must_use]
    pub fn store(&self) -> Box<dyn Store> {
        match self {
            Self::File(path) => Box::new(SqliteStore::new(path)),
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => Box::new(outbox.store()),
        }
    }
}

impl fmt::Display for OutboxLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().display().fmt(f)
    }
}

impl AsRef<OsStr> for OutboxLocation {
    fn as_ref(&self) -> &OsStr {
        self.name().as_os_str()
    }
}

/// The parsed URL of an outbox.
#[derive(Clone, Debug)]
pub struct PostgresUrl {
    name: String,
    #[cfg(feature = "postgres")]
    address: Arc<PostgresAddress>,
    #[cfg(feature = "postgres")]
    pool_key: PoolKey,
    /// The app's `sleep`.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code, reason = "no URL is accepted"))]
    pub(crate) sleep_ms: Option<i64>,
}

impl PostgresUrl {
    /// `None` unless `text` has a scheme of PostgreSQL. Relative file names in it start at `directory`. An error repeats no
    /// value of the URL.
    #[must_use]
    pub fn parse(text: &str, directory: &Path) -> Option<Result<Self, String>> {
        let (scheme, rest) = text.trim().split_once("://")?;
        // SQLAlchemy adds its driver, as in `postgresql+psycopg`.
        let scheme = scheme.split('+').next()?.to_ascii_lowercase();
        let is_postgres = ["postgres", "postgresql"].contains(&&*scheme);
        is_postgres.then(|| Self::from_normalized_url(&format!("postgres://{rest}"), directory))
    }

    #[cfg(feature = "postgres")]
    fn from_normalized_url(url: &str, directory: &Path) -> Result<Self, String> {
        let password = std::env::var_os("PGPASSWORD").filter(|password| !password.is_empty());
        let password = password.as_deref().map(OsStr::as_encoded_bytes);

        let invalid_url = |reason| format!("invalid PostgreSQL URL: {reason}");
        let (address, name) = PostgresAddress::of_outbox(url, directory, password).map_err(invalid_url)?;
        let pool_key = address.sharing(url, directory).map_err(invalid_url)?;
        Ok(Self { name, address: Arc::new(address), pool_key, sleep_ms: None })
    }

    #[cfg(not(feature = "postgres"))]
    fn from_normalized_url(_: &str, _: &Path) -> Result<Self, String> {
        let hint = litepost_connect::rebuild_hint("postgres");
        Err(format!("a postgres: URL needs the Cargo feature \"postgres\", which this build does not have; {hint}"))
    }

    /// The options that do not do what they say.
    #[cfg_attr(not(feature = "postgres"), allow(clippy::unused_self, reason = "no URL is accepted"))]
    pub(crate) fn warnings(&self) -> Vec<ConnectionWarning> {
        #[cfg(feature = "postgres")]
        return self.address.warnings(server::CONNECT_TIMEOUT, "remove it; an outbox's limit is fixed");
        #[cfg(not(feature = "postgres"))]
        Vec::new()
    }

    /// The name of the outbox.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Makes new connections to the outbox of this name use this URL.
    #[must_use = "the outbox is opened through its location"]
    pub fn register(&self) -> OutboxLocation {
        #[cfg(feature = "postgres")]
        PostgresOutbox::named(&self.name).set_url(self);
        OutboxLocation::of(Path::new(&self.name))
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_no_file_and_shows_no_password() {
        let url = PostgresUrl::parse("postgresql://app:hunter2@127.0.0.1:1/shop", Path::new("")).unwrap().unwrap();
        let location = url.register();
        assert_eq!((location.file(), location.exists()), (None, true));
        assert_eq!(OutboxLocation::of(location.name()), location);
        assert!(!format!("{location} {location:?}").contains("hunter2"));
        assert_eq!(OutboxLocation::of(Path::new("postgres.db")).file(), Some(Path::new("postgres.db")));
    }
}
