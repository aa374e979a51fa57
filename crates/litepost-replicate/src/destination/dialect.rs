//! How names and literals are written for each kind of server.
//!
//! Invariant: a literal means the same whatever the session's settings for escapes are.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use litepost_sql::dialect::{Dialect, identifier};
use litepost_store::quote;
use sha2::{Digest as _, Sha256};

use super::value::TargetValue;

/// PostgreSQL's system columns, which no table may declare.
const SYSTEM_COLUMNS: [&str; 6] = ["tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"];

/// The properties of a connected server.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct ServerProfile {
    pub(super) dialect: Dialect,
    /// What precedes a table's name: PostgreSQL's quoted schema and a dot.
    pub(super) prefix: String,
    /// Whether it is reached over Hrana, where each transaction is one request.
    pub(super) is_libsql: bool,
    pub(super) is_mariadb: bool,
    /// Whether table names that differ only in case are the same.
    pub(super) folds_tables: bool,
    /// MySQL's binary collation that does not ignore trailing spaces.
    pub(super) collation: &'static str,
    /// The largest statement that the server accepts, in bytes.
    pub(super) statement_max: usize,
    /// Whether the server refuses a table without a primary key.
    pub(super) requires_key: bool,
}

impl ServerProfile {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            prefix: String::new(),
            is_libsql: false,
            is_mariadb: false,
            folds_tables: dialect == Dialect::Sqlite,
            collation: "",
            statement_max: 999_000_000,
            requires_key: false,
        }
    }

    pub(super) fn quote(&self, name: &str) -> String {
        identifier(self.dialect, name)
    }

    /// A quoted and qualified table name.
    pub(super) fn table(&self, name: &str) -> String {
        format!("{}{}", self.prefix, self.quote(name))
    }

    /// Quoted names, separated by commas.
    pub(super) fn list(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
        names.into_iter().map(|name| self.quote(name.as_ref())).collect::<Vec<_>>().join(", ")
    }

    /// `name`, cut to the server's limit. PostgreSQL cuts names in queries in the same way.
    pub(super) fn shorten<'a>(&self, name: &'a str) -> &'a str {
        match self.dialect {
            Dialect::Postgres => cut(name, 63),
            Dialect::MySql(_) => name.char_indices().nth(64).map_or(name, |(at, _)| &name[..at]),
            Dialect::Sqlite => name,
        }
    }

    pub(super) fn column_name(&self, name: &str) -> String {
        if self.dialect == Dialect::Postgres && SYSTEM_COLUMNS.contains(&name) {
            return format!("{name}_");
        }
        self.shorten(name).to_owned()
    }

    /// The name of an index or constraint. A long one ends in a hash, so that it stays distinct.
    pub(super) fn object_name(&self, name: &str) -> String {
        if self.shorten(name) == name { name.to_owned() } else { format!("{}_{}", cut(name, 54), digest(name)) }
    }

    /// Whether the server takes two column names for the same.
    pub(super) fn same_column(&self, one: &str, other: &str) -> bool {
        match self.dialect {
            Dialect::Postgres => one == other,
            Dialect::MySql(_) if !one.is_ascii() => one.to_lowercase() == other.to_lowercase(),
            Dialect::MySql(_) | Dialect::Sqlite => one.eq_ignore_ascii_case(other),
        }
    }

    /// The form in which the server compares a table's name.
    pub(super) fn fold_table(&self, name: &str) -> String {
        if self.folds_tables { name.to_ascii_lowercase() } else { name.to_owned() }
    }

    /// The clause that makes an `INSERT` replace the columns `others` of a row with the same key.
    pub(super) fn on_conflict(&self, key: &[&str], others: &[&str]) -> String {
        let set = |columns: &[&str], from: &str, end: &str| {
            let each = columns.iter().map(|name| format!("{0} = {from}{0}{end}", self.quote(name)));
            each.collect::<Vec<_>>().join(", ")
        };
        match self.dialect {
            Dialect::MySql(_) => {
                format!(
                    " ON DUPLICATE KEY UPDATE {}",
                    set(if others.is_empty() { key } else { others }, "VALUES(", ")")
                )
            }
            _ if others.is_empty() => format!(" ON CONFLICT ({}) DO NOTHING", self.list(key)),
            _ => format!(" ON CONFLICT ({}) DO UPDATE SET {}", self.list(key), set(others, "excluded.", "")),
        }
    }

    pub(super) fn text(&self, text: &str) -> String {
        self.literal(&TargetValue::Text(text.into()))
    }

    pub(super) fn literal(&self, cell: &TargetValue<'_>) -> String {
        let mut out = String::new();
        self.write_literal(cell, &mut out);
        out
    }

    pub(super) fn write_literal(&self, cell: &TargetValue<'_>, out: &mut String) {
        let _ = match (cell, self.dialect) {
            (TargetValue::Null, _) => out.write_str("NULL"),
            // Quoted, so that PostgreSQL reads it as the column's type.
            (TargetValue::Integer(number), Dialect::Postgres) => write!(out, "'{number}'"),
            (TargetValue::Integer(number), _) => write!(out, "{number}"),
            (TargetValue::Real(number), Dialect::Postgres) => write!(out, "'{number:?}'"),
            (TargetValue::Real(number), Dialect::MySql(_)) => write!(out, "{number:e}"),
            (TargetValue::Real(number), Dialect::Sqlite) => write_exact_float(*number, out),
            (TargetValue::Decimal(digits), Dialect::Postgres) => write!(out, "'{digits}'"),
            (TargetValue::Decimal(digits), _) => out.write_str(digits),
            (TargetValue::Text(text), Dialect::Postgres) if text.contains('\\') => {
                out.write_str(&quote::postgres_literal(text))
            }
            (TargetValue::Text(text), Dialect::MySql(_)) if text.contains(['\\', '\0']) => {
                write!(out, "_utf8mb4 X'{}'", hex::encode(text.as_bytes()))
            }
            (TargetValue::Text(text), Dialect::Sqlite) if text.contains('\0') => {
                write!(out, "CAST({} AS TEXT)", SqliteBlob(text.as_bytes()))
            }
            (TargetValue::Text(text), _) => out.write_str(&quote::literal(text)),
            (TargetValue::InvalidText(bytes), _) => write!(out, "CAST({} AS TEXT)", SqliteBlob(bytes)),
            (TargetValue::Bytes(bytes), Dialect::Postgres) => write!(out, "E'\\\\x{}'", hex::encode(bytes)),
            (TargetValue::Bytes(bytes), Dialect::MySql(_)) if bytes.len() > 1 << 20 => {
                write!(out, "FROM_BASE64('{}')", STANDARD.encode(bytes))
            }
            (TargetValue::Bytes(bytes), Dialect::MySql(_)) => write!(out, "X'{}'", hex::encode(bytes)),
            (TargetValue::Bytes(bytes), Dialect::Sqlite) => write!(out, "{}", SqliteBlob(bytes)),
        };
    }
}

