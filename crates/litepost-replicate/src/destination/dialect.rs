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
    pub(super) schema_prefix: String,
    /// Whether that schema is `public`, although the URL does not name it.
    pub(super) is_public_by_default: bool,
    /// Whether it is reached over Hrana, where each transaction is one request.
    pub(super) is_libsql: bool,
    pub(super) is_mariadb: bool,
    /// Whether table names that differ only in case are the same.
    pub(super) ignores_table_name_case: bool,
    /// MySQL's binary collation that does not ignore trailing spaces.
    pub(super) collation: &'static str,
    /// The largest statement that the server accepts, in bytes.
    pub(super) max_statement_bytes: usize,
    /// Whether the server refuses a table without a primary key.
    pub(super) requires_primary_key: bool,
}

impl ServerProfile {
    /// The dialect's defaults, which a session adjusts to its server when it connects.
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            schema_prefix: String::new(),
            is_public_by_default: false,
            is_libsql: false,
            is_mariadb: false,
            ignores_table_name_case: dialect == Dialect::Sqlite,
            collation: "",
            // Just under the limit of about 1 GB in SQLite and PostgreSQL.
            max_statement_bytes: 999_000_000,
            requires_primary_key: false,
        }
    }

    pub(super) fn quote(&self, name: &str) -> String {
        identifier(self.dialect, name)
    }

    /// A quoted and qualified table name.
    pub(super) fn qualified_table(&self, name: &str) -> String {
        format!("{}{}", self.schema_prefix, self.quote(name))
    }

    /// Quoted names, separated by commas.
    pub(super) fn quote_list(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
        names.into_iter().map(|name| self.quote(name.as_ref())).collect::<Vec<_>>().join(", ")
    }

    /// `name`, cut to the server's limit. PostgreSQL cuts names in queries in the same way.
    pub(super) fn truncate_name<'a>(&self, name: &'a str) -> &'a str {
        match self.dialect {
            Dialect::Postgres => truncate_to_bytes(name, 63),
            Dialect::MySql(_) => name.char_indices().nth(64).map_or(name, |(end, _)| &name[..end]),
            Dialect::Sqlite => name,
        }
    }

    /// The name that a source column gets in the target.
    pub(super) fn column_name(&self, name: &str) -> String {
        if self.dialect == Dialect::Postgres && SYSTEM_COLUMNS.contains(&name) {
            return format!("{name}_");
        }
        self.truncate_name(name).to_owned()
    }

    /// The name of an index or constraint. A long one ends in a hash, so that it stays distinct.
    pub(super) fn object_name(&self, name: &str) -> String {
        if self.truncate_name(name) == name {
            name.to_owned()
        } else {
            format!("{}_{}", truncate_to_bytes(name, 54), short_hash(name))
        }
    }

    /// Whether the server takes two column names for the same.
    pub(super) fn is_same_column(&self, one: &str, other: &str) -> bool {
        match self.dialect {
            Dialect::Postgres => one == other,
            Dialect::MySql(_) if !one.is_ascii() => one.to_lowercase() == other.to_lowercase(),
            Dialect::MySql(_) | Dialect::Sqlite => one.eq_ignore_ascii_case(other),
        }
    }

    /// The form in which the server compares a table's name.
    pub(super) fn fold_table_name(&self, name: &str) -> String {
        if self.ignores_table_name_case { name.to_ascii_lowercase() } else { name.to_owned() }
    }

    /// The clause that makes an `INSERT` replace the columns `updated_columns` of a row with the same key.
    pub(super) fn on_conflict_clause(&self, key: &[&str], updated_columns: &[&str]) -> String {
        let assignments = |columns: &[&str], value_prefix: &str, value_suffix: &str| {
            let clauses = columns.iter().map(|name| format!("{0} = {value_prefix}{0}{value_suffix}", self.quote(name)));
            clauses.collect::<Vec<_>>().join(", ")
        };

        match self.dialect {
            Dialect::MySql(_) => {
                // MySQL has no DO NOTHING, so the key is assigned to itself.
                let columns = if updated_columns.is_empty() { key } else { updated_columns };
                format!(" ON DUPLICATE KEY UPDATE {}", assignments(columns, "VALUES(", ")"))
            }
            _ if updated_columns.is_empty() => format!(" ON CONFLICT ({}) DO NOTHING", self.quote_list(key)),
            _ => format!(
                " ON CONFLICT ({}) DO UPDATE SET {}",
                self.quote_list(key),
                assignments(updated_columns, "excluded.", "")
            ),
        }
    }

    pub(super) fn text_literal(&self, text: &str) -> String {
        self.literal(&TargetValue::Text(text.into()))
    }

    pub(super) fn literal(&self, target_value: &TargetValue<'_>) -> String {
        let mut out = String::new();
        self.write_literal(target_value, &mut out);
        out
    }

    /// Appends a literal that means the same whatever the session's settings for escapes are.
    pub(super) fn write_literal(&self, target_value: &TargetValue<'_>, out: &mut String) {
        let _ = match (target_value, self.dialect) {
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
            // Base64 is shorter than hexadecimal, and the size of a statement is limited.
            (TargetValue::Bytes(bytes), Dialect::MySql(_)) if bytes.len() > 1 << 20 => {
                write!(out, "FROM_BASE64('{}')", STANDARD.encode(bytes))
            }
            (TargetValue::Bytes(bytes), Dialect::MySql(_)) => write!(out, "X'{}'", hex::encode(bytes)),
            (TargetValue::Bytes(bytes), Dialect::Sqlite) => write!(out, "{}", SqliteBlob(bytes)),
        };
    }
}

