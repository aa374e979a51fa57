//! The columns of an events table: creates the table, or checks an existing one.
//!
//! Invariant: an existing table is never altered. One that does not fit makes the destination unavailable, which costs
//! no event an attempt.

use litepost_core::{BindValue, Unavailable, UnavailableKind, hint};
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

const TEXT_TYPES: &[&str] = &["text", "varchar", "character", "mediumtext", "longtext"];
const TEXT: ColumnTypeNames =
    ColumnTypeNames { sqlite: "TEXT", postgres: "text", mysql: "longtext", accepted: &[TEXT_TYPES] };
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
    ColumnTypeNames { sqlite: "TEXT", postgres: "jsonb", mysql: "json", accepted: &[&["json", "jsonb"], TEXT_TYPES] };
const TIME: ColumnTypeNames = ColumnTypeNames {
    sqlite: "TEXT",
    postgres: "timestamptz",
    mysql: "datetime(3)",
    accepted: &[&["timestamp", "datetime"], TEXT_TYPES],
};

#[derive(Clone, Copy)]
pub(super) struct ExpectedColumn {
    name: &'static str,
    type_names: ColumnTypeNames,
    nullable: bool,
}

pub(super) const COLUMNS: [ExpectedColumn; 13] = [
    ExpectedColumn::required("origin", ColumnTypeNames { mysql: "varchar(64)", ..TEXT }),
    ExpectedColumn::required("epoch", INTEGER),
    ExpectedColumn::required("seq", INTEGER),
    ExpectedColumn::required("id", ColumnTypeNames { accepted: &[&["uuid"], TEXT_TYPES], ..TEXT }),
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
    const fn required(name: &'static str, type_names: ColumnTypeNames) -> Self {
        Self { name, type_names, nullable: false }
    }

    const fn optional(name: &'static str, type_names: ColumnTypeNames) -> Self {
        Self { name, type_names, nullable: true }
    }

    pub(super) fn quoted_name(&self, dialect: Dialect) -> String {
        dialect.quote(self.name).unwrap_or_default()
    }

    fn type_in(&self, dialect: Dialect) -> &'static str {
        match dialect {
            Dialect::Sqlite => self.type_names.sqlite,
            Dialect::Postgres => self.type_names.postgres,
            Dialect::MySql(_) => self.type_names.mysql,
        }
    }

    /// Whether an existing column with this type can store the column's values.
    fn accepts(&self, declared_type: &str, dialect: Dialect) -> bool {
        let base_type = declared_type.split(['(', ' ']).next().unwrap_or_default();
        // In MySQL, a time type without a precision has whole seconds.
        let drops_milliseconds = matches!(base_type, "timestamp" | "datetime")
            && (["(0)", "(1)", "(2)"].iter().any(|digits| declared_type.contains(digits))
                || (matches!(dialect, Dialect::MySql(_)) && base_type == declared_type));
        let is_untyped = dialect == Dialect::Sqlite && matches!(base_type, "" | "any");

        is_untyped || (!drops_milliseconds && self.type_names.accepted.iter().any(|types| types.contains(&base_type)))
    }
}

struct ExistingColumn {
    name: String,
    declared_type: String,
    not_null: bool,
    has_default: bool,
}

impl EventsTable {
    /// Creates the table if it is missing, and fails unless events can be stored in it.
    pub(crate) async fn prepare(&self, connection: &mut impl SchemaConnection) -> Result<(), Unavailable> {
        let mut existing_columns = self.read_columns(connection).await?;
        if existing_columns.is_empty() && self.auto_schema {
            let create_result = connection.tell(&self.create_table_sql(), &[]).await;
            // Another lane may have created it meanwhile.
            match (create_result, self.read_columns(connection).await) {
                (_, Ok(columns)) if !columns.is_empty() => existing_columns = columns,
                (Err(fault), _) => return Err(self.to_outage("created", fault)),
                (Ok(()), columns) => existing_columns = columns?,
            }
        }

        match self.find_obstacle(&existing_columns) {
            Some(InspectionFinding { message, hint, .. }) => {
                Err(Unavailable::new(UnavailableKind::Denied, message).with_hint(hint!("; {hint}")))
            }
            None => Ok(()),
        }
    }

    /// What [`Self::prepare`] would do.
    pub(crate) async fn inspect(
        &self,
        connection: &mut impl SchemaConnection,
    ) -> Result<InspectionFinding, Unavailable> {
        let existing_columns = self.read_columns(connection).await?;
        let usable_finding = || InspectionFinding::found(format!("the events table {}", self.name));
        Ok(if existing_columns.is_empty() {
            self.when_missing()
        } else {
            self.find_obstacle(&existing_columns).unwrap_or_else(usable_finding)
        })
    }

