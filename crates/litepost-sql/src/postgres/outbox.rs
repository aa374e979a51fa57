//! A PostgreSQL address as the location of an outbox.
//!
//! Invariant: the name is built from parsed fields that are not secret, never cut out of the URL.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::sync::LazyLock;

use litepost_connect::uri::AMBIGUOUS;

use super::address::{HostEntry, PostgresAddress};
use super::conninfo;

/// Keyed, because the hash of a login covers its password.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Which outboxes can use each other's connections.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PoolKey {
    /// The hosts and ports.
    pub server: String,
    /// Equal within a process for addresses that differ only in the value of `search_path`.
    pub login: u64,
    /// That value.
    pub search_path: Option<String>,
}

impl PostgresAddress {
    /// Reads the URL of an outbox, and returns it with a name for messages. The name has everything that selects the tables: the
    /// user, the servers, the database and the search path. `password` is used if the URL has none.
    pub fn of_outbox(url: &str, directory: &Path, password: Option<&[u8]>) -> Result<(Self, String), String> {
        // Unless it is clear which `@` ends the login, part of a password could be read as a host, a database or the
        // name of an option.
        let has_query = |login: &str| login.split_once('?').is_some_and(|(_, query)| query.contains('='));
        if url.split_once('@').is_some_and(|(login, rest)| rest.contains('@') || has_query(login)) {
            return Err(AMBIGUOUS.to_owned());
        }

        let application_name = "litepost";
        let mut address = Self::parse(url, directory, application_name)?;
        if let Some(password) = password.filter(|_| address.config.get_password().is_none()) {
            address.config.password(password);
        }

        let user = address.config.get_user().filter(|user| !user.is_empty());
        let name = format!(
            "postgres://{}{}/{}",
            user.map_or_default(|user| format!("{user}@")),
            address.server_list(),
            address.config.get_dbname().or(user).unwrap_or_default()
        );

        let search_path = address.search_path();
        // An option after the wrong separator, as in `/shop&password=…`.
        if name.contains('=') || search_path.is_some_and(|path| path.contains('=')) {
            return Err(
                "has an option outside its query; write postgres://host/database?name=value&name=value".to_owned()
            );
        }

        let name = search_path.map_or_else(|| name.clone(), |path| format!("{name}?search_path={path}"));
        Ok((address, name))
    }

    /// The key under which outboxes share connections. `url` and `directory` are those that this address was read from.
    pub fn sharing(&self, url: &str, directory: &Path) -> Result<PoolKey, String> {
        // The search path does not count towards the login. It is set by `schema` or within `options`.
        let mut keywords = conninfo::parse(url)?;
        keywords.retain(|key, _| key != "schema" && key != "options");
        let options = self.options.as_deref().map(conninfo::without_search_path);
        let login_hash = HASHER.hash_one((keywords, options, directory, self.config.get_password()));

        Ok(PoolKey { server: self.server_list(), login: login_hash, search_path: self.search_path().cloned() })
    }

    /// The servers as a URL lists them: an IPv6 address in brackets, and a socket's directory percent-encoded.
    fn server_list(&self) -> String {
        let format_server = |server: &HostEntry| match &server.host {
            host if host.contains(':') => format!("[{host}]:{}", server.port),
            host => format!("{}:{}", host.replace('/', "%2F"), server.port),
        };
        self.servers.iter().map(format_server).collect::<Vec<_>>().join(",")
    }

    fn search_path(&self) -> Option<&String> {
        self.settings.iter().rfind(|(name, _)| name == "search_path").map(|(_, value)| value)
    }
}
