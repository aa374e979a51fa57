//! Finds the table and the meaning of its columns.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use litepost_core::Argument;
use litepost_store::quote::identifier;
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

use crate::args::ValueError;
use crate::failure::CommandError;

/// The flags that describe the table.
#[derive(Clone, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Status-column outbox")]
pub(crate) struct MappingArgs {
    /// The table; by default the one with "outbox" in its name
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Read a field from this column, or from none with FIELD=; repeatable
    #[arg(long, value_name = "FIELD=COLUMN", value_delimiter = ',', value_parser = parse_column_flag)]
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

    /// The flags that give this mapping.
    pub(crate) fn flags(&self) -> Vec<Argument> {
        let columns: Vec<String> = self.column.iter().map(|(role, name)| format!("{}={name}", role.name())).collect();
        let flags = [
            ("table", self.table.as_slice()),
            ("topic", self.topic.as_slice()),
            ("column", &columns[..]),
            ("pending", &self.pending[..]),
            ("published", &self.published[..]),
            ("failed", &self.failed[..]),
        ];

        let given_flags = flags.iter().filter(|(_, values)| !values.is_empty());
        given_flags.map(|(flag, values)| Argument::Joined(format!("--{flag}"), values.join(","))).collect()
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
        self.to_possible_value().map_or_default(|value| value.get_name().to_owned())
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

/// Parses the `FIELD=COLUMN` of `--column`.
fn parse_column_flag(text: &str) -> Result<(ColumnRole, String), ValueError> {
    let ignore_case = true;
    let parsed = text
        .split_once('=')
        .and_then(|(role, column)| Some((ColumnRole::from_str(role, ignore_case).ok()?, column.into())));
    parsed
        .ok_or_else(|| ValueError::UnknownField(ColumnRole::value_variants().iter().map(|role| role.name()).collect()))
}

/// A table and how to read it.
pub(crate) struct TableMapping {
    pub(crate) table: String,
    pub(crate) columns: BTreeMap<ColumnRole, String>,
    /// The columns that are not imported.
    pub(crate) unused_columns: Vec<String>,
    pub(crate) topic: Option<String>,
    pub(crate) pending: Vec<String>,
    pub(crate) published: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// The column that finds a row again.
    pub(crate) locator: String,
    pub(crate) has_rowid: bool,
    /// Whether an integer primary key gives the order of the rows.
    pub(crate) has_integer_key: bool,
    /// The declared type of `published_at`, in upper case.
    pub(crate) published_at_type: String,
    /// A value of `published_at`, as an SQL literal.
    pub(crate) published_at_example: Option<String>,
    /// Whether the column of the due time was neither named by a flag nor is called `deliver_after`.
    pub(crate) is_due_guessed: bool,
    pub(crate) args: MappingArgs,
}

impl TableMapping {
    /// Finds the table and the role of each column, from the flags and the usual names. Fails if a required column is
    /// missing, or if a status is given as both published and unpublished.
    pub(crate) fn resolve(source: &Connection, args: &MappingArgs) -> Result<Self, CommandError> {
        let (table, has_rowid) = find_table(source, args.table.as_deref())?;
        let declared_columns: Vec<(String, String, bool)> = source
            .prepare("SELECT name, type, pk > 0 FROM pragma_table_xinfo(?1, 'main')")?
            .query_map([&table], |row| row.try_into())?
            .collect::<Result<_, _>>()?;
        let column_names: Vec<&String> = declared_columns.iter().map(|(name, ..)| name).collect();
        let columns = find_columns(&table, &column_names, args)?;

        // The locator is the column that finds a row again.
        let primary_key: Vec<_> = declared_columns.iter().filter(|(.., is_key)| *is_key).collect();
        let locator = match primary_key[..] {
            [(name, ..)] => name.clone(),
            _ if has_rowid => "_rowid_".to_owned(),
            _ => columns[&ColumnRole::Id].clone(),
        };

        let given_or_default = |given_statuses: &[String], defaults: &[&str]| {
            if given_statuses.is_empty() {
                defaults.iter().map(|&status| status.to_owned()).collect()
            } else {
                given_statuses.to_vec()
            }
        };
        let published_at_column =
            declared_columns.iter().find(|(name, ..)| columns.get(&ColumnRole::PublishedAt) == Some(name));
        let has_integer_key =
            matches!(primary_key[..], [(_, declared_type, _)] if declared_type.to_ascii_uppercase().contains("INT"));
        let has_due_column_flag = args.column.iter().any(|(role, _)| *role == ColumnRole::DeliverAfter);
        let mapping = Self {
            // The type and an example decide in which format imported rows get their `published_at`.
            published_at_type: published_at_column
                .map_or_default(|(_, declared_type, _)| declared_type.to_ascii_uppercase()),
            published_at_example: published_at_column
                .map_or(Ok(None), |(name, ..)| read_example_value(source, &table, name))?,
            // A name such as `run_at` only suggests that the column holds the due time.
            is_due_guessed: !has_due_column_flag
                && columns.get(&ColumnRole::DeliverAfter).is_some_and(|name| !matches_usual_name(name, "deliverafter")),
            args: args.clone(),
            unused_columns: column_names
                .into_iter()
                .filter(|name| !columns.values().any(|used_name| used_name == *name))
                .cloned()
                .collect(),
            topic: args.topic.clone(),
            pending: given_or_default(&args.pending, &["pending", "publishing"]),
            published: given_or_default(&args.published, &["published"]),
            failed: given_or_default(&args.failed, &["failed"]),
            has_integer_key,
            table,
            columns,
            locator,
            has_rowid,
        };

        let is_unpublished = |status: &String| mapping.pending.contains(status) || mapping.failed.contains(status);
        match mapping.published.iter().find(|status| is_unpublished(status)) {
            Some(status) => Err(CommandError::user(
                format!("the status {status:?} is both published and unpublished"),
                "give each status to only one of --pending, --published and --failed",
            )),
            None => Ok(mapping),
        }
    }

    /// The columns of those fields that have one.
    pub(crate) fn columns_of<'a>(&'a self, roles: &'a [ColumnRole]) -> impl Iterator<Item = &'a String> {
        roles.iter().filter_map(|role| self.columns.get(role))
    }

    /// The default of the status column, unless the flags list it.
    pub(crate) fn unknown_default_status(&self, source: &Connection) -> rusqlite::Result<Option<String>> {
        // char(34, 39) are the double and the single quote.
        let sql = "SELECT trim(dflt_value, char(34, 39)) FROM pragma_table_xinfo(?1, 'main') \
            WHERE name = ?2 AND upper(dflt_value) <> 'NULL'";
        let status_column = self.columns.get(&ColumnRole::Status);
        let default_status: Option<String> =
            source.query_row(sql, (&self.table, status_column), |row| row.get(0)).optional()?;

        let status_lists = [&self.pending, &self.published, &self.failed];
        Ok(default_status.filter(|status| status_lists.iter().all(|statuses| !statuses.contains(status))))
    }
}

fn matches_usual_name(column: &str, usual_name: &str) -> bool {
    column.replace('_', "").eq_ignore_ascii_case(usual_name)
}

/// A value of the column that is neither empty nor zero, as an SQL literal.
fn read_example_value(source: &Connection, table: &str, column: &str) -> rusqlite::Result<Option<String>> {
    let table = identifier(table);
    let column = identifier(column);
    let sql = format!(
        "SELECT quote({column}) FROM main.{table} WHERE CAST({column} AS TEXT) NOT IN ('', '0', '0.0') LIMIT 1"
    );
    source.query_row(&sql, [], |row| row.get(0)).optional()
}

/// Finds the requested table, or else the only one with "outbox" in its name. Returns its name, and whether it has a
/// rowid.
fn find_table(source: &Connection, requested_name: Option<&str>) -> Result<(String, bool), CommandError> {
    // `wr` is SQLite's flag for WITHOUT ROWID.
    let sql = "SELECT name, NOT wr FROM pragma_table_list WHERE schema = 'main' AND type = 'table' \
        AND lower(name) NOT GLOB 'litepost_*' AND coalesce(lower(name) = lower(?1), name LIKE '%outbox%') ORDER BY name";
    let mut tables: Vec<(String, bool)> =
        source.prepare(sql)?.query_map([requested_name], |row| row.try_into())?.collect::<Result<_, _>>()?;
    if tables.len() == 1 {
        return Ok(tables.remove(0));
    }

    let names: Vec<String> = tables.into_iter().map(|(name, _)| name).collect();
    let message = match requested_name {
        Some(name) => format!("there is no application table {name:?}"),
        None if names.is_empty() => "found neither a sqloutbox queue nor an outbox table".to_owned(),
        None => format!("several tables may be the outbox: {}", names.join(", ")),
    };
    Err(CommandError::user(message, "check --from, and name the table with --table"))
}

/// Assigns a column to each role: the one that `--column` names, or else one with a usual name. Fails if a required
/// role has none.
fn find_columns(
    table: &str,
    column_names: &[&String],
    args: &MappingArgs,
) -> Result<BTreeMap<ColumnRole, String>, CommandError> {
    let column_error = |message: String, hint: &str| {
        let column_names: Vec<&str> = column_names.iter().map(|name| name.as_str()).collect();
        CommandError::user(format!("{table} {message}; its columns are {}", column_names.join(", ")), hint)
    };

    let mut columns = BTreeMap::new();
    for &role in ColumnRole::value_variants() {
        let last_flag = args.column.iter().rfind(|(flag_role, _)| *flag_role == role);
        let column = match last_flag {
            Some((_, given_name)) if given_name.is_empty() => None,
            Some((_, given_name)) => Some(
                column_names
                    .iter()
                    .find(|name| name.eq_ignore_ascii_case(given_name))
                    .ok_or_else(|| column_error(format!("has no column {given_name:?}"), "correct --column"))?,
            ),
            None if role == ColumnRole::Topic && args.topic.is_some() => None,
            None => (role.usual_names().iter())
                .find_map(|usual_name| column_names.iter().find(|name| matches_usual_name(name, usual_name))),
        };
        columns.extend(column.map(|name| (role, (*name).clone())));
    }

    let has_column = |role| columns.contains_key(&role);
    let has_status_flags = [&args.pending, &args.published, &args.failed].iter().any(|statuses| !statuses.is_empty());
    let requirements = [
        (ColumnRole::Id, has_column(ColumnRole::Id), "pass --column id=COLUMN"),
        (ColumnRole::Payload, has_column(ColumnRole::Payload), "pass --column payload=COLUMN"),
        (
            ColumnRole::Topic,
            has_column(ColumnRole::Topic) || args.topic.is_some(),
            "pass --column topic=COLUMN or --topic NAME",
        ),
        (
            ColumnRole::Status,
            has_column(ColumnRole::Status) || has_column(ColumnRole::PublishedAt) && !has_status_flags,
            "pass --column status=COLUMN, or --column published_at=COLUMN without any status",
        ),
    ];
    match requirements.into_iter().find(|(_, is_met, _)| !is_met) {
        Some((role, _, hint)) => Err(column_error(format!("has no known column for the {}", role.name()), hint)),
        None => Ok(columns),
    }
}
