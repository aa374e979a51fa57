//! Reads the whole table in one snapshot, checks every unpublished row, and decides their order. Writes nothing.

use std::collections::{HashMap, HashSet};

use litepost_core::{HintScope, hint};
use rusqlite::{Connection, OptionalExtension as _, Row};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::sql::{NEVER_KEEPS_ID, UNQUALIFIED, identifier};
use super::{ImportDestinations, REPEAT_HINT, limits, sql, unimported};
use crate::failure::CommandError;
use crate::output::{self, harmless};

/// Rows that an error lists.
const LISTED_PROBLEMS_MAX: usize = 10;

/// The columns of the query in [`scan_table`].
mod column {
    pub(super) const STATE: usize = 0;
    pub(super) const TOPIC: usize = 1;
    pub(super) const KEY: usize = 2;
    pub(super) const VERSION: usize = 3;
    pub(super) const ID: usize = 4;
    pub(super) const DEFECT: usize = 5;
    pub(super) const LOCATOR: usize = 6;
    pub(super) const HEADERS: usize = 7;
    pub(super) const SORT_KEY: usize = 8;
    pub(super) const ROWID: usize = 9;
    pub(super) const PAYLOAD_BYTES: usize = 10;
    pub(super) const HEADER_BYTES: usize = 11;
}

/// A topic and a key.
pub(crate) type AggregateKey = (String, String);

/// A row that is pending or failed.
struct UnpublishedRow {
    locator: RowLocator,
    id: String,
    aggregate: AggregateKey,
    version: Option<i64>,
    headers: Option<String>,
    has_failed: bool,
    /// The bytes of its payload, and at most those of its headers.
    payload_and_header_bytes: [i64; 2],
    /// Its creation time, or its integer primary key; then its rowid.
    sort_key: (i64, i64),
}

#[derive(Default)]
pub(crate) struct ImportPlan {
    /// The unpublished rows, in the order in which they are imported.
    pub(crate) rows: Vec<RowLocator>,
    /// The highest version of each aggregate.
    pub(crate) versions: HashMap<AggregateKey, i64>,
    pub(crate) pending: u64,
    pub(crate) pending_bytes: i64,
    pub(crate) failed: u64,
    pub(crate) published: u64,
}

/// Checks every unpublished row and decides their order, or fails with the problems. An aggregate is a topic and a key.
///
/// `outbox` is `None` before litepost's tables exist. `copied_rows` were left unmarked by an interrupted import.
pub(crate) fn read(
    source: &Connection,
    outbox: Option<&Connection>,
    mapping: &TableMapping,
    destinations: &ImportDestinations,
    copied_rows: &[RowLocator],
    scope: &HintScope,
) -> Result<ImportPlan, CommandError> {
    let mut plan = ImportPlan::default();
    let mut problems = Vec::new();
    let snapshot = source.unchecked_transaction()?;
    let mut rows = scan_table(source, mapping, &mut plan, &mut problems)?;
    let copied_rows: HashSet<&RowLocator> = copied_rows.iter().collect();
    rows.retain(|row| !copied_rows.contains(&row.locator));
    sort_for_import(&mut rows);

    let payload_and_header_limits = limits::read_event_limits(outbox)?;
    let is_same_file = outbox.is_some_and(|outbox| std::ptr::eq(outbox, source));
    // After an earlier import, a trigger forwards new rows, and they can overtake one that it did not forward. That row
    // then gets the next free version, so its own is not checked.
    let may_renumber = is_same_file && unimported::was_imported_before(source, mapping)?;

    let mut seen_ids = HashSet::new();
    let mut last_versions = HashMap::new();
    let mut held_aggregates = HashSet::new();
    for row in &rows {
        let mut add_problem = |text: &str| problems.push(format!("row {:?} {text}", row.id));
        if !seen_ids.insert(&row.id) {
            add_problem("has the id of another row");
        }

        if row.has_failed {
            plan.failed += 1;
            let (topic, _) = &row.aggregate;
            let row_destinations: Vec<_> = destinations.destinations_of(topic, row.headers.as_deref()).collect();
            if row_destinations.is_empty() {
                add_problem("has failed, and no configured destination takes its dead letter (see --config)");
            }
            if row_destinations.iter().any(|(_, holds_key_after_dead_letter)| *holds_key_after_dead_letter) {
                held_aggregates.insert(&row.aggregate);
            }
            continue;
        }

        plan.pending += 1;
        for (size, (setting, limit)) in row.payload_and_header_bytes.into_iter().zip(payload_and_header_limits) {
            plan.pending_bytes += size;
            if size > limit {
                add_problem(
                    &hint!("needs {size} bytes, but {setting} is {limit} (raise it and run `litepost migrate`)")
                        .render(scope),
                );
            }
        }
        if held_aggregates.contains(&row.aggregate) {
            add_problem("must not overtake a failed row under on_dead = \"hold\" (add the failed status to --pending)");
        }

        let Some(version) = row.version.filter(|version| *version > 0 && !may_renumber) else { continue };
        let previous_version = last_versions.insert(&row.aggregate, version);
        if previous_version == Some(version) {
            add_problem(&format!("repeats version {version} of its aggregate"));
        } else if let Some(outbox) = outbox
            && let Some(used_version) =
                read_used_version(outbox, &row.aggregate)?.filter(|used_version| *used_version >= version)
        {
            add_problem(&format!(
                "has version {version}, but litepost already has version {used_version} of its aggregate"
            ));
        }
    }
    snapshot.commit()?;

    plan.rows = rows.into_iter().map(|row| row.locator).collect();
    if problems.is_empty() { Ok(plan) } else { Err(invalid_rows_error(mapping, &problems)) }
}