/// Writes a field of PostgreSQL's `COPY` text format.
pub(super) fn write_copy_field(cell: &TargetValue<'_>, out: &mut String) {
    let _ = match cell {
        TargetValue::Null => out.write_str("\\N"),
        TargetValue::Integer(number) => write!(out, "{number}"),
        TargetValue::Real(number) => write!(out, "{number:?}"),
        TargetValue::Decimal(digits) => out.write_str(digits),
        TargetValue::Bytes(bytes) | TargetValue::InvalidText(bytes) => write!(out, "\\\\x{}", hex::encode(bytes)),
        TargetValue::Text(text) => {
            let mut start = 0;
            for (at, byte) in text.bytes().enumerate() {
                let escape = match byte {
                    b'\\' => "\\\\",
                    b'\t' => "\\t",
                    b'\n' => "\\n",
                    b'\r' => "\\r",
                    _ => continue,
                };
                out.push_str(&text[start..at]);
                out.push_str(escape);
                start = at + 1;
            }
            out.write_str(&text[start..])
        }
    };
}

/// Neither SQLite's parser nor every JSON parser reads all decimal floats exactly. An integer times powers of two is exact.
fn write_exact_float(number: f64, out: &mut String) -> std::fmt::Result {
    let sign = if number.is_sign_negative() { "-" } else { "" };
    if number.is_infinite() {
        return write!(out, "{sign}9e999");
    }
    let (fraction, biased) = (number.to_bits() & ((1 << 52) - 1), (number.to_bits() >> 52) & 0x7ff);
    let mantissa = if biased == 0 { fraction } else { fraction | (1 << 52) };
    if mantissa == 0 {
        return write!(out, "{sign}0.0");
    }
    let zeros = mantissa.trailing_zeros();
    let exponent = biased.max(1).cast_signed() - 1075 + i64::from(zeros);
    write!(out, "({sign}{}*1.0", mantissa >> zeros)?;
    let mut left = exponent.abs();
    while left > 0 {
        write!(out, "{}{}", if exponent < 0 { '/' } else { '*' }, 1_i64 << left.min(62))?;
        left -= 62;
    }
    out.write_str(")")
}

/// SQL for a BLOB. SQLite reads a literal above its length limit as NULL, and `zeroblob` turns that into an error.
struct SqliteBlob<'a>(&'a [u8]);

impl std::fmt::Display for SqliteBlob<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        /// A server with a lower limit could not store the ledger.
        const ALWAYS_FITS: usize = 64;
        match self.0.len() {
            ..=ALWAYS_FITS => write!(out, "X'{}'", hex::encode(self.0)),
            length => write!(out, "coalesce(X'{}', zeroblob({length}))", hex::encode(self.0)),
        }
    }
}

/// Eight hexadecimal digits that stand for `text` in a name.
pub(super) fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text.as_bytes())[..4])
}

/// The longest start of `text` that has at most `bytes` bytes.
pub(super) fn cut(text: &str, bytes: usize) -> &str {
    (0..=bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}
