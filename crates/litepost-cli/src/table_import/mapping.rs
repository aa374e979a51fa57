//! Finds the table and the meaning of its columns.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use litepost_store::quote::identifier;
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

use crate::failure::CommandError;
use crate::hints::quoted;

/// The flags that describe the table.
#[derive(Clone, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Status-column outbox")]
pub(crate) struct MappingArgs {
    /// The table; by default the one with "outbox" in its name
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Read a field from this column, or from none with FIELD=; repeatable
    #[arg(long, value_name = "FIELD=COLUMN", value_delimiter = ',', value_parser = assignment)]
    column: Vec<(ColumnRole, String)>,
    /// The topic of all events, instead of a column
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Statuses of pending and in-flight rows [default: pending,publishing]
    #[arg(long, value_name = "STATUS", value_delimiter = ',', allow_negative_numbers = true)]
    pending: Vec<String>,
    /// Statuses of published rows; imported rows get the first [default: published]
    #[arg(long, value_name = "STATUS", value_delimiter = ',', allow_negative_numbers = true)]
    published: Vec<String>,
    /// Statuses of rows that become dead letters [default: failed]
    #[arg(long, value_name = "STATUS", value_delimiter = ',', allow_negative_numbers = true)]
    failed: Vec<String>,
}

impl MappingArgs {
    pub(crate) fn for_table(self, table: &str) -> Self {
        Self { table: Some(table.to_owned()), ..self }
    }

    /// The flags as they are typed in a shell.
    pub(crate) fn flags(&self) -> String {
        let columns: Vec<String> = self.column.iter().map(|(field, name)| format!("{}={name}", field.name())).collect();
        let flags = [
            ("table", self.table.as_slice()),
            ("topic", self.topic.as_slice()),
            ("column", &columns[..]),
            ("pending", &self.pending[..]),
            ("published", &self.published[..]),
            ("failed", &self.failed[..]),
        ];
        let given = flags.iter().filter(|(_, values)| !values.is_empty());
        given.map(|(flag, values)| format!("--{flag}={}", quoted(&values.join(",")))).collect::<Vec<_>>().join(" ")
    }
}

/// What a column can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[value(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub(crate) enum ColumnRole {
    Id,
    Topic,
    Key,
    Type,
    Payload,
    Headers,
    Version,
    CreatedAt,
    DeliverAfter,
    Status,
    PublishedAt,
    FailedAt,
    Attempts,
    Error,
}

impl ColumnRole {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The column names that need no flag, in lower case and without underscores. The first match counts.
    fn usual_names(self) -> &'static [&'static str] {
        match self {
            Self::Id => &["eventid", "id"],
            Self::Topic => &["topic", "aggregatetype"],
            Self::Key => &["aggregateid", "key"],
            Self::Type => &["eventtype", "type"],
            Self::Payload => &["payload"],
            Self::Headers => &["headers"],
            Self::Version => &["aggregateversion"],
            Self::CreatedAt => &["createdat"],
            Self::DeliverAfter => &[
                "deliverafter",
                "scheduledat",
                "scheduledfor",
                "notbefore",
                "dueat",
                "runat",
                "availableat",
                "visibleat",
                "processafter",
                "nextattemptat",
            ],
            Self::Status => &["status", "state"],
            Self::PublishedAt => &["publishedat"],
            Self::FailedAt => &["failedat"],
            Self::Attempts => &["attemptcount", "attempts", "attempt", "retrycount", "retries", "tries"],
            Self::Error => &["lasterror", "error", "errormessage"],
        }
    }
}

fn assignment(text: &str) -> Result<(ColumnRole, String), String> {
    let parsed =
        text.split_once('=').and_then(|(field, name)| Some((ColumnRole::from_str(field, true).ok()?, name.into())));
    parsed.ok_or_else(|| {
        let fields: Vec<String> = ColumnRole::value_variants().iter().map(|field| field.name()).collect();
        format!("expected FIELD=COLUMN, where FIELD is one of {}", fields.join(", "))
    })
}

