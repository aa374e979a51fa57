//! Decides whose a target table is, and whether a replica may fill it.
//!
//! Invariant: `--overwrite` is never suggested for a table that another source fills, unless that has taken it from this one.

use super::existing::ExistingTable;
use super::layout::{LayoutOptions, TableLayout};
use super::ledger::TableRecord;
use super::session::{StepFault, TargetSession};
use super::{ReplicaOwner, ReplicaSchema, refused};
use crate::Error;

/// Why a table is [`TableOwnership::Uncopied`].
pub(crate) const UNCOPIED_REASON: &str = "the target has rows of its own in it";
/// What to do about such a table.
pub(crate) const UNCOPIED_HINT: &str = "start the replica again with --overwrite to replace them, or with --exclude \
    version if the table is a migration history";

const AFTER_CUTOVER_HINT: &str = "if the application runs on the target, delete this replica's service or configuration; \
    --repair --overwrite copies the source again, which deletes everything written to any replicated table since the cutover";

/// The tables that no replica may fill: what is wrong with one and with several, and what to do.
const UNUSABLE_TABLES: [(TableOwnership, &str, &str, &str); 3] = [
    (
        TableOwnership::NotATable,
        "is not a table with transactions",
        "are not tables with transactions",
        "drop it, leave the table out, or in MySQL convert it to InnoDB",
    ),
    (
        TableOwnership::Diverted,
        "has inheriting tables, an INSTEAD rule or row-level security, so a write could miss its row or reach another",
        "have inheriting tables, INSTEAD rules or row-level security, so a write could miss its row or reach another",
        "until the cutover, use NO INHERIT, DISABLE RULE, or a role that the policies do not restrict; or leave the table out",
    ),
    (
        TableOwnership::ManySources,
        "holds the rows of many sources",
        "hold the rows of many sources",
        "add this file as one of them with --source-column and --source, or use another database or schema",
    ),
];

/// Why a replica cannot start.
#[derive(Clone, Debug)]
pub(super) struct StartRefusal {
    pub(super) message: String,
    pub(super) hint: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableOwnership {
    /// It is missing or empty, or this replica fills it already.
    Free,
    NotATable,
    /// See [`ExistingTable::diverts_writes`].
    Diverted,
    OtherSource,
    /// A cutover has handed it to the application, and this source has no valid record of it.
    CutOver,
    /// It has a source column.
    ManySources,
    /// It has rows that litepost did not write.
    Application,
    /// It lists the migrations that built the target's schema, and is left alone.
    MigrationHistory,
    /// It has rows, and a history's name but not its columns. Earlier releases left it alone, so it must not stop a replica.
    Uncopied,
}

/// `record`, unless the table that it describes has been dropped or replaced since. A cutover of `origin` lasts
/// even then, because the application's migrations may have rebuilt the table.
pub(super) fn valid_record<'a>(
    record: Option<&'a TableRecord>,
    existing: Option<&ExistingTable>,
    origin: &str,
) -> Option<&'a TableRecord> {
    let (record, existing) = record.zip(existing)?;
    // A table that the application created is recognised by its OID, and one that litepost created by its marker.
    let is_same_table = match record.adopted {
        Some(adopted_oid) => adopted_oid == existing.oid || (record.cut_over && record.origin == origin),
        // The marker is required only of a table that litepost created for one source, and only until the cutover.
        None => existing.has_litepost_marker || !record.created || record.cut_over || record.source_column.is_some(),
    };
    is_same_table.then_some(record)
}