/// The error that lists the first of the rows' problems, escaped for a terminal.
pub(crate) fn invalid_rows_error(mapping: &TableMapping, problems: &[String]) -> CommandError {
    let mut escaped_problems: Vec<String> =
        problems.iter().take(LISTED_PROBLEMS_MAX).map(|problem| harmless(problem)).collect();
    if problems.len() > LISTED_PROBLEMS_MAX {
        let unlisted_count = problems.len() - LISTED_PROBLEMS_MAX;
        escaped_problems.push(format!("and {unlisted_count} more, which are listed once these are corrected"));
    }

    CommandError::user(
        format!(
            "{} has {}:\n  {}",
            harmless(&mapping.table),
            output::count(problems.len(), "problem"),
            escaped_problems.join("\n  ")
        ),
        format!("correct the rows, or describe them with --pending, --published, --failed and --column; {REPEAT_HINT}"),
    )
}

fn read_used_version(outbox: &Connection, (topic, key): &AggregateKey) -> rusqlite::Result<Option<i64>> {
    let sql = "SELECT version FROM main.litepost_version WHERE topic = ?1 AND key = ?2";
    outbox.prepare_cached(sql)?.query_row([topic, key], |row| row.get(0)).optional()
}

/// Reads the whole table, and returns its valid unpublished rows. Defective ones go to `problems`. `plan` gets the
/// number of published rows, and the highest version of each topic and key.
fn scan_table(
    source: &Connection,
    mapping: &TableMapping,
    plan: &mut ImportPlan,
    problems: &mut Vec<String>,
) -> rusqlite::Result<Vec<UnpublishedRow>> {
    // These are SQL expressions, whose columns have no table prefix. The locator is the column that identifies a row.
    let state = mapping.state_sql(UNQUALIFIED);
    let locator = identifier(&mapping.locator);
    let value = |role| mapping.value_sql(UNQUALIFIED, role);
    let sort_key =
        if mapping.has_integer_key { format!("CAST({locator} AS INTEGER)") } else { value(ColumnRole::CreatedAt) };
    let unpublished_details =
        [value(ColumnRole::Id), mapping.import_defect_sql(), locator, value(ColumnRole::Headers), sort_key]
            .map(|detail| format!("CASE WHEN {state} IS NOT 'published' THEN {detail} END"));
    // Assume the larger case, in which an integer id is replaced and the original is added to the headers.
    let payload_and_header_bytes = [ColumnRole::Payload, ColumnRole::Headers].map(|role| {
        let value = sql::event_value_sql(mapping, UNQUALIFIED, role, NEVER_KEEPS_ID);
        format!("CASE WHEN {state} = 'pending' THEN coalesce(length(CAST({value} AS BLOB)), 0) ELSE 0 END")
    });
    let sql = format!(
        "SELECT {state}, {}, {}, CAST({} AS INTEGER), {}, {}, {} FROM main.{}",
        value(ColumnRole::Topic),
        value(ColumnRole::Key),
        mapping.column_sql(UNQUALIFIED, ColumnRole::Version),
        unpublished_details.join(", "),
        if mapping.has_rowid { "_rowid_" } else { "0" },
        payload_and_header_bytes.join(", "),
        identifier(&mapping.table)
    );

    let mut statement = source.prepare(&sql)?;
    let mut rows = statement.query([])?;
    let mut unpublished_rows = Vec::new();
    while let Some(row) = rows.next()? {
        if let (Ok(topic), Ok(key), Ok(version @ 1..)) =
            (row.get(column::TOPIC), row.get(column::KEY), row.get(column::VERSION))
        {
            let highest_version = plan.versions.entry((topic, key)).or_default();
            *highest_version = version.max(*highest_version);
        }
        if read_text(row, column::STATE)? == "published" {
            plan.published += 1;
            continue;
        }

        let defect = read_text(row, column::DEFECT)?;
        match decode_unpublished_row(row) {
            Ok(row) if defect.is_empty() => unpublished_rows.push(row),
            _ => {
                let defect = if defect.is_empty() { "has an unreadable id, topic or key" } else { &defect };
                problems.push(format!("row {:?} {defect}", read_text(row, column::ID)?));
            }
        }
    }
    Ok(unpublished_rows)
}

