//! Where a target is.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost_connect::settings::{SinkConfigError, SinkSettings};
use litepost_engine::warning::ConnectionWarning;
use secrecy::{ExposeSecret as _, SecretString};

use super::replica::SqlReplica;
use super::session::{self, SessionPool, TargetSession};
use super::shared::ddl::DdlGate;
use super::shared::{SharedTableAccess, names};
use super::{KnownSource, ReplicaOwner, ReplicaTarget, SourceTag, refused};
use crate::Error;

const SUPPORTED_FORMS_HINT: &str = "use postgres://…, mysql://…, libsql://…, https://… or the path of a SQLite file";

/// A target's server or file. Neither `Display` nor `Debug` shows a secret.
#[derive(Clone)]
pub struct TargetAddress {
    database: Arc<TargetDatabase>,
    warnings: Arc<[ConnectionWarning]>,
    /// These two serve only shared tables.
    pool: Arc<SessionPool>,
    ddl_gate: Arc<DdlGate>,
}

#[allow(clippy::large_enum_variant, reason = "it is always behind a pointer")]
enum TargetDatabase {
    #[cfg(feature = "postgres")]
    Postgres(litepost_sql::postgres::Database),
    #[cfg(feature = "mysql")]
    MySql(litepost_sql::mysql::Database),
    Libsql(litepost_sql::libsql::Database),
    Sqlite(PathBuf),
}

