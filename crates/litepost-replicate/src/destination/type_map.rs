//! Chooses a target type for each column.
//!
//! SQLite enforces neither widths nor lengths, so the types are as wide as its storage classes unless a framework needs
//! more exact ones. Where applications store different things under one declared type, existing values decide.

use litepost_sql::dialect::{Dialect, MYSQL};

use super::dialect::ServerProfile;
use super::tokens::{self, Token};
use super::value::{Affinity, ColumnCodec, TimeUnit, TypeKind, split_type};
use super::{ReplicaSchema, refused};
use crate::Error;
use crate::table::{Column, Table};

/// InnoDB's limit for a key is 3,072 bytes, and it reserves four for each character.
const MYSQL_KEY_CHARS: usize = 768;
/// Foreign keys that are followed to find a column's type.
const PARENTS_MAX: usize = 8;

/// What a declared type is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TypeFamily {
    Boolean,
    Integer,
    Real,
    Decimal,
    Text,
    Blob,
    Date,
    Time,
    Timestamp,
    Json,
    Uuid,
    Untyped,
    Unknown,
}

fn family(declared: &str) -> TypeFamily {
    match split_type(declared).0.as_str() {
        "bool" | "boolean" => TypeFamily::Boolean,
        "decimal" | "numeric" | "dec" | "number" | "money" => TypeFamily::Decimal,
        "date" => TypeFamily::Date,
        "time" => TypeFamily::Time,
        "json" | "jsonb" => TypeFamily::Json,
        "uuid" | "guid" => TypeFamily::Uuid,
        "" | "any" => TypeFamily::Untyped,
        "bytea" | "binary" | "varbinary" => TypeFamily::Blob,
        "point" | "interval" => TypeFamily::Unknown,
        name if name.starts_with("datetime") || name.starts_with("timestamp") => TypeFamily::Timestamp,
        _ => match Affinity::of(declared) {
            Affinity::Integer => TypeFamily::Integer,
            Affinity::Text => TypeFamily::Text,
            Affinity::None => TypeFamily::Blob,
            Affinity::Real => TypeFamily::Real,
            Affinity::Numeric => TypeFamily::Unknown,
        },
    }
}

/// Whether existing values take part in the choice.
pub(super) fn depends_on_values(column: &Column) -> bool {
    !matches!(
        family(&column.declared),
        TypeFamily::Boolean | TypeFamily::Integer | TypeFamily::Real | TypeFamily::Text | TypeFamily::Json
    )
}

/// Whether `text` can only be read as the name of a type.
pub(super) fn is_type_name(text: &str) -> bool {
    const LATER_WORDS: [&str; 10] =
        ["precision", "varying", "with", "without", "time", "zone", "unsigned", "signed", "int", "integer"];
    let plain = text.chars().all(|c| c.is_ascii_alphanumeric() || " _.,()".contains(c));
    let tokens = tokens::split(text);
    let rest = match &tokens[..] {
        [Token::Word(_), dot, Token::Word(_), rest @ ..] if dot.is(".") => rest,
        [Token::Word(_), rest @ ..] => rest,
        _ => return false,
    };
    let is_later = |token: &&Token| LATER_WORDS.iter().any(|word| token.is(word));
    let is_number = |token: &Token| matches!(token, Token::Number(digits) if digits.parse::<u32>().is_ok());
    let rest = &rest[rest.iter().take_while(is_later).count()..];
    let rest = match tokens::enclosed(rest) {
        Some([size]) if is_number(size) => &rest[3..],
        Some([precision, comma, scale]) if is_number(precision) && comma.is(",") && is_number(scale) => &rest[5..],
        _ => rest,
    };
    plain && rest.iter().all(|token| is_later(&token))
}

/// The type map for one source and one target.
pub(super) struct TypeMap<'a> {
    pub(super) engine: &'a ServerProfile,
    pub(super) schema: &'a ReplicaSchema,
    /// The type that was chosen earlier for a table's column.
    pub(super) previous: &'a dyn Fn(&Table, &Column) -> Option<String>,
}