/// A table and how to read it.
pub(crate) struct TableMapping {
    pub(crate) table: String,
    pub(crate) columns: BTreeMap<ColumnRole, String>,
    /// The columns that are not imported.
    pub(crate) unused: Vec<String>,
    pub(crate) topic: Option<String>,
    pub(crate) pending: Vec<String>,
    pub(crate) published: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// The column that finds a row again.
    pub(crate) locator: String,
    pub(crate) has_rowid: bool,
    /// Whether an integer primary key gives the order of the rows.
    pub(crate) is_numbered: bool,
    /// The declared type of `published_at`, in upper case.
    pub(crate) published_type: String,
    /// A value of `published_at`, as an SQL literal.
    pub(crate) published_example: Option<String>,
    /// Whether the column of the due time was neither named by a flag nor is called `deliver_after`.
    pub(crate) is_due_guessed: bool,
    pub(crate) args: MappingArgs,
}

impl TableMapping {
    pub(crate) fn resolve(source: &Connection, args: &MappingArgs) -> Result<Self, CommandError> {
        let (table, has_rowid) = find_table(source, args.table.as_deref())?;
        let declared: Vec<(String, String, bool)> = source
            .prepare("SELECT name, type, pk > 0 FROM pragma_table_xinfo(?1, 'main')")?
            .query_map([&table], |row| row.try_into())?
            .collect::<Result<_, _>>()?;
        let names: Vec<&String> = declared.iter().map(|(name, ..)| name).collect();
        let columns = find_columns(&table, &names, args)?;
        let key: Vec<_> = declared.iter().filter(|(.., is_key)| *is_key).collect();
        let locator = match key[..] {
            [(name, ..)] => name.clone(),
            _ if has_rowid => "_rowid_".to_owned(),
            _ => columns[&ColumnRole::Id].clone(),
        };
        let or = |given: &[String], usual: &[&str]| {
            if given.is_empty() { usual.iter().map(|&status| status.to_owned()).collect() } else { given.to_vec() }
        };
        let published_at = declared.iter().find(|(name, ..)| columns.get(&ColumnRole::PublishedAt) == Some(name));
        let mapping = Self {
            published_type: published_at.map(|(_, kind, _)| kind.to_ascii_uppercase()).unwrap_or_default(),
            published_example: published_at.map_or(Ok(None), |(name, ..)| example(source, &table, name))?,
            is_due_guessed: args.column.iter().all(|(field, _)| *field != ColumnRole::DeliverAfter)
                && columns.get(&ColumnRole::DeliverAfter).is_some_and(|name| !is_called(name, "deliverafter")),
            args: args.clone(),
            unused: names.into_iter().filter(|name| !columns.values().any(|used| used == *name)).cloned().collect(),
            topic: args.topic.clone(),
            pending: or(&args.pending, &["pending", "publishing"]),
            published: or(&args.published, &["published"]),
            failed: or(&args.failed, &["failed"]),
            is_numbered: matches!(key[..], [(_, kind, _)] if kind.to_ascii_uppercase().contains("INT")),
            table,
            columns,
            locator,
            has_rowid,
        };
        match mapping
            .published
            .iter()
            .find(|status| mapping.pending.iter().chain(&mapping.failed).any(|s| s == *status))
        {
            Some(status) => Err(CommandError::user(
                format!("the status {status:?} is both published and unpublished"),
                "give each status to only one of --pending, --published and --failed",
            )),
            None => Ok(mapping),
        }
    }

    /// The columns of those fields that have one.
    pub(crate) fn columns_of<'a>(&'a self, fields: &'a [ColumnRole]) -> impl Iterator<Item = &'a String> {
        fields.iter().filter_map(|field| self.columns.get(field))
    }

    /// The default of the status column, unless the flags list it.
    pub(crate) fn unknown_default(&self, source: &Connection) -> rusqlite::Result<Option<String>> {
        let sql = "SELECT trim(dflt_value, char(34, 39)) FROM pragma_table_xinfo(?1, 'main') \
            WHERE name = ?2 AND upper(dflt_value) <> 'NULL'";
        let status = self.columns.get(&ColumnRole::Status);
        let default: Option<String> = source.query_row(sql, (&self.table, status), |row| row.get(0)).optional()?;
        Ok(default.filter(|status| [&self.pending, &self.published, &self.failed].iter().all(|s| !s.contains(status))))
    }
}