/// Decides whose rows the target's table `name` holds. `Free` means that this replica may fill it. `record` is what the
/// target has stored about the source that fills the table, and `owner` is this replica's identity.
pub(super) fn determine_ownership(
    session: &mut dyn TargetSession,
    name: &str,
    existing: Option<&ExistingTable>,
    record: Option<&TableRecord>,
    owner: &ReplicaOwner,
    options: &LayoutOptions,
    overwrite: bool,
) -> Result<TableOwnership, StepFault> {
    let Some(existing) = existing else { return Ok(TableOwnership::Free) };
    let any_row_query = format!("SELECT 1 FROM {} LIMIT 1", session.server().qualified_table(name));
    // Another SQLite database has the same history as the source.
    let is_server = session.server().dialect != litepost_sql::dialect::Dialect::Sqlite;

    Ok(match record {
        _ if !existing.is_table => TableOwnership::NotATable,
        // Inheritance, a rule or row-level security could make a write miss its row or reach another.
        _ if existing.diverts_writes && record.is_none_or(|record| !record.cut_over) => TableOwnership::Diverted,
        Some(record) if record.source_column.is_some() => TableOwnership::ManySources,
        // This replica has committed here before, but a copy of its source was adopted and has filled the table since.
        Some(record) if options.has_position && record.epoch > Some(owner.epoch) && !record.cut_over => {
            TableOwnership::OtherSource
        }
        Some(record) if record.origin == owner.origin => TableOwnership::Free,
        Some(_) => TableOwnership::OtherSource,
        None if session.query(&any_row_query)?.is_empty() => TableOwnership::Free,
        None if is_server && !existing.has_litepost_marker && is_migration_history(name) => {
            // The name alone is not proof: a table called `version` may hold the application's data.
            let is_fenced = options.cutover.protects_rows && !options.cutover.keeps_tables;
            if is_fenced || !is_application_version_table(name, existing) {
                TableOwnership::MigrationHistory
            } else if overwrite {
                TableOwnership::Application
            } else {
                // The table is left alone, and does not stop the replica.
                TableOwnership::Uncopied
            }
        }
        None => TableOwnership::Application,
    })
}

impl TableOwnership {
    /// Takes the record under the table's name into account, which may be any source's, or describe a table that the
    /// application's migrations have rebuilt since.
    pub(super) fn with_stored_record(self, record: Option<&TableRecord>) -> Self {
        let was_cut_over = record.is_some_and(|record| record.cut_over);
        if was_cut_over && matches!(self, Self::OtherSource | Self::Application) { Self::CutOver } else { self }
    }
}

/// Gitea's table `version` has the schema's version in a column of that name. Trac's lists a product's releases.
fn is_application_version_table(name: &str, table: &ExistingTable) -> bool {
    name.eq_ignore_ascii_case("version")
        && !table.columns.iter().any(|column| column.name.to_ascii_lowercase().contains("version"))
}

/// Whether `name` consists only of the words that migration tools use for their tables. `bird_migrations` does not.
fn is_migration_history(name: &str) -> bool {
    const TOOLS: &str = "alembic atlas databasechangelog databasechangeloglock diesel django doctrine drizzle \
        efmigrationshistory flyway goose gorp knex kysely mikro phinxlog prisma refinery seaql sequelizemeta sqlx \
        typeorm yoyo";
    const TOPICS: &str = "schema migration migrations migrate pgmigrations schemaversions";
    const GENERIC_WORDS: &str = "applied compat db deltas history info lock log orm revisions version versions";

    let name = name.to_ascii_lowercase();
    let words: Vec<&str> = name.split('_').filter(|word| !word.is_empty()).collect();
    let list_contains = |list: &str, word: &str| list.split(' ').any(|entry| entry == word);
    let is_specific = |word: &&str| list_contains(TOOLS, word) || list_contains(TOPICS, word);

    match words[..] {
        ["version"] | ["db", "version"] => true,
        ["schema" | "atlas"] => false,
        ["payload", ..] => words == ["payload", "migrations"],
        _ => {
            words.iter().any(is_specific)
                && words.iter().all(|word| is_specific(word) || list_contains(GENERIC_WORDS, word))
        }
    }
}