impl TypeMap<'_> {
    pub(super) fn choose(&self, table: &Table, at: usize) -> Result<String, Error> {
        self.follow(table, at, PARENTS_MAX)
    }

    pub(super) fn codec(&self, table: &Table, at: usize, sql_type: &str) -> ColumnCodec {
        let mut codec = ColumnCodec::new(self.engine, &table.columns[at], table.key.contains(&at), sql_type);
        if matches!(codec.kind, TypeKind::Timestamp { .. })
            && (self.schema.is_prisma() || table.inbox_time() == Some(at))
        {
            codec.unit.get_or_insert(TimeUnit::Millis);
        }
        codec.ties_to_even = self.schema.is_django();
        codec.is_django_decimal = codec.ties_to_even && family(&table.columns[at].declared) == TypeFamily::Decimal;
        codec
    }

    fn follow(&self, table: &Table, at: usize, parents: usize) -> Result<String, Error> {
        let column = &table.columns[at];
        if let Some(chosen) = &column.target_type {
            let chosen = TimeUnit::split(chosen).0;
            let element = chosen.strip_suffix("[]").filter(|_| self.engine.dialect == Dialect::Postgres);
            if !is_type_name(element.unwrap_or(chosen)) {
                let message = format!("the type chosen for {}.{} is not a type name", table.name, column.name);
                return Err(refused(message, "give only a type, such as numeric(12,2), without constraints"));
            }
            return Ok(chosen.trim().to_owned());
        }
        if self.engine.dialect == Dialect::Sqlite {
            return Ok(self.sqlite(table, at));
        }
        // A foreign key needs the same type on both sides. MySQL's keys have their own length limit.
        if let Some((parent, referenced)) = self.parent(table, column).filter(|_| parents > 0) {
            let inherited = self.follow(parent, referenced, parents - 1)?;
            let sized = self.engine.dialect == MYSQL && inherited.starts_with("var") && table.key.contains(&at);
            let (name, size) = split_type(&inherited);
            return Ok(match size.first() {
                Some(size) if sized => format!("{name}({})", key_share(table).min(*size)),
                _ => inherited,
            });
        }
        let candidates =
            if self.engine.dialect == Dialect::Postgres { self.postgres(table, at) } else { self.mysql(table, at) };
        let samples = self.schema.samples(table, at);
        let fits = |sql_type: &str, may_convert: bool| {
            let mut codec = self.codec(table, at, sql_type);
            codec.converts &= may_convert;
            // No other type would hold a time with nanoseconds any better.
            if matches!(codec.kind, TypeKind::Time(_) | TypeKind::Timestamp { .. }) {
                codec.allow_rounding();
            }
            samples.iter().all(|value| codec.encode(value).is_ok())
        };
        let previous = (self.previous)(table, column).filter(|previous| candidates.contains(previous));
        let kept = previous.as_ref().filter(|previous| fits(previous, true));
        let chosen = kept.or_else(|| candidates.iter().find(|candidate| fits(candidate, false))).or(previous.as_ref());
        Ok(chosen.unwrap_or(&candidates[0]).clone())
    }

    /// The column that `column` refers to, if both are declared alike.
    fn parent(&self, table: &Table, column: &Column) -> Option<(&Table, usize)> {
        table.foreign_keys.iter().find_map(|key| {
            let place = key.columns.iter().position(|name| name.eq_ignore_ascii_case(&column.name))?;
            let (parent, name) = (self.schema.table(&key.parent)?, key.parent_columns.get(place)?);
            let at = parent.columns.iter().position(|other| other.name.eq_ignore_ascii_case(name))?;
            let own = family(&column.declared);
            (own == TypeFamily::Untyped || own == family(&parent.columns[at].declared)).then_some((parent, at))
        })
    }

    fn sqlite(&self, table: &Table, at: usize) -> String {
        let declared = table.columns[at].declared.trim();
        let is_rowid = table.key == [at] && declared.eq_ignore_ascii_case("integer");
        match Affinity::of(declared) {
            // As INTEGER the key would become the rowid, which holds only integers.
            _ if is_rowid && !table.key_is_rowid && (self.engine.is_libsql || !table.without_rowid) => "INT",
            _ if declared.is_empty() || is_type_name(declared) => declared,
            Affinity::Integer => "INT",
            Affinity::Text => "TEXT",
            Affinity::None => "BLOB",
            Affinity::Real => "REAL",
            Affinity::Numeric => "NUMERIC",
        }
        .to_owned()
    }

    /// The possible types, the usual one first.
    fn postgres(&self, table: &Table, at: usize) -> Vec<String> {
        const DOUBLE: &str = "double precision";
        let column = &table.columns[at];
        let (name, numbers) = split_type(&column.declared);
        let (django, is_key) = (self.schema.is_django(), table.key.contains(&at));
        let names: &[&str] = match (family(&column.declared), &numbers[..]) {
            (TypeFamily::Boolean, _) => &["boolean"],
            (TypeFamily::Integer, _) if table.inbox_time() == Some(at) => &["timestamptz"],
            (TypeFamily::Integer, _) => &["bigint"],
            (TypeFamily::Real, _) => &[DOUBLE],
            (TypeFamily::Decimal, &[precision @ 1..=1000, scale]) if scale <= precision => {
                return vec![format!("numeric({precision},{scale})")];
            }
            (TypeFamily::Decimal, _) => &["numeric"],
            (TypeFamily::Text, [32]) if django && name == "char" => &["uuid"],
            (TypeFamily::Text, [15 | 39]) if django && name == "char" => &["inet"],
            (TypeFamily::Text, &[length @ 1..=10_000_000]) if django => return vec![format!("varchar({length})")],
            (TypeFamily::Text, _)
                if django && !is_key && table.checks.iter().any(|check| is_json_check(check, column)) =>
            {
                &["jsonb"]
            }
            (TypeFamily::Json, _) if !is_key => {
                if name == "jsonb" {
                    &["jsonb"]
                } else {
                    &["json"]
                }
            }
            (TypeFamily::Text | TypeFamily::Json, _) => &["text"],
            (TypeFamily::Blob, _) => &["bytea", "text"],
            (TypeFamily::Date, _) => &["date", "timestamp", "bigint"],
            (TypeFamily::Time, _) if django => &["time"],
            (TypeFamily::Timestamp, _) if django => &["timestamptz"],
            // One instant has many spellings, which are different keys in SQLite.
            (TypeFamily::Time | TypeFamily::Timestamp, _) if is_key => &["text", "bigint", DOUBLE],
            (TypeFamily::Time, _) => &["time", "bigint"],
            (TypeFamily::Timestamp, _) if name.ends_with("tz") || name.ends_with("with time zone") => {
                &["timestamptz", "bigint", DOUBLE]
            }
            (TypeFamily::Timestamp, _) => &["timestamp", "timestamptz", "bigint", DOUBLE],
            (TypeFamily::Uuid, _) if is_key => &["uuid", "bytea", "text"],
            (TypeFamily::Uuid, _) => &["uuid"],
            (TypeFamily::Untyped | TypeFamily::Unknown, _) => &["text", "bigint", DOUBLE, "bytea"],
        };
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn mysql(&self, table: &Table, at: usize) -> Vec<String> {
        let column = &table.columns[at];
        let numbers = split_type(&column.declared).1;
        let (django, is_key) = (self.schema.is_django(), table.key.contains(&at));
        let mut parts = table.indexes.iter().filter(|index| index.unique).flat_map(|index| &index.parts);
        let is_unique = parts.any(|part| part.column.as_ref() == Some(&column.name));
        let length = numbers.first().copied().filter(|length| (1..=MYSQL_KEY_CHARS).contains(length));
        let (text, bytes) = match length {
            _ if is_key => {
                let share = key_share(table);
                let length = length.filter(|_| django).map_or(share, |length| length.min(share));
                (format!("varchar({length})"), format!("varbinary({})", share * 4))
            }
            Some(length) if django || is_unique => (format!("varchar({length})"), "longblob".to_owned()),
            _ => ("longtext".to_owned(), "longblob".to_owned()),
        };
        let names: &[&str] = match (family(&column.declared), &numbers[..]) {
            (TypeFamily::Boolean, _) => &["boolean"],
            (TypeFamily::Integer, _) => &["bigint"],
            (TypeFamily::Real, _) => &["double"],
            (TypeFamily::Decimal, &[precision @ 1..=65, scale @ 0..=30]) if scale <= precision => {
                return vec![format!("decimal({precision},{scale})")];
            }
            (TypeFamily::Decimal, _) => &["decimal(65,30)", "double"],
            (TypeFamily::Text | TypeFamily::Json, _) => &[&text],
            (TypeFamily::Blob, _) => &[&bytes, &text],
            (TypeFamily::Uuid, _) => &["varchar(36)", "varbinary(16)"],
            (TypeFamily::Date, _) => &["date", "datetime(6)", "bigint"],
            (TypeFamily::Time | TypeFamily::Timestamp, _) if is_key && !django => &["varchar(64)", "bigint", "double"],
            (TypeFamily::Time, _) => &["time(6)", "bigint"],
            (TypeFamily::Timestamp, _) => &["datetime(6)", "bigint", "double"],
            (TypeFamily::Untyped | TypeFamily::Unknown, _) => &[&text, "bigint", "double", &bytes],
        };
        names.iter().map(|name| (*name).to_owned()).collect()
    }
}

/// The characters that each text column of a MySQL key may have.
fn key_share(table: &Table) -> usize {
    let is_small = |at: &&usize| {
        matches!(family(&table.columns[**at].declared), TypeFamily::Boolean | TypeFamily::Integer | TypeFamily::Real)
    };
    let small = table.key.iter().filter(is_small).count();
    MYSQL_KEY_CHARS.saturating_sub(2 * small) / (table.key.len() - small).max(1)
}

/// Whether `check` is the constraint that Django gives a `JSONField`.
pub(super) fn is_json_check(check: &str, column: &Column) -> bool {
    let tokens: Vec<Token> =
        tokens::split(check).into_iter().filter(|token| !token.is("(") && !token.is(")")).collect();
    let is_column = |token: &Token| token.name() == Some(column.name.as_str());
    matches!(&tokens[..], [valid, first, or, second, is, null]
        if valid.is("json_valid") && is_column(first) && or.is("or") && is_column(second) && is.is("is") && null.is("null"))
}
