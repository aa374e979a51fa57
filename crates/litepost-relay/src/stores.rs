//! Where an outbox is, and the store for it.
//!
//! Invariant: a URL's password and options are kept only in a type that cannot be printed.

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
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OutboxLocation {
    /// A SQLite database.
    File(PathBuf),
    /// A schema on a PostgreSQL server.
    #[cfg(feature = "postgres")]
    Postgres(PostgresOutbox),
}

impl OutboxLocation {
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
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        match self {
            Self::File(_) => None,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.state().lock().last_error.clone(),
        }
    }

    /// Whether a relay of this process has disconnected because of `sleep`. Periodic checks must not connect either.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        match self {
            Self::File(_) => false,
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.state().lock().is_asleep,
        }
    }

    /// Makes this location, and its clones, use the connection settings and share the state of `other`, if that is the same outbox.
    #[cfg_attr(not(feature = "postgres"), allow(unused_variables, clippy::unused_self, reason = "a file has neither"))]
    pub fn share_with(&self, other: &Self) {
        #[cfg(feature = "postgres")]
        if let (Self::Postgres(this), Self::Postgres(other)) = (self, other)
            && this == other
        {
            this.share_with(other);
        }
    }

    /// Takes the place of `running`, the same outbox in an earlier configuration. From now on both connect with this one's URL.
    pub(crate) fn succeed(&self, running: &Self) {
        #[cfg(feature = "postgres")]
        if let (Self::Postgres(this), Self::Postgres(running)) = (self, running) {
            running.set_url(this.url());
        }
        self.share_with(running);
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
        self.as_ref().display().fmt(f)
    }
}

/// The name in messages: a path, or a URL without its password and options.
impl AsRef<OsStr> for OutboxLocation {
    fn as_ref(&self) -> &OsStr {
        match self {
            Self::File(path) => path.as_os_str(),
            #[cfg(feature = "postgres")]
            Self::Postgres(outbox) => outbox.name().as_ref(),
        }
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
        let scheme = scheme.to_ascii_lowercase();
        let is_postgres = matches!(scheme.split('+').next(), Some("postgres" | "postgresql"));
        is_postgres.then(|| Self::from_normalized_url(&format!("{scheme}://{rest}"), directory))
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

    /// The outbox at this URL.
    #[must_use]
    #[cfg_attr(not(feature = "postgres"), allow(clippy::unused_self, reason = "no URL is accepted"))]
    pub fn location(&self) -> OutboxLocation {
        #[cfg(feature = "postgres")]
        return OutboxLocation::Postgres(PostgresOutbox::new(self.clone()));
        #[cfg(not(feature = "postgres"))]
        unreachable!("this build parses no PostgreSQL URL")
    }
}

#[cfg(test)]
#[cfg(feature = "postgres")]
mod tests {
    use super::*;

    fn location(password: &str) -> OutboxLocation {
        let url = format!("postgresql://app:{password}@127.0.0.1:1/shop");
        PostgresUrl::parse(&url, Path::new("")).unwrap().unwrap().location()
    }

    fn login(location: &OutboxLocation) -> u64 {
        let OutboxLocation::Postgres(outbox) = location else { panic!("{location} is a file") };
        outbox.url().pool_key.login
    }

    #[test]
    fn a_url_is_no_file_and_shows_no_password() {
        let location = location("hunter2");
        assert_eq!((location.file(), location.exists()), (None, true));
        assert!(!format!("{location} {location:?}").contains("hunter2"));
    }

    #[test]
    fn a_new_password_reaches_every_earlier_clone_but_only_through_a_reload() {
        let [first, second, third] = ["one", "two", "three"].map(location);
        let kept_clones = [first.clone(), second.clone()];
        let newest_login = login(&third);
        assert_ne!(login(&first), newest_login);

        second.succeed(&first);
        third.succeed(&second);

        assert_eq!(kept_clones.each_ref().map(login), [newest_login; 2]);
        assert_eq!(login(&third), newest_login);
    }
}
