//! Where a target is.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost_connect::settings::{SinkConfigError, SinkSettings};
use secrecy::{ExposeSecret as _, SecretString};

use super::replica::Replica;
use super::session::{self, Pool, Session};
use super::shared::ddl::Gate;
use super::shared::{Sharing, names};
use super::{KnownSource, Owner, SourceTag, Target, refused};
use crate::Error;

const FORMS: &str = "use postgres://…, mysql://…, libsql://…, https://… or the path of a SQLite file";

/// A target's server or file. Neither `Display` nor `Debug` shows a secret.
#[derive(Clone)]
pub struct Address {
    place: Arc<Place>,
    /// These two serve only shared tables.
    pool: Arc<Pool>,
    ddl: Arc<Gate>,
}

#[allow(clippy::large_enum_variant, reason = "it is always behind a pointer")]
enum Place {
    #[cfg(feature = "postgres")]
    Postgres(litepost_sql::postgres::Database),
    #[cfg(feature = "mysql")]
    MySql(litepost_sql::mysql::Database),
    Libsql(litepost_sql::libsql::Database),
    Sqlite(PathBuf),
}

impl Address {
    /// Reads a URL or the path of a SQLite file.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::parse_with_token(text, None)
    }

    /// Like [`Address::parse`], with the token for a libSQL server. Other targets ignore it.
    pub fn parse_with_token(text: &str, token: Option<&SecretString>) -> Result<Self, Error> {
        let scheme = text.split_once(':').map_or("", |(scheme, _)| scheme.split('+').next().unwrap_or(scheme));
        let (kind, key) = match scheme {
            "postgres" | "postgresql" => ("postgres", "url"),
            "libsql" | "http" | "https" => ("libsql", "url"),
            "sqlite" | "sqlite3" | "file" => ("sqlite", "path"),
            "jdbc" if text.starts_with("jdbc:postgresql:") => ("postgres", "url"),
            _ if litepost_connect::uri::is_mysql_url(text) && !scheme.is_empty() => ("mysql", "url"),
            _ if ["host=", "dbname=", "user="].iter().any(|word| text.starts_with(word)) => ("postgres", "url"),
            // A mistyped URL must not become a file whose name contains the password.
            _ if text.contains("://") || text.contains("password=") || (scheme.len() > 1 && text.contains('@')) => {
                return Err(refused("the target is not a supported URL", FORMS));
            }
            _ => ("sqlite", "path"),
        };
        let mut connection = vec![(key, text)];
        connection.extend(token.filter(|_| kind == "libsql").map(|token| ("auth_token", token.expose_secret())));
        let settings = SinkSettings {
            destination: "replica".into(),
            base_dir: PathBuf::new(),
            connection: connection.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect(),
            options: toml::Table::new(),
            tables: BTreeMap::new(),
        };
        Self::configured(kind, &settings).map_err(|error| refused(format!("invalid target: {}", error.message), FORMS))
    }

    /// Reads the `connection` table of a destination of the type `kind`.
    pub fn configured(kind: &str, settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let place = match kind {
            #[cfg(feature = "postgres")]
            "postgres" => Place::Postgres(litepost_sql::postgres::Database::new(settings)?),
            #[cfg(feature = "mysql")]
            "mysql" => Place::MySql(litepost_sql::mysql::Database::new(settings)?),
            "libsql" | "turso" => Place::Libsql(litepost_sql::libsql::Database::new(settings)?),
            "sqlite" => {
                let path = litepost_sql::sqlite::Database::new(settings)?.path;
                Place::Sqlite(std::path::absolute(&path).unwrap_or(path))
            }
            _ if matches!(kind, "postgres" | "mysql") => {
                let message = format!("this build has no {kind} driver; {}", litepost_connect::rebuild_hint(kind));
                return Err(SinkConfigError::new("type", message));
            }
            _ => return Err(SinkConfigError::new("type", "must be postgres, mysql, sqlite or libsql")),
        };
        let place = Arc::new(place);
        let server = Arc::clone(&place);
        let pool = Pool::new(Box::new(move || server.connect(Path::new(""))));
        Ok(Self { place, ddl: Arc::new(Gate::new(Arc::clone(&pool))), pool })
    }

    /// `postgres`, `mysql`, `libsql` or `sqlite`.
    pub fn kind(&self) -> &'static str {
        match &*self.place {
            #[cfg(feature = "postgres")]
            Place::Postgres(_) => "postgres",
            #[cfg(feature = "mysql")]
            Place::MySql(_) => "mysql",
            Place::Libsql(_) => "libsql",
            Place::Sqlite(_) => "sqlite",
        }
    }

    /// The server, database and schema, or the absolute path. It does not depend on credentials or other options.
    pub fn identity(&self) -> String {
        match &*self.place {
            #[cfg(feature = "postgres")]
            Place::Postgres(server) => server.to_string(),
            #[cfg(feature = "mysql")]
            Place::MySql(server) => server.to_string(),
            Place::Libsql(server) => server.to_string(),
            Place::Sqlite(path) => path.display().to_string(),
        }
    }

    /// The server of a PostgreSQL target.
    #[cfg(feature = "postgres")]
    pub fn postgres(&self) -> Option<&litepost_sql::postgres::Database> {
        if let Place::Postgres(server) = &*self.place { Some(server) } else { None }
    }

    /// Connects, and changes nothing. `source` is the file that is replicated.
    pub fn connect(&self, source: &Path, owner: Owner) -> Result<Box<dyn Target>, Error> {
        Ok(Box::new(Replica::new(self.place.connect(source)?, owner, None)))
    }

    /// As [`Address::connect`], for one of many sources. All clones of this address share a few connections.
    pub(crate) fn connect_shared(&self, tag: &SourceTag, owner: Owner) -> Result<Box<dyn Target>, Error> {
        let sharing = Sharing { tag: tag.clone(), ddl: Arc::clone(&self.ddl) };
        Ok(Box::new(Replica::new(self.pooled()?, owner, Some(sharing))))
    }

    /// Gives a source's name to `owner`. Returns whether that needed a request.
    pub(crate) fn take_over(&self, name: &str, owner: &Owner) -> Result<bool, Error> {
        names::take_over(self.pooled()?.as_mut(), name, owner)
    }

    /// The sources of the target's shared tables.
    pub fn sources(&self) -> Result<Vec<KnownSource>, Error> {
        names::list(self.pooled()?.as_mut())
    }

    /// Deletes the rows of one of [`Address::sources`], and keeps its file from writing any more.
    pub fn remove_source(&self, name: &str) -> Result<(), Error> {
        names::remove(self.pooled()?.as_mut(), name)
    }

    fn pooled(&self) -> Result<Box<dyn Session>, Error> {
        if self.kind() != "postgres" {
            return Err(refused(
                "only PostgreSQL can hold the rows of many sources",
                "give a postgres:// URL as the target",
            ));
        }
        self.pool.session()
    }
}

impl Place {
    fn connect(&self, source: &Path) -> Result<Box<dyn Session>, Error> {
        Ok(match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(server) => Box::new(session::Postgres::connect(server)?),
            #[cfg(feature = "mysql")]
            Self::MySql(server) => Box::new(session::MySql::connect(server)?),
            Self::Libsql(server) => Box::new(session::Libsql::connect(server)?),
            Self::Sqlite(path) => Box::new(session::Sqlite::open(path, source)?),
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.identity())
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