impl TargetAddress {
    /// Reads a URL or the path of a SQLite file.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::parse_with_token(text, None)
    }

    /// Like [`TargetAddress::parse`], with the token for a libSQL server. Other targets ignore it.
    pub fn parse_with_token(text: &str, token: Option<&SecretString>) -> Result<Self, Error> {
        // Ignore a driver's suffix, as in `postgresql+psycopg:`.
        let scheme = text.split_once(':').map_or("", |(scheme, _)| scheme.split('+').next().unwrap_or(scheme));
        let (kind, setting_name) = match scheme {
            "postgres" | "postgresql" => ("postgres", "url"),
            "libsql" | "http" | "https" => ("libsql", "url"),
            "sqlite" | "sqlite3" | "file" => ("sqlite", "path"),
            "jdbc" if text.starts_with("jdbc:postgresql:") => ("postgres", "url"),
            _ if litepost_connect::uri::is_mysql_url(text) && !scheme.is_empty() => ("mysql", "url"),
            _ if ["host=", "dbname=", "user="].iter().any(|prefix| text.starts_with(prefix)) => ("postgres", "url"),
            // A mistyped URL must not become a file whose name contains the password.
            _ if text.contains("://") || text.contains("password=") || (scheme.len() > 1 && text.contains('@')) => {
                return Err(refused("the target is not a supported URL", SUPPORTED_FORMS_HINT));
            }
            _ => ("sqlite", "path"),
        };

        let mut connection = vec![(setting_name, text)];
        connection.extend(token.filter(|_| kind == "libsql").map(|token| ("auth_token", token.expose_secret())));
        let settings = SinkSettings {
            destination: "replica".into(),
            base_dir: PathBuf::new(),
            connection: connection
                .into_iter()
                .map(|(setting_name, value)| (setting_name.to_owned(), value.into()))
                .collect(),
            options: toml::Table::new(),
            tables: BTreeMap::new(),
        };
        Self::configured(kind, &settings)
            .map_err(|error| refused(format!("invalid target: {}", error.message), SUPPORTED_FORMS_HINT))
    }

    /// Reads the `connection` table of a destination of the type `kind`.
    pub fn configured(kind: &str, settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let database = match kind {
            #[cfg(feature = "postgres")]
            "postgres" => TargetDatabase::Postgres(litepost_sql::postgres::Database::new(settings)?),
            #[cfg(feature = "mysql")]
            "mysql" => TargetDatabase::MySql(litepost_sql::mysql::Database::new(settings)?),
            "libsql" | "turso" => TargetDatabase::Libsql(litepost_sql::libsql::Database::new(settings)?),
            "sqlite" => {
                let path = litepost_sql::sqlite::Database::new(settings)?.path;
                TargetDatabase::Sqlite(std::path::absolute(&path).unwrap_or(path))
            }
            _ if matches!(kind, "postgres" | "mysql") => {
                let message = format!("this build has no {kind} driver; {}", litepost_connect::rebuild_hint(kind));
                return Err(SinkConfigError::new("type", message));
            }
            _ => return Err(SinkConfigError::new("type", "must be postgres, mysql, sqlite or libsql")),
        };

        let warnings = match &database {
            #[cfg(feature = "postgres")]
            TargetDatabase::Postgres(server) => server.warnings(),
            #[cfg(feature = "mysql")]
            TargetDatabase::MySql(server) => server.warnings(),
            TargetDatabase::Libsql(_) => Vec::new(),
            TargetDatabase::Sqlite(_) => litepost_sql::sqlite::check_url_options(settings, &[])?,
        };

        // Sources that share tables use one pool of connections, and a gate that lets one of them run DDL at a time.
        let database = Arc::new(database);
        let pool_database = Arc::clone(&database);
        // Only a SQLite target needs the source's path, and it is never pooled.
        let pool = SessionPool::new(Box::new(move || pool_database.connect(Path::new(""))));
        Ok(Self { database, warnings: warnings.into(), ddl_gate: Arc::new(DdlGate::new(Arc::clone(&pool))), pool })
    }

    /// The settings that do not do what they say.
    pub fn warnings(&self) -> &[ConnectionWarning] {
        &self.warnings
    }

    /// `postgres`, `mysql`, `libsql` or `sqlite`.
    pub fn kind(&self) -> &'static str {
        match &*self.database {
            #[cfg(feature = "postgres")]
            TargetDatabase::Postgres(_) => "postgres",
            #[cfg(feature = "mysql")]
            TargetDatabase::MySql(_) => "mysql",
            TargetDatabase::Libsql(_) => "libsql",
            TargetDatabase::Sqlite(_) => "sqlite",
        }
    }

    /// The server, database and schema, or the absolute path. It does not depend on credentials or other options.
    pub fn identity(&self) -> String {
        match &*self.database {
            #[cfg(feature = "postgres")]
            TargetDatabase::Postgres(server) => server.to_string(),
            #[cfg(feature = "mysql")]
            TargetDatabase::MySql(server) => server.to_string(),
            TargetDatabase::Libsql(server) => server.to_string(),
            TargetDatabase::Sqlite(path) => path.display().to_string(),
        }
    }

    /// The server of a PostgreSQL target.
    #[cfg(feature = "postgres")]
    pub fn postgres(&self) -> Option<&litepost_sql::postgres::Database> {
        if let TargetDatabase::Postgres(server) = &*self.database { Some(server) } else { None }
    }

    /// Connects, and changes nothing. `source_path` is the file that is replicated.
    pub fn connect(&self, source_path: &Path, owner: ReplicaOwner) -> Result<Box<dyn ReplicaTarget>, Error> {
        let session = self.database.connect(source_path)?;
        let shared_access = None;
        Ok(Box::new(SqlReplica::new(session, owner, shared_access)))
    }

    /// As [`TargetAddress::connect`], for one of many sources. All clones of this address share a few connections.
    pub(crate) fn connect_shared(&self, tag: &SourceTag, owner: ReplicaOwner) -> Result<Box<dyn ReplicaTarget>, Error> {
        let sharing = SharedTableAccess { tag: tag.clone(), ddl_gate: Arc::clone(&self.ddl_gate) };
        Ok(Box::new(SqlReplica::new(self.pooled_session()?, owner, Some(sharing))))
    }

    /// Gives a source's name to `owner`. Returns whether an ordinary start would have been refused the name.
    pub(crate) fn take_over(&self, name: &str, owner: &ReplicaOwner) -> Result<bool, Error> {
        names::take_over(self.pooled_session()?.as_mut(), name, owner)
    }

    /// The sources of the target's shared tables.
    pub fn sources(&self) -> Result<Vec<KnownSource>, Error> {
        names::list_sources(self.pooled_session()?.as_mut())
    }

    /// The tables that one of [`TargetAddress::sources`] has copied, by their names in its file.
    pub fn tables_of_source(&self, name: &str) -> Result<Vec<String>, Error> {
        names::list_tables(self.pooled_session()?.as_mut(), name)
    }

    /// Deletes the rows of one of [`TargetAddress::sources`], and keeps its file from writing any more.
    pub fn remove_source(&self, name: &str) -> Result<(), Error> {
        names::remove_source(self.pooled_session()?.as_mut(), name)
    }

    fn pooled_session(&self) -> Result<Box<dyn TargetSession>, Error> {
        if self.kind() != "postgres" {
            return Err(refused(
                "only PostgreSQL can hold the rows of many sources",
                "give a postgres:// URL as the target",
            ));
        }

        self.pool.session()
    }
}

impl TargetDatabase {
    fn connect(&self, source_path: &Path) -> Result<Box<dyn TargetSession>, Error> {
        Ok(match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(server) => Box::new(session::PostgresSession::connect(server)?),
            #[cfg(feature = "mysql")]
            Self::MySql(server) => Box::new(session::MySqlSession::connect(server)?),
            Self::Libsql(server) => Box::new(session::LibsqlSession::connect(server)?),
            Self::Sqlite(path) => Box::new(session::SqliteSession::open(path, source_path)?),
        })
    }
}

impl fmt::Display for TargetAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.identity())
    }
}

impl fmt::Debug for TargetAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
