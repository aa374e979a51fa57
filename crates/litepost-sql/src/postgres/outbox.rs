//! A PostgreSQL address as the location of an outbox.
//!
//! Invariant: the name is built from parsed fields that are not secret, never cut out of the URL.

use std::path::Path;

use litepost_connect::uri::AMBIGUOUS;

use super::address::PostgresAddress;

impl PostgresAddress {
    /// Reads the URL of an outbox, and returns it with a name for messages. The name has everything that selects the tables: the
    /// user, the servers, the database and the search path. `password` is used if the URL has none.
    pub fn of_outbox(url: &str, directory: &Path, password: Option<&[u8]>) -> Result<(Self, String), String> {
        // Otherwise part of a password could be read as a host, a database or the name of an option.
        let is_query = |login: &str| login.split_once('?').is_some_and(|(_, query)| query.contains('='));
        if url.split_once('@').is_some_and(|(login, rest)| rest.contains('@') || is_query(login)) {
            return Err(AMBIGUOUS.to_owned());
        }
        let mut address = Self::parse(url, directory, "litepost")?;
        if let Some(password) = password.filter(|_| address.config.get_password().is_none()) {
            address.config.password(password);
        }

        let user = address.config.get_user().filter(|user| !user.is_empty());
        let server = |server: &super::address::Server| match &server.host {
            host if host.contains(':') => format!("[{host}]:{}", server.port),
            host => format!("{}:{}", host.replace('/', "%2F"), server.port),
        };
        let name = format!(
            "postgres://{}{}/{}",
            user.map(|user| format!("{user}@")).unwrap_or_default(),
            address.servers.iter().map(server).collect::<Vec<_>>().join(","),
            address.config.get_dbname().or(user).unwrap_or_default()
        );
        let search_path = address.settings.iter().rfind(|(name, _)| name == "search_path").map(|(_, value)| value);
        // An option after the wrong separator, as in `/shop&password=…`.
        if name.contains('=') || search_path.is_some_and(|path| path.contains('=')) {
            return Err(
                "has an option outside its query; write postgres://host/database?name=value&name=value".to_owned()
            );
        }
        let name = search_path.map_or_else(|| name.clone(), |path| format!("{name}?search_path={path}"));
        Ok((address, name))
    }
}