/// Given each target table's ownership, returns the reasons not to start, and the notes on what `--overwrite` replaces.
pub(super) fn check_tables(
    tables: &[(String, TableOwnership)],
    schema: &ReplicaSchema,
    options: &LayoutOptions,
) -> (Vec<StartRefusal>, Vec<String>) {
    // An `Uncopied` table has application rows under the name of a migration history. It causes no refusal, but the
    // `--overwrite` that a refusal suggests would replace it too.
    let has_filled_table = tables.iter().any(|(_, ownership)| *ownership == TableOwnership::Application);
    let listed_as = |ownership| match ownership {
        TableOwnership::Uncopied if has_filled_table => TableOwnership::Application,
        _ => ownership,
    };

    let describe_tables = |expected: TableOwnership, singular: &str, plural: &str| {
        let names: Vec<&str> = tables
            .iter()
            .filter(|(_, ownership)| listed_as(*ownership) == expected)
            .map(|(name, _)| name.as_str())
            .collect();
        let (noun, predicate) = if names.len() == 1 { ("table", singular) } else { ("tables", plural) };
        (!names.is_empty()).then(|| format!("the target's {noun} {} {predicate}", names.join(", ")))
    };
    let other_source_message = describe_tables(
        TableOwnership::OtherSource,
        "is the replica of another database",
        "are the replica of another database",
    );
    let has_rows_message = describe_tables(
        TableOwnership::Application,
        "has rows, and litepost did not create it",
        "have rows, and litepost did not create them",
    );

    let cut_over_message = describe_tables(
        TableOwnership::CutOver,
        "belongs to the application since a cutover",
        "belong to the application since a cutover",
    );

    // `--overwrite` does not lift these refusals.
    let refusal = |(ownership, singular, plural, hint)| {
        describe_tables(ownership, singular, plural).map(|message| StartRefusal { message, hint })
    };
    let mut refusals: Vec<_> = UNUSABLE_TABLES.into_iter().filter_map(refusal).collect();
    if !(schema.overwrite && options.cutover.allows_discarding) {
        refusals.extend(cut_over_message.clone().map(|message| StartRefusal { message, hint: AFTER_CUTOVER_HINT }));
    }

    // After a cutover, rows without a record may be the application's live data.
    if options.cutover.protects_rows {
        refusals.extend(unrecorded_after_cutover(tables));
    }
    let must_spare_other_sources = options.spares_other_sources || options.cutover.protects_rows;
    let has_rows_message = has_rows_message.filter(|_| !options.cutover.protects_rows);
    if schema.overwrite && !(must_spare_other_sources && other_source_message.is_some()) {
        let messages = other_source_message.into_iter().chain(cut_over_message).chain(has_rows_message);
        return (refusals, messages.map(|note| note + "; the rows are replaced").collect());
    }

    let hint = occupied_tables_hint(other_source_message.is_some(), options);
    refusals.extend(
        other_source_message
            .into_iter()
            .chain(has_rows_message.filter(|_| !schema.overwrite))
            .map(|message| StartRefusal { message, hint }),
    );
    (refusals, Vec::new())
}

/// What to do about target tables that hold the rows of another source, or else of the application.
fn occupied_tables_hint(has_other_source: bool, options: &LayoutOptions) -> &'static str {
    // A replica spares other sources once the tables have been its own.
    if has_other_source && options.spares_other_sources && !options.cutover.protects_rows {
        "it has taken the table from this replica; give one of them another database or schema, or stop the other and \
         start this one again with --overwrite"
    } else if has_other_source {
        "use another database or schema, or leave these tables out; drop them only if nothing uses them any more; \
         if this file filled them before a --remove, see \"Remove a replica\" in the manual"
    } else {
        "if these are seed rows of a new schema, replace them with --overwrite, but --exclude a table that holds the \
         migration history; otherwise use another database, or leave these tables out"
    }
}

/// Refuses the tables that have rows and no record. The records may have been dropped after the application moved in.
fn unrecorded_after_cutover(tables: &[(String, TableOwnership)]) -> Option<StartRefusal> {
    let filled_tables = tables.iter().filter(|(_, ownership)| *ownership == TableOwnership::Application);
    let names: Vec<&str> = filled_tables.map(|(name, _)| name.as_str()).collect();

    (!names.is_empty()).then(|| StartRefusal {
        message: format!(
            "the source was cut over, and the target has rows that may be the application's in these tables: {}",
            names.join(", ")
        ),
        hint: AFTER_CUTOVER_HINT,
    })
}

/// Why a table that the cutover has handed to the application is not written.
pub(super) fn cut_over_error(layout: &TableLayout) -> Error {
    let table = &layout.source.name;
    let current_record = layout.current_record.clone().unwrap_or_default();

    // An `--overwrite` that was already set before the cutover cannot undo it.
    let was_overwrite_set = current_record.overwrote;
    let is_created_by_litepost = current_record.created;
    let restart_hint = match (was_overwrite_set, is_created_by_litepost) {
        (true, false) => "use a new database or schema",
        (true, true) => "drop the target's tables",
        (false, _) => "use --repair --overwrite",
    };
    let (change, undo_hint) = if current_record.zones == layout.planned_record.zones {
        ("has changed in the source or has a new replica", "")
    } else {
        ("has another time zone now", "give the earlier zone again, or ")
    };

    refused(
        format!("table {table} {change}, but the cutover has handed it to the application"),
        format!(
            "{undo_hint}delete this replica's service or configuration; to replicate again and lose the application's writes to all tables, {restart_hint}"
        ),
    )
}