/// A text column; empty for NULL.
pub(crate) fn read_text(row: &Row<'_>, index: usize) -> rusqlite::Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(index)?.as_bytes().unwrap_or_default()).into_owned())
}

/// Decodes a row of the query in [`scan_table`]. Its locator is the value that finds it again in the application's
/// table, and its aggregate is the topic and key within which versions count.
fn decode_unpublished_row(row: &Row<'_>) -> rusqlite::Result<UnpublishedRow> {
    Ok(UnpublishedRow {
        has_failed: read_text(row, column::STATE)? == "failed",
        aggregate: (row.get(column::TOPIC)?, row.get::<_, Option<String>>(column::KEY)?.unwrap_or_default()),
        version: row.get(column::VERSION)?,
        id: row.get(column::ID)?,
        locator: row.get(column::LOCATOR)?,
        headers: row.get(column::HEADERS)?,
        // The integer primary key or else the creation time, and the rowid to break ties.
        sort_key: (row.get(column::SORT_KEY)?, row.get(column::ROWID)?),
        payload_and_header_bytes: [row.get(column::PAYLOAD_BYTES)?, row.get(column::HEADER_BYTES)?],
    })
}

/// Sorts by age. The versioned rows of an aggregate then swap places until their versions ascend, since clocks can go back.
fn sort_for_import(rows: &mut Vec<UnpublishedRow>) {
    rows.sort_by_key(|row| row.sort_key);

    let mut indexes_by_aggregate: HashMap<&AggregateKey, Vec<usize>> = HashMap::new();
    for (index, row) in rows.iter().enumerate().filter(|(_, row)| row.version.is_some()) {
        indexes_by_aggregate.entry(&row.aggregate).or_default().push(index);
    }

    // Each aggregate keeps the indexes that its rows occupy, and fills them in the order of their versions.
    let mut new_indexes: Vec<usize> = (0..rows.len()).collect();
    for indexes in indexes_by_aggregate.into_values() {
        let mut indexes_by_version = indexes.clone();
        indexes_by_version.sort_by_key(|&index| rows[index].version);
        for (old_index, new_index) in indexes_by_version.into_iter().zip(indexes) {
            new_indexes[old_index] = new_index;
        }
    }

    let mut indexed_rows: Vec<_> = new_indexes.into_iter().zip(rows.drain(..)).collect();
    indexed_rows.sort_by_key(|(index, _)| *index);
    rows.extend(indexed_rows.into_iter().map(|(_, row)| row));
}