    /// The finding for a database without the table.
    pub(crate) fn when_missing(&self) -> InspectionFinding {
        let columns = COLUMNS.map(|column| column.name).join(", ");
        let creation_finding = || InspectionFinding::creates(format!("the events table {} ({columns})", self.name));
        // No columns stand for a missing table, which is an obstacle only without `auto_schema`.
        self.find_obstacle(&[]).filter(|_| !self.auto_schema).unwrap_or_else(creation_finding)
    }

    /// Why a table with these columns cannot store events; `None` if it can.
    fn find_obstacle(&self, existing_columns: &[ExistingColumn]) -> Option<InspectionFinding> {
        if existing_columns.is_empty() {
            let hint = format!("set auto_schema = true, or run: {}", self.create_table_sql());
            return Some(InspectionFinding::broken(format!("the events table {} does not exist", self.name), hint));
        }

        let mut faults = Vec::new();
        for column in &COLUMNS {
            let name = column.name;
            match existing_columns.iter().find(|existing| existing.name == name) {
                None => faults.push(format!("{name} is missing")),
                Some(existing) if !column.accepts(&existing.declared_type, self.dialect) => {
                    faults.push(format!(
                        "{name} is {} instead of {}",
                        existing.declared_type,
                        column.type_in(self.dialect)
                    ));
                }
                Some(existing) if existing.not_null && column.nullable => {
                    faults.push(format!("{name} must allow NULL"));
                }
                Some(_) => {}
            }
        }

        // The INSERT gives no value to any other column.
        let extra_columns =
            existing_columns.iter().filter(|existing| COLUMNS.iter().all(|column| column.name != existing.name));
        let required_columns = extra_columns.filter(|existing| existing.not_null && !existing.has_default);
        faults.extend(required_columns.map(|existing| format!("{} needs a default", existing.name)));

        (!faults.is_empty()).then(|| {
            let message = format!("the table {} cannot store events: {}", self.name, faults.join(", "));
            InspectionFinding::broken(message, "change its columns, or set events_table to another name")
        })
    }

    fn create_table_sql(&self) -> String {
        let dialect = self.dialect;
        let columns = COLUMNS.map(|column| {
            let constraint = if column.nullable { "" } else { " NOT NULL" };
            format!("{} {}{constraint}", column.quoted_name(dialect), column.type_in(dialect))
        });
        let options = match dialect {
            Dialect::MySql(_) => " ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
            _ => "",
        };

        let table = &self.quoted_name;
        let columns = columns.join(", ");
        format!("CREATE TABLE IF NOT EXISTS {table} ({columns}, PRIMARY KEY (origin, epoch, seq)){options}")
    }

    /// The table's columns; none if it does not exist.
    async fn read_columns(&self, connection: &mut impl SchemaConnection) -> Result<Vec<ExistingColumn>, Unavailable> {
        let text_value = |name: &str| BindValue::Text(name.to_owned());
        let (sql, values) = match self.dialect {
            Dialect::Sqlite => (
                "SELECT lower(name), type, \"notnull\", dflt_value IS NOT NULL OR (pk AND upper(type) = 'INTEGER')
                 FROM pragma_table_info(?1)",
                vec![text_value(&self.name)],
            ),
            Dialect::Postgres => (
                "SELECT attname::text, format_type(atttypid, atttypmod), attnotnull::int::bigint,
                   (atthasdef OR attidentity <> '')::int::bigint
                 FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped",
                vec![text_value(&self.quoted_name)],
            ),
            Dialect::MySql(_) => (
                "SELECT lower(column_name), column_type, is_nullable = 'NO',
                   column_default IS NOT NULL OR coalesce(extra, '') <> ''
                 FROM information_schema.columns WHERE table_schema = coalesce(?, DATABASE()) AND table_name = ?",
                match self.name.split_once('.') {
                    Some((schema, table)) => vec![text_value(schema), text_value(table)],
                    None => vec![BindValue::Null, text_value(&self.name)],
                },
            ),
        };

        let rows = connection.ask(sql, &values).await.map_err(|fault| self.to_outage("inspected", fault))?;
        let decode_column = |row: &Vec<BindValue>| ExistingColumn {
            name: text(row.first()),
            declared_type: text(row.get(1)).to_lowercase(),
            not_null: integer(row.get(2)) != 0,
            has_default: integer(row.get(3)) != 0,
        };
        Ok(rows.iter().map(decode_column).collect())
    }

    /// Describes a failure of the table's own statements. `action` completes "cannot be …".
    fn to_outage(&self, action: &str, fault: SqlFault) -> Unavailable {
        match fault {
            SqlFault::Unavailable(outage) => outage,
            SqlFault::Rejected(rejection) => Unavailable::new(
                UnavailableKind::Denied,
                format!(
                    "the events table {} cannot be {action}: {} ({})",
                    self.name, rejection.message, rejection.code
                ),
            ),
        }
    }
}
