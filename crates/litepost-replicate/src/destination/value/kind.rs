//! Which values a target type can hold.

use litepost_sql::dialect::Dialect;

use crate::destination::dialect::ServerProfile;

/// SQLite's type affinity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::destination) enum Affinity {
    Integer,
    Text,
    None,
    Real,
    Numeric,
}

impl Affinity {
    /// Applies SQLite's rules for the affinity of a declared type, in their order.
    pub(in crate::destination) fn of(declared: &str) -> Self {
        let declared = declared.to_ascii_lowercase();
        let contains_any = |parts: &[&str]| parts.iter().any(|part| declared.contains(part));
        match () {
            () if contains_any(&["int"]) => Self::Integer,
            () if contains_any(&["char", "clob", "text"]) => Self::Text,
            () if declared.is_empty() || contains_any(&["blob"]) => Self::None,
            () if contains_any(&["real", "floa", "doub"]) => Self::Real,
            () => Self::Numeric,
        }
    }
}

/// A type's name in lower case, and the numbers in its parentheses.
pub(in crate::destination) fn split_type(text: &str) -> (String, Vec<usize>) {
    let text = text.to_ascii_lowercase();
    let (before, rest) = text.split_once('(').unwrap_or((&text, ""));
    let (inside, after) = rest.rsplit_once(')').unwrap_or((rest, ""));
    let name = before.split_whitespace().chain(after.split_whitespace()).collect::<Vec<_>>().join(" ");
    (name, inside.split(',').filter_map(|number| number.trim().parse().ok()).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::destination) enum TypeKind {
    Integer {
        min: i64,
        max: i64,
    },
    Boolean,
    Double,
    Single,
    /// With precision and scale, if it has them.
    Decimal(Option<(usize, usize)>),
    /// At most `max` characters. A padded type is `char(n)`.
    Text {
        max: usize,
        padded: bool,
    },
    Bytes {
        max: usize,
        padded: bool,
    },
    Date,
    /// With this many fractional digits.
    Time(usize),
    Timestamp {
        digits: usize,
        has_time_zone: bool,
    },
    /// PostgreSQL's `interval`, from a number of microseconds.
    Interval,
    Uuid,
    Inet,
    /// A binary JSON type keeps the value, but not its spelling.
    Json {
        binary: bool,
    },
    /// PostgreSQL's enum, whose labels are known.
    Enum,
    /// PostgreSQL's array, from a JSON array or an array literal.
    Array,
    /// PostgreSQL's `tsvector`.
    SearchVector,
    /// A column of SQLite.
    Native(Affinity),
    /// Any other type: the server reads it from text.
    Other,
    /// A type that changes values in ways that are not checked.
    Lossy,
}

impl TypeKind {
    /// Classifies a type by its name and arguments, with the server's defaults for those that are left out.
    pub(in crate::destination) fn of(sql_type: &str, server: &ServerProfile) -> Self {
        if server.dialect == Dialect::Sqlite {
            return Self::Native(Affinity::of(sql_type));
        }

        let (name, arguments) = split_type(sql_type);
        let is_unsigned = name.contains(" unsigned");
        let name = name.replace(" unsigned", "").replace(" signed", "");
        let is_postgres = server.dialect == Dialect::Postgres;
        let first_argument = arguments.first().copied();
        // The fractional digits of a time.
        let digits = first_argument.unwrap_or(if is_postgres { 6 } else { 0 }).min(6);
        let integer_with_bits = |bits: u32| match (is_unsigned, i64::MAX >> (64 - bits)) {
            (true, max) => Self::Integer { min: 0, max: max.saturating_mul(2).saturating_add(1) },
            (false, max) => Self::Integer { min: -max - 1, max },
        };

        match name.as_str() {
            "tinyint" if first_argument == Some(1) => Self::Boolean,
            "tinyint" => integer_with_bits(8),
            "smallint" | "int2" => integer_with_bits(16),
            "mediumint" => integer_with_bits(24),
            "integer" | "int" | "int4" => integer_with_bits(32),
            "bigint" | "int8" => integer_with_bits(64),
            "boolean" | "bool" => Self::Boolean,
            // MySQL's `float(M,D)` rounds to D places.
            "double" | "double precision" | "float" | "real" if arguments.len() > 1 => Self::Lossy,
            "float" if first_argument.map_or(is_postgres, |bits| bits > 24) => Self::Double,
            "real" if !is_postgres => Self::Double,
            "double" | "double precision" | "float8" => Self::Double,
            "float4" | "real" | "float" if is_postgres => Self::Single,
            // A negative scale rounds to tens or more.
            "numeric" | "decimal" | "dec" if sql_type.contains('-') => Self::Lossy,
            "numeric" | "decimal" | "dec" => {
                let precision = first_argument.or((!is_postgres).then_some(10));
                Self::Decimal(precision.map(|precision| (precision, arguments.get(1).copied().unwrap_or(0))))
            }
            "text" | "tinytext" | "mediumtext" | "longtext" => Self::Text { max: usize::MAX, padded: false },
            "varchar" | "character varying" => Self::Text { max: first_argument.unwrap_or(usize::MAX), padded: false },
            "char" | "character" | "bpchar" => Self::Text { max: first_argument.unwrap_or(1), padded: true },
            "bytea" | "blob" | "tinyblob" | "mediumblob" | "longblob" => Self::Bytes { max: usize::MAX, padded: false },
            "varbinary" | "binary" => Self::Bytes { max: first_argument.unwrap_or(1), padded: name == "binary" },
            "date" => Self::Date,
            "time" | "time without time zone" => Self::Time(digits),
            "datetime" | "timestamp" | "timestamp without time zone" => {
                Self::Timestamp { digits, has_time_zone: false }
            }
            "timestamptz" | "timestamp with time zone" => Self::Timestamp { digits, has_time_zone: true },
            "interval" if arguments.is_empty() => Self::Interval,
            "uuid" => Self::Uuid,
            "inet" => Self::Inet,
            // MariaDB reports its JSON type as `longtext`, so MySQL's is the only one seen after a table exists.
            "json" => Self::Json { binary: !is_postgres },
            "jsonb" => Self::Json { binary: true },
            "float" | "money" | "name" | "\"char\"" | "year" | "bit" | "set" | "timetz" | "time with time zone" => {
                Self::Lossy
            }
            _ if name.starts_with("interval") || name.contains("serial") || name.contains("zerofill") => Self::Lossy,
            "tsvector" => Self::SearchVector,
            _ if name.ends_with("[]") => Self::Array,
            _ => Self::Other,
        }
    }

    /// Whether equal values are always equal keys, and different values different ones.
    pub(in crate::destination) fn can_be_key(self) -> bool {
        !matches!(self, Self::Other | Self::Lossy | Self::Json { .. } | Self::Array | Self::SearchVector)
    }
}
