//! From the name of a SQLite database, which may be a URL, to its path.
//!
//! Invariant: no URL becomes a file name, and a message repeats only a URL's scheme, because the rest may hold a password.

mod pattern;

use std::path::{Path, PathBuf};

pub use pattern::{PathPattern, is_pattern, real};

const ACCEPTED_FORMS_HINT: &str = "use a file path, sqlite:///relative.db or sqlite:////absolute.db";

/// Whether `name` is a PostgreSQL URL instead of a path.
#[doc(hidden)]
#[must_use]
pub fn is_postgres(name: &Path) -> bool {
    name.as_os_str().as_encoded_bytes().starts_with(b"postgres://")
}

/// The error of an operation that was given an outbox in PostgreSQL, and works only on a file.
#[doc(hidden)]
#[must_use]
pub fn needs_sqlite() -> crate::StoreError {
    crate::StoreError::refused(
        "this needs a SQLite database, and does not work with an outbox in PostgreSQL",
        "see \"SQLite only\" in docs/write-events/outbox-in-postgresql.md for alternatives",
    )
}

/// The directory that holds `path`: `.` for a bare file name.
#[doc(hidden)]
#[must_use]
pub fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// `path` with `suffix` appended, as SQLite names its `-wal` and `-shm` files.
#[doc(hidden)]
#[must_use]
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Why a name is not that of a SQLite file. A variant holds at most the URL's scheme, because the rest may be secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseNameError {
    /// It names a database in memory.
    #[error("an in-memory database (:memory:) cannot be shared between processes; use a file")]
    InMemory,
    /// It is the URL of a server.
    #[error("a {0}: URL does not name a SQLite file; {ACCEPTED_FORMS_HINT}")]
    Scheme(String),
    /// It has no scheme, but a login.
    #[error("a connection string does not name a SQLite file; {ACCEPTED_FORMS_HINT}")]
    ConnectionString,
    /// It is a SQLite URL with a host.
    #[error("a {0}: URL cannot have a host or a user; {ACCEPTED_FORMS_HINT}")]
    Host(String),
    /// Its path cannot be decoded.
    #[error("the {0}: URL has an invalid percent escape")]
    Escape(String),
}

/// The path that `name` stands for: itself, or that of a `sqlite:`, `sqlite+driver:` or `file:` URL.
///
/// ```
/// use litepost::location::database_path;
///
/// assert_eq!(database_path("sqlite:///shop.db").as_deref(), Ok("shop.db"));
/// assert!(database_path("postgres://localhost/shop").is_err());
/// ```
pub fn database_path(name: &str) -> Result<String, DatabaseNameError> {
    if name == ":memory:" {
        return Err(DatabaseNameError::InMemory);
    }

    // A single letter is a Windows drive. A name without a scheme gets an empty one.
    let is_scheme =
        |text: &str| text.len() > 1 && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-_.".contains(c));
    let (scheme, rest) = name.trim().split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();

    let scheme_without_driver = scheme.split('+').next().unwrap_or_default();
    match scheme_without_driver {
        "sqlite" | "file" => path_from_url(&scheme, rest),
        // Rails reads three slashes as an absolute path, and SQLAlchemy as a relative one.
        "sqlite3" if !rest.starts_with("//") => path_from_url(&scheme, rest),
        server_scheme @ ("jdbc" | "libsql" | "mysql" | "postgres" | "postgresql") => {
            Err(DatabaseNameError::Scheme(server_scheme.to_owned()))
        }
        _ if rest.starts_with("//") => Err(DatabaseNameError::Scheme(scheme)),
        _ if name.contains("://") || has_password(name) => Err(DatabaseNameError::ConnectionString),
        _ => Ok(name.to_owned()),
    }
}