fn is_called(column: &str, usual: &str) -> bool {
    column.replace('_', "").eq_ignore_ascii_case(usual)
}

fn example(source: &Connection, table: &str, column: &str) -> rusqlite::Result<Option<String>> {
    let (table, column) = (identifier(table), identifier(column));
    let sql = format!(
        "SELECT quote({column}) FROM main.{table} WHERE CAST({column} AS TEXT) NOT IN ('', '0', '0.0') LIMIT 1"
    );
    source.query_row(&sql, [], |row| row.get(0)).optional()
}

/// The table's name, and whether it has a rowid.
fn find_table(source: &Connection, named: Option<&str>) -> Result<(String, bool), CommandError> {
    let sql = "SELECT name, NOT wr FROM pragma_table_list WHERE schema = 'main' AND type = 'table' \
        AND lower(name) NOT GLOB 'litepost_*' AND coalesce(lower(name) = lower(?1), name LIKE '%outbox%') ORDER BY name";
    let mut tables: Vec<(String, bool)> =
        source.prepare(sql)?.query_map([named], |row| row.try_into())?.collect::<Result<_, _>>()?;
    if tables.len() == 1 {
        return Ok(tables.remove(0));
    }
    let names: Vec<String> = tables.into_iter().map(|(name, _)| name).collect();
    let message = match named {
        Some(name) => format!("there is no application table {name:?}"),
        None if names.is_empty() => "found neither a sqloutbox queue nor an outbox table".to_owned(),
        None => format!("several tables may be the outbox: {}", names.join(", ")),
    };
    Err(CommandError::user(message, "check --from, and name the table with --table"))
}

fn find_columns(
    table: &str,
    names: &[&String],
    args: &MappingArgs,
) -> Result<BTreeMap<ColumnRole, String>, CommandError> {
    let refuse = |message: String, hint: &str| {
        let names: Vec<&str> = names.iter().map(|name| name.as_str()).collect();
        CommandError::user(format!("{table} {message}; its columns are {}", names.join(", ")), hint)
    };
    let mut columns = BTreeMap::new();
    for &field in ColumnRole::value_variants() {
        let found = match args.column.iter().rfind(|(given, _)| *given == field) {
            Some((_, given)) if given.is_empty() => None,
            Some((_, given)) => Some(
                names
                    .iter()
                    .find(|name| name.eq_ignore_ascii_case(given))
                    .ok_or_else(|| refuse(format!("has no column {given:?}"), "correct --column"))?,
            ),
            None if field == ColumnRole::Topic && args.topic.is_some() => None,
            None => (field.usual_names().iter()).find_map(|usual| names.iter().find(|name| is_called(name, usual))),
        };
        columns.extend(found.map(|name| (field, (*name).clone())));
    }
    let has = |field| columns.contains_key(&field);
    let has_statuses = [&args.pending, &args.published, &args.failed].iter().any(|given| !given.is_empty());
    let required = [
        (ColumnRole::Id, has(ColumnRole::Id), "pass --column id=COLUMN"),
        (ColumnRole::Payload, has(ColumnRole::Payload), "pass --column payload=COLUMN"),
        (
            ColumnRole::Topic,
            has(ColumnRole::Topic) || args.topic.is_some(),
            "pass --column topic=COLUMN or --topic NAME",
        ),
        (
            ColumnRole::Status,
            has(ColumnRole::Status) || has(ColumnRole::PublishedAt) && !has_statuses,
            "pass --column status=COLUMN, or --column published_at=COLUMN without any status",
        ),
    ];
    match required.into_iter().find(|(_, is_there, _)| !is_there) {
        Some((field, _, hint)) => Err(refuse(format!("has no known column for the {}", field.name()), hint)),
        None => Ok(columns),
    }
}
