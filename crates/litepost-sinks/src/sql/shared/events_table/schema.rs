//! The columns of an events table: creates the table, or checks an existing one.
//!
//! Invariant: an existing table is never altered. One that does not fit makes the destination unavailable, which costs
//! no event an attempt.

use litepost_core::{BindValue, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::Dialect;
use litepost_sql::ledger::{integer, text};

use super::EventsTable;
use crate::inspect::InspectionFinding;
use crate::sql::shared::SchemaConnection;

/// A column's type in each database, and the types that an existing table may have instead.
#[derive(Clone, Copy)]
struct ColumnTypeNames {
    sqlite: &'static str,
    postgres: &'static str,
    mysql: &'static str,
    accepted: &'static [&'static [&'static str]],
}

const TEXTS: &[&str] = &["text", "varchar", "character", "mediumtext", "longtext"];
const TEXT: ColumnTypeNames =
    ColumnTypeNames { sqlite: "TEXT", postgres: "text", mysql: "longtext", accepted: &[TEXTS] };
const INTEGER: ColumnTypeNames = ColumnTypeNames {
    sqlite: "INTEGER",
    postgres: "bigint",
    mysql: "bigint",
    accepted: &[&["bigint", "integer", "int"]],
};
const BYTES: ColumnTypeNames = ColumnTypeNames {
    sqlite: "BLOB",
    postgres: "bytea",
    mysql: "longblob",
    accepted: &[&["bytea", "blob", "mediumblob", "longblob", "varbinary"]],
};
const JSON: ColumnTypeNames =
    ColumnTypeNames { sqlite: "TEXT", postgres: "jsonb", mysql: "json", accepted: &[&["json", "jsonb"], TEXTS] };
const TIME: ColumnTypeNames = ColumnTypeNames {
    sqlite: "TEXT",
    postgres: "timestamptz",
    mysql: "datetime(3)",
    accepted: &[&["timestamp", "datetime"], TEXTS],
};

#[derive(Clone, Copy)]
pub(super) struct ExpectedColumn {
    name: &'static str,
    kind: ColumnTypeNames,
    nullable: bool,
}

pub(super) const COLUMNS: [ExpectedColumn; 13] = [
    ExpectedColumn::required("origin", ColumnTypeNames { mysql: "varchar(64)", ..TEXT }),
    ExpectedColumn::required("epoch", INTEGER),
    ExpectedColumn::required("seq", INTEGER),
    ExpectedColumn::required("id", ColumnTypeNames { accepted: &[&["uuid"], TEXTS], ..TEXT }),
    ExpectedColumn::required("topic", TEXT),
    ExpectedColumn::optional("key", TEXT),
    ExpectedColumn::required("type", TEXT),
    ExpectedColumn::required("payload", BYTES),
    ExpectedColumn::optional("payload_json", JSON),
    // These two types keep any JSON text unchanged.
    ExpectedColumn::optional("headers", ColumnTypeNames { postgres: "json", mysql: "longtext", ..JSON }),
    ExpectedColumn::optional("version", INTEGER),
    ExpectedColumn::optional("source", TEXT),
    ExpectedColumn::required("created_at", TIME),
];

impl ExpectedColumn {
    const fn required(name: &'static str, kind: ColumnTypeNames) -> Self {
        Self { name, kind, nullable: false }
    }

    const fn optional(name: &'static str, kind: ColumnTypeNames) -> Self {
        Self { name, kind, nullable: true }
    }

    pub(super) fn quoted(&self, dialect: Dialect) -> String {
        dialect.quote(self.name).unwrap_or_default()
    }

    fn type_in(&self, dialect: Dialect) -> &'static str {
        match dialect {
            Dialect::Sqlite => self.kind.sqlite,
            Dialect::Postgres => self.kind.postgres,
            Dialect::MySql(_) => self.kind.mysql,
        }
    }

    fn accepts(&self, declared: &str, dialect: Dialect) -> bool {
        let base = declared.split(['(', ' ']).next().unwrap_or_default();
        let drops_milliseconds = matches!(base, "timestamp" | "datetime")
            && (["(0)", "(1)", "(2)"].iter().any(|digits| declared.contains(digits))
                || (matches!(dialect, Dialect::MySql(_)) && base == declared));
        let is_untyped = dialect == Dialect::Sqlite && matches!(base, "" | "any");
        is_untyped || (!drops_milliseconds && self.kind.accepted.iter().any(|types| types.contains(&base)))
    }
}

struct ExistingColumn {
    name: String,
    declared: String,
    not_null: bool,
    has_default: bool,
}

impl EventsTable {
    /// Creates the table if it is missing, and fails unless events can be stored in it.
    pub(crate) async fn prepare(&self, target: &mut impl SchemaConnection) -> Result<(), Unavailable> {
        let mut found = self.columns(target).await?;
        if found.is_empty() && self.auto_schema {
            let created = target.tell(&self.ddl(), &[]).await;
            // Another lane may have created it meanwhile.
            match (created, self.columns(target).await) {
                (_, Ok(columns)) if !columns.is_empty() => found = columns,
                (Err(fault), _) => return Err(self.failure("created", fault)),
                (Ok(()), columns) => found = columns?,
            }
        }
        self.obstacle(&found).map_or(Ok(()), |InspectionFinding { message, hint, .. }| {
            Err(Unavailable::new(UnavailableKind::Denied, format!("{message}; {hint}")))
        })
    }

    /// What [`Self::prepare`] would do.
    pub(crate) async fn inspect(&self, target: &mut impl SchemaConnection) -> Result<InspectionFinding, Unavailable> {
        let found = self.columns(target).await?;
        let usable = || InspectionFinding::found(format!("the events table {}", self.name));
        Ok(if found.is_empty() { self.when_missing() } else { self.obstacle(&found).unwrap_or_else(usable) })
    }

    /// The finding for a database without the table.
    pub(crate) fn when_missing(&self) -> InspectionFinding {
        let columns = COLUMNS.map(|column| column.name).join(", ");
        let creates = || InspectionFinding::creates(format!("the events table {} ({columns})", self.name));
        self.obstacle(&[]).filter(|_| !self.auto_schema).unwrap_or_else(creates)
    }

    fn obstacle(&self, found: &[ExistingColumn]) -> Option<InspectionFinding> {
        if found.is_empty() {
            let hint = format!("set auto_schema = true, or run: {}", self.ddl());
            return Some(InspectionFinding::broken(format!("the events table {} does not exist", self.name), hint));
        }
        let mut faults = Vec::new();
        for column in &COLUMNS {
            let name = column.name;
            match found.iter().find(|other| other.name == name) {
                None => faults.push(format!("{name} is missing")),
                Some(other) if !column.accepts(&other.declared, self.dialect) => {
                    faults.push(format!("{name} is {} instead of {}", other.declared, column.type_in(self.dialect)));
                }
                Some(other) if other.not_null && column.nullable => faults.push(format!("{name} must allow NULL")),
                Some(_) => {}
            }
        }
        let extra = found.iter().filter(|other| COLUMNS.iter().all(|column| column.name != other.name));
        let required = extra.filter(|other| other.not_null && !other.has_default);
        faults.extend(required.map(|other| format!("{} needs a default", other.name)));
        (!faults.is_empty()).then(|| {
            let message = format!("the table {} cannot store events: {}", self.name, faults.join(", "));
            InspectionFinding::broken(message, "change its columns, or set events_table to another name")
        })
    }

    fn ddl(&self) -> String {
        let dialect = self.dialect;
        let columns = COLUMNS.map(|column| {
            let constraint = if column.nullable { "" } else { " NOT NULL" };
            format!("{} {}{constraint}", column.quoted(dialect), column.type_in(dialect))
        });
        let options = match dialect {
            Dialect::MySql(_) => " ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
            _ => "",
        };
        let (table, columns) = (&self.quoted, columns.join(", "));
        format!("CREATE TABLE IF NOT EXISTS {table} ({columns}, PRIMARY KEY (origin, epoch, seq)){options}")
    }

    /// The table's columns; none if it does not exist.
    async fn columns(&self, target: &mut impl SchemaConnection) -> Result<Vec<ExistingColumn>, Unavailable> {
        let value = |name: &str| BindValue::Text(name.to_owned());
        let (sql, values) = match self.dialect {
            Dialect::Sqlite => (
                "SELECT lower(name), type, \"notnull\", dflt_value IS NOT NULL OR (pk AND upper(type) = 'INTEGER')
                 FROM pragma_table_info(?1)",
                vec![value(&self.name)],
            ),
            Dialect::Postgres => (
                "SELECT attname::text, format_type(atttypid, atttypmod), attnotnull::int::bigint,
                   (atthasdef OR attidentity <> '')::int::bigint
                 FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped",
                vec![value(&self.quoted)],
            ),
            Dialect::MySql(_) => (
                "SELECT lower(column_name), column_type, is_nullable = 'NO',
                   column_default IS NOT NULL OR coalesce(extra, '') <> ''
                 FROM information_schema.columns WHERE table_schema = coalesce(?, DATABASE()) AND table_name = ?",
                match self.name.split_once('.') {
                    Some((schema, table)) => vec![value(schema), value(table)],
                    None => vec![BindValue::Null, value(&self.name)],
                },
            ),
        };
        let rows = target.ask(sql, &values).await.map_err(|fault| self.failure("inspected", fault))?;
        let column = |row: &Vec<BindValue>| ExistingColumn {
            name: text(row.first()),
            declared: text(row.get(1)).to_lowercase(),
            not_null: integer(row.get(2)) != 0,
            has_default: integer(row.get(3)) != 0,
        };
        Ok(rows.iter().map(column).collect())
    }

    fn failure(&self, action: &str, fault: SqlFault) -> Unavailable {
        match fault {
            SqlFault::Unavailable(why) => why,
            SqlFault::Rejected(why) => Unavailable::new(
                UnavailableKind::Denied,
                format!("the events table {} cannot be {action}: {} ({})", self.name, why.message, why.code),
            ),
        }
    }
}