/// Writes a field of PostgreSQL's `COPY` text format.
pub(super) fn write_copy_field(target_value: &TargetValue<'_>, out: &mut String) {
    let _ = match target_value {
        TargetValue::Null => out.write_str("\\N"),
        TargetValue::Integer(number) => write!(out, "{number}"),
        TargetValue::Real(number) => write!(out, "{number:?}"),
        TargetValue::Decimal(digits) => out.write_str(digits),
        TargetValue::Bytes(bytes) | TargetValue::InvalidText(bytes) => write!(out, "\\\\x{}", hex::encode(bytes)),
        TargetValue::Text(text) => {
            let mut unwritten_start = 0;
            for (offset, byte) in text.bytes().enumerate() {
                let escape = match byte {
                    b'\\' => "\\\\",
                    b'\t' => "\\t",
                    b'\n' => "\\n",
                    b'\r' => "\\r",
                    _ => continue,
                };
                out.push_str(&text[unwritten_start..offset]);
                out.push_str(escape);
                unwritten_start = offset + 1;
            }
            out.write_str(&text[unwritten_start..])
        }
    };
}

/// Writes `number` as a SQLite expression: an integer multiplied or divided by powers of two. That is exact, whereas
/// neither SQLite's parser nor every JSON parser reads all decimal floats exactly.
fn write_exact_float(number: f64, out: &mut String) -> std::fmt::Result {
    let sign = if number.is_sign_negative() { "-" } else { "" };
    if number.is_infinite() {
        // SQLite reads a literal that overflows as infinity.
        return write!(out, "{sign}9e999");
    }

    // Split the IEEE 754 double. A subnormal number has the exponent 0 and no implicit leading bit.
    let fraction = number.to_bits() & ((1 << 52) - 1);
    let biased_exponent = (number.to_bits() >> 52) & 0x7ff;
    let mantissa = if biased_exponent == 0 { fraction } else { fraction | (1 << 52) };
    if mantissa == 0 {
        return write!(out, "{sign}0.0");
    }

    // 1075 is the exponent's bias of 1023, plus the 52 bits of the fraction.
    let trailing_zeros = mantissa.trailing_zeros();
    let exponent = biased_exponent.max(1).cast_signed() - 1075 + i64::from(trailing_zeros);
    write!(out, "({sign}{}*1.0", mantissa >> trailing_zeros)?;

    // 2^62 is the largest power of two that fits an integer literal.
    let mut remaining_exponent = exponent.abs();
    while remaining_exponent > 0 {
        write!(out, "{}{}", if exponent < 0 { '/' } else { '*' }, 1_i64 << remaining_exponent.min(62))?;
        remaining_exponent -= 62;
    }
    out.write_str(")")
}

/// SQL for a BLOB. SQLite reads a literal above its length limit as NULL, and `zeroblob` turns that into an error.
struct SqliteBlob<'a>(&'a [u8]);

impl std::fmt::Display for SqliteBlob<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        /// A server with a lower limit could not store the ledger.
        const ALWAYS_FITS_BYTES: usize = 64;

        let Self(bytes) = self;
        match bytes.len() {
            ..=ALWAYS_FITS_BYTES => write!(out, "X'{}'", hex::encode(bytes)),
            length => write!(out, "coalesce(X'{}', zeroblob({length}))", hex::encode(bytes)),
        }
    }
}

/// Eight hexadecimal digits that stand for `text` in a name.
pub(super) fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text.as_bytes())[..4])
}

/// The longest start of `text` that has at most `max_bytes` bytes.
pub(super) fn truncate_to_bytes(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}