/// Whether `name` looks like a connection string, or like a mistyped URL with `user:password@`. Such a file name needs a leading `./`.
fn has_password(name: &str) -> bool {
    let lowercase = name.trim().to_ascii_lowercase();
    let has_database_suffix =
        [".db", ".sqlite", ".sqlite3"].iter().any(|suffix| lowercase.ends_with(suffix) && !lowercase.contains("//"));
    let starts_like_path = lowercase.starts_with(['.', '/', '\\']) && !lowercase.starts_with("//");
    let has_drive_letter = matches!(lowercase.as_bytes(), [_, b':', b'/' | b'\\', ..]);
    let is_file = has_database_suffix || starts_like_path || has_drive_letter;

    let has_login = lowercase.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'));
    lowercase.contains("password=") || !is_file && (has_login || lowercase.contains("pwd="))
}

/// The file that a SQLite URL names. Fails for a URL with a host, and for an in-memory database.
fn path_from_url(scheme: &str, after_scheme: &str) -> Result<String, DatabaseNameError> {
    let (location, query) = after_scheme.split_once('?').unwrap_or((after_scheme, ""));
    let path = match location.strip_prefix("//") {
        None => Some(location),
        Some("" | ":memory:") => Some(""),
        Some(host_and_path) if scheme == "file" => {
            Some(host_and_path.strip_prefix("localhost").unwrap_or(host_and_path)).filter(|path| path.starts_with('/'))
        }
        // The third slash ends the empty host, so an absolute path needs a fourth.
        Some(host_and_path) => host_and_path.strip_prefix('/'),
    };
    let path = path.ok_or_else(|| DatabaseNameError::Host(scheme.to_owned()))?;

    let is_in_memory = path.is_empty() || query.split('&').any(|option| matches!(option, "mode=memory" | "vfs=memdb"));
    if is_in_memory {
        return Err(DatabaseNameError::InMemory);
    }

    let path = percent_decode(path).ok_or_else(|| DatabaseNameError::Escape(scheme.to_owned()))?;
    // On Windows, a slash comes before the drive letter.
    let path_from_drive = path.strip_prefix('/').filter(|rest| cfg!(windows) && rest.get(1..2) == Some(":"));
    // SQLAlchemy allows `sqlite:///file:shop.db?uri=true`.
    database_path(path_from_drive.unwrap_or(&path))
}

fn percent_decode(text: &str) -> Option<String> {
    percent_encoding::percent_decode_str(text).decode_utf8().ok().map(String::from).filter(|text| !text.contains('\0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sqlite_urls_become_paths() {
        for (name, path) in [
            ("shop.db", "shop.db"),
            ("12:30@home.db", "12:30@home.db"),
            ("./a:b@c", "./a:b@c"),
            ("12:30 100%.db", "12:30 100%.db"),
            ("sqlite:///data/shop.db", "data/shop.db"),
            ("sqlite:////srv/my%20shop.db?timeout=5", "/srv/my shop.db"),
            ("sqlite+aiosqlite:///./shop.db", "./shop.db"),
            ("sqlite:///file:shop.db?uri=true", "shop.db"),
            ("sqlite3:db/shop.sqlite3", "db/shop.sqlite3"),
            ("file:./dev.db?connection_limit=1", "./dev.db"),
            ("file://localhost/srv/shop.db", "/srv/shop.db"),
        ] {
            assert_eq!(database_path(name).as_deref(), Ok(path), "{name}");
        }
    }

    #[test]
    fn other_names_are_refused_without_their_password() {
        for name in [
            ":memory:",
            "sqlite://",
            "sqlite:///:memory:",
            "file::memory:?cache=shared",
            "file:shop?mode=memory",
            "sqlite+pysqlcipher://:hunter2@/shop.db",
            "postgresql+psycopg://app:hunter2@db/shop",
            "redis://:hunter2@db",
            "jdbc:sqlite:shop.db",
            "host=db password=hunter2",
            "postgres//app:hunter2@db/shop",
            "postgress:/app:hunter2@db/shop",
            "//app:hunter2@db/shop.db",
            "app:hunter2@tcp(db)/shop",
            "Server=db;Pwd=hunter2",
            "file:a%00b",
        ] {
            assert!(!database_path(name).unwrap_err().to_string().contains("hunter2"), "{name}");
        }
    }
}
