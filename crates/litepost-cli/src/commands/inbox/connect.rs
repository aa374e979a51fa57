//! The database of an inbox, opened by its URL.
//!
//! Called by the `inbox` commands. Invariant: no message holds a value from the URL: it may be a password.

use std::path::Path;
use std::time::Duration;

use litepost_inbox::Dialect;
#[cfg(feature = "postgres")]
use litepost_relay::sinks::PostgresAddress;

use crate::failure::CommandError;

/// How long a lock of SQLite, or a server that does not answer, is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

const SQLITE_CACHE_KIB: i64 = 128 * 1024;

const URLS: &str = "postgres://user:password@host/database, mysql://user:password@host/database, or sqlite:PATH";

pub(super) enum InboxConnection {
    #[cfg(feature = "postgres")]
    Postgres(Box<tokio_postgres::Client>),
    #[cfg(feature = "mysql")]
    MySql(mysql_async::Conn),
    Sqlite(rusqlite::Connection),
}

/// Which database a URL is about, without connecting.
pub(super) fn dialect(url: &str) -> Result<Dialect, CommandError> {
    let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
    match scheme {
        _ if matches!(scheme.split('+').next(), Some("postgres" | "postgresql")) => Ok(Dialect::Postgres),
        _ if litepost_relay::sinks::is_mysql_url(url) => Ok(Dialect::MySql),
        _ if scheme == "file" || scheme.split('+').next() == Some("sqlite") => Ok(Dialect::Sqlite),
        // libpq's keyword form.
        _ if url.split_whitespace().any(|pair| pair.starts_with("host=") || pair.starts_with("hostaddr=")) => {
            Ok(Dialect::Postgres)
        }
        _ => Err(CommandError::user("the URL is not a supported database URL", format!("use {URLS}"))),
    }
}

impl InboxConnection {
    /// Connects.
    pub(super) async fn open(url: &str) -> Result<Self, CommandError> {
        let opening = async {
            match dialect(url)? {
                #[cfg(feature = "postgres")]
                Dialect::Postgres => postgres(url).await,
                #[cfg(not(feature = "postgres"))]
                Dialect::Postgres => {
                    Err(crate::commands::absent::missing_feature_error("an inbox in PostgreSQL", "postgres"))
                }
                #[cfg(feature = "mysql")]
                Dialect::MySql => mysql(url).await,
                #[cfg(not(feature = "mysql"))]
                Dialect::MySql => Err(crate::commands::absent::missing_feature_error("an inbox in MySQL", "mysql")),
                _ => sqlite(url),
            }
        };
        tokio::time::timeout(PATIENCE, opening).await.unwrap_or_else(|_| {
            Err(CommandError::unexpected(
                format!("the database did not answer within {} s", PATIENCE.as_secs()),
                "check host and port, and whether the server is up",
            ))
        })
    }
}

#[cfg(feature = "postgres")]
async fn postgres(url: &str) -> Result<InboxConnection, CommandError> {
    let address = PostgresAddress::parse(url, Path::new(""), "litepost inbox")
        .map_err(|error| CommandError::user(format!("the URL cannot be read: {error}"), format!("use {URLS}")))?;
    let client = address.connect(PATIENCE).await.map_err(|error| refused(&std::io::Error::other(error.message)))?;
    Ok(InboxConnection::Postgres(Box::new(client)))
}

#[cfg(feature = "mysql")]
async fn mysql(url: &str) -> Result<InboxConnection, CommandError> {
    let url = litepost_relay::sinks::MySqlUrl::parse(url, Path::new(""))
        .map_err(|error| CommandError::user(format!("the URL cannot be read: {error}"), format!("use {URLS}")))?;
    Ok(InboxConnection::MySql(url.connect().await.map_err(|error| refused(&error))?))
}

fn sqlite(url: &str) -> Result<InboxConnection, CommandError> {
    let path = url.strip_prefix("sqlite://").or_else(|| url.strip_prefix("sqlite:")).unwrap_or(url);
    // This command has always read `sqlite:///srv/shop.db` as an absolute path, so an existing file there wins.
    let path = if Path::new(path).is_file() {
        path.to_owned()
    } else {
        litepost_relay::config::database_path(url)
            .map_err(|why| CommandError::user(why.to_string(), format!("use {URLS}")))?
    };
    let path = Path::new(&path);
    if !path.is_file() {
        return Err(CommandError::user(
            format!("{}: there is no such file", path.display()),
            "give the consumer's existing database as sqlite:PATH",
        ));
    }
    let open = || -> rusqlite::Result<rusqlite::Connection> {
        let connection = litepost::ownership::open(
            path,
            rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE | rusqlite::OpenFlags::SQLITE_OPEN_NO_MUTEX,
        )?;
        connection.busy_timeout(PATIENCE)?;
        // Ids are random, so each batch of deletions touches pages all over the table.
        connection.pragma_update(None, "cache_size", -SQLITE_CACHE_KIB)?;
        Ok(connection)
    };
    Ok(InboxConnection::Sqlite(open().map_err(|error| refused(&error).about(path))?))
}

/// What a database or its driver says, without what it was given.
fn refused(error: &(dyn std::error::Error + 'static)) -> CommandError {
    let why = crate::output::harmless(&litepost_connect::one_line(error));
    // The words of rustls; its error is deep in those of others.
    let hint = if why.contains("invalid peer certificate") {
        "use the host name in the certificate; in a postgres:// URL, `sslrootcert=FILE` selects a private CA"
    } else {
        "check host, port, user, password and database name, and whether the server is up"
    };
    CommandError::unexpected(format!("the database cannot be opened: {why}"), hint)
}
