//! Argument types and value parsers that several commands share.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use litepost_relay::config::{database_path, is_pattern};
use litepost_relay::stores::{OutboxLocation, PostgresUrl};

/// The hint for something that an outbox in PostgreSQL does not support.
pub(crate) const SQLITE_ONLY: &str =
    "see \"SQLite only\" in docs/write-events/outbox-in-postgresql.md for alternatives";

/// Words that stand for a database in hints. A copied hint must not create a file with such a name.
const PLACEHOLDERS: [&str; 3] = ["FILE", "URL", "FILE_OR_URL"];

/// Why the value of an option is refused.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum ValueError {
    /// It lacks the form that this describes.
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected FIELD=COLUMN, where FIELD is one of {}", .0.join(", "))]
    UnknownField(Vec<String>),
    #[error("it has no unit; write {0}d for days, or {0}s for seconds")]
    NoUnit(f64),
    /// The message of a parser that the configuration uses too.
    #[error("{0}")]
    Shared(String),
}

/// Which outbox files a command is about.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct OutboxArgs {
    /// The outbox database (a file or a postgres:// URL), or a directory of outbox files
    #[arg(long, short = 'd', value_name = "FILE", value_parser = OutboxNameParser)]
    pub(crate) database: Option<OutboxLocation>,
    /// An app's directory of outbox files
    #[arg(long, value_name = "DIR", conflicts_with = "database", value_parser = DatabaseNameParser)]
    pub(crate) db_dir: Option<PathBuf>,
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// A number as Python's `int` reads it, for sqloutbox's flags: one that no row can have is none of the parser's business.
pub(crate) fn number(text: &str) -> Result<i64, std::num::ParseIntError> {
    let digits = text.trim().replace('_', "");
    let is_number = digits.strip_prefix(['-', '+']).unwrap_or(&digits).bytes().all(|byte| byte.is_ascii_digit());
    match digits.parse::<i64>() {
        Err(_) if is_number && digits.len() > 1 => Ok(if digits.starts_with('-') { i64::MIN } else { i64::MAX }),
        result => result,
    }
}

/// Parses a path or a SQLite URL. Unlike clap's own errors, its errors do not repeat the value, which may hold a password.
#[derive(Clone)]
pub(crate) struct DatabaseNameParser;

impl TypedValueParser for DatabaseNameParser {
    type Value = PathBuf;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<PathBuf, clap::Error> {
        let invalid = |why: String| invalid(arg, &why);
        if postgres_url(value).is_some() {
            return Err(invalid(format!(
                "a postgres: URL does not name a SQLite file, which this needs; {SQLITE_ONLY}"
            )));
        }
        let path = match value.to_str().filter(|name| !name.is_empty()) {
            Some(name) => database_path(name).map_err(|why| invalid(why.to_string()))?.into(),
            None => PathBufValueParser::new().parse_ref(command, arg, value)?,
        };
        if PLACEHOLDERS.iter().any(|word| value == *word) && !path.exists() {
            return Err(invalid(format!("{} is a placeholder; give the database's path or URL", path.display())));
        }
        if is_pattern(&path) {
            let name = path.display();
            return Err(invalid(format!(
                "{name} is a pattern; name one file, or set it as `database` in a configuration"
            )));
        }
        Ok(path)
    }
}

/// As [`DatabaseNameParser`], and also accepts a PostgreSQL URL.
#[derive(Clone)]
pub(crate) struct OutboxNameParser;

impl TypedValueParser for OutboxNameParser {
    type Value = OutboxLocation;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<OutboxLocation, clap::Error> {
        match postgres_url(value) {
            Some(url) => url.map(|url| url.location()).map_err(|why| invalid(arg, &why)),
            None => DatabaseNameParser.parse_ref(command, arg, value).map(OutboxLocation::File),
        }
    }
}

/// `value`, if it is a path with wildcards.
fn pattern(value: &OsStr) -> Option<PathBuf> {
    database_path(value.to_str()?).ok().map(PathBuf::from).filter(|path| is_pattern(path))
}

/// As [`OutboxNameParser`], and also accepts a pattern.
#[derive(Clone)]
struct OutboxPatternParser;

impl TypedValueParser for OutboxPatternParser {
    type Value = OutboxLocation;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<OutboxLocation, clap::Error> {
        pattern(value)
            .map_or_else(|| OutboxNameParser.parse_ref(command, arg, value), |path| Ok(OutboxLocation::File(path)))
    }
}

/// Lets the `--database` of a flattened [`OutboxArgs`] be a pattern.
pub(crate) fn accept_pattern(arg: clap::Arg) -> clap::Arg {
    if arg.get_id() == "database" { arg.value_parser(OutboxPatternParser) } else { arg }
}

/// An argument that may hold a password.
#[derive(Clone)]
pub(crate) struct SecretArg(pub(crate) String);

impl From<String> for SecretArg {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl std::fmt::Debug for SecretArg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

/// The first argument of `replicate`.
#[derive(Clone, Debug)]
pub(crate) enum SourceOrTarget {
    /// A file or a pattern.
    Source(PathBuf),
    /// A PostgreSQL URL, for an action that needs no source.
    Target(SecretArg),
}

#[derive(Clone)]
pub(crate) struct SourceOrTargetParser;

impl TypedValueParser for SourceOrTargetParser {
    type Value = SourceOrTarget;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<SourceOrTarget, clap::Error> {
        if postgres_url(value).is_some() {
            return Ok(SourceOrTarget::Target(value.to_string_lossy().into_owned().into()));
        }
        pattern(value).map_or_else(|| DatabaseNameParser.parse_ref(command, arg, value), Ok).map(SourceOrTarget::Source)
    }
}

/// `None` unless `value` has a scheme of PostgreSQL.
pub(crate) fn postgres_url(value: &OsStr) -> Option<Result<PostgresUrl, String>> {
    PostgresUrl::parse(&value.to_string_lossy(), Path::new(""))
}

fn invalid(arg: Option<&clap::Arg>, why: &str) -> clap::Error {
    let flag = arg.map_or_default(ToString::to_string);
    clap::Error::raw(clap::error::ErrorKind::ValueValidation, format!("invalid value for '{flag}': {why}\n"))
}
