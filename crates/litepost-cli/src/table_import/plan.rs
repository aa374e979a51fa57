//! Reads the whole table in one snapshot, checks every unpublished row, and decides their order. Writes nothing.

use std::collections::{HashMap, HashSet};

use rusqlite::{Connection, OptionalExtension as _, Row};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::sql::identifier;
use super::{ImportDestinations, REPEAT, limits, sql, unimported};
use crate::failure::CommandError;
use crate::output::{self, harmless};

/// Rows that an error lists.
const LISTED: usize = 10;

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
    sizes: [i64; 2],
    /// Its creation time, or its integer primary key; then its rowid.
    order: (i64, i64),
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

/// `outbox` is `None` before litepost's tables exist. `copied` names the rows that an interrupted import has yet to mark.
pub(crate) fn read(
    source: &Connection,
    outbox: Option<&Connection>,
    mapping: &TableMapping,
    destinations: &ImportDestinations,
    copied: &[RowLocator],
) -> Result<ImportPlan, CommandError> {
    let (mut plan, mut problems) = (ImportPlan::default(), Vec::new());
    let snapshot = source.unchecked_transaction()?;
    let mut rows = scan(source, mapping, &mut plan, &mut problems)?;
    let copied: HashSet<&RowLocator> = copied.iter().collect();
    rows.retain(|row| !copied.contains(&row.locator));
    sort(&mut rows);
    let (mut ids, mut versions, mut held) = (HashSet::new(), HashMap::new(), HashSet::new());
    let limits = limits::of_event(outbox)?;
    // Once a table is taken over, newer events can pass a row that was not forwarded. It then gets the next free version.
    let renumbers =
        outbox.is_some_and(|outbox| std::ptr::eq(outbox, source)) && unimported::is_remembered(source, mapping)?;
    for row in &rows {
        let mut problem = |text: &str| problems.push(format!("row {:?} {text}", row.id));
        if !ids.insert(&row.id) {
            problem("has the id of another row");
        }
        if row.has_failed {
            plan.failed += 1;
            let takers: Vec<_> = destinations.taking(&row.aggregate.0, row.headers.as_deref()).collect();
            if takers.is_empty() {
                problem("has failed, and no configured destination takes its dead letter (see --config)");
            }
            held.extend(takers.iter().any(|(_, holds)| *holds).then_some(&row.aggregate));
            continue;
        }
        plan.pending += 1;
        for (size, (name, limit)) in row.sizes.into_iter().zip(limits) {
            plan.pending_bytes += size;
            if size > limit {
                problem(&format!("needs {size} bytes, but {name} is {limit} (raise it and run `litepost migrate`)"));
            }
        }
        if held.contains(&row.aggregate) {
            problem("must not overtake a failed row under on_dead = \"hold\" (add the failed status to --pending)");
        }
        let Some(version) = row.version.filter(|version| *version > 0 && !renumbers) else { continue };
        if versions.insert(&row.aggregate, version) == Some(version) {
            problem(&format!("repeats version {version} of its aggregate"));
        } else if let Some(outbox) = outbox
            && let Some(used) = used_version(outbox, &row.aggregate)?.filter(|used| *used >= version)
        {
            problem(&format!("has version {version}, but litepost already has version {used} of its aggregate"));
        }
    }
    snapshot.commit()?;
    plan.rows = rows.into_iter().map(|row| row.locator).collect();
    if problems.is_empty() { Ok(plan) } else { Err(refusal(mapping, &problems)) }
}

pub(crate) fn refusal(mapping: &TableMapping, problems: &[String]) -> CommandError {
    let listed: Vec<String> = problems.iter().take(LISTED).map(|problem| harmless(problem)).collect();
    CommandError::user(
        format!(
            "{} has {}:\n  {}",
            harmless(&mapping.table),
            output::count(problems.len(), "problem"),
            listed.join("\n  ")
        ),
        format!("correct the rows, or describe them with --pending, --published, --failed and --column; {REPEAT}"),
    )
}

fn used_version(outbox: &Connection, (topic, key): &AggregateKey) -> rusqlite::Result<Option<i64>> {
    let sql = "SELECT version FROM main.litepost_version WHERE topic = ?1 AND key = ?2";
    outbox.prepare_cached(sql)?.query_row([topic, key], |row| row.get(0)).optional()
}

fn scan(
    source: &Connection,
    mapping: &TableMapping,
    plan: &mut ImportPlan,
    problems: &mut Vec<String>,
) -> rusqlite::Result<Vec<UnpublishedRow>> {
    let (state, locator) = (mapping.state(""), identifier(&mapping.locator));
    let value = |field| mapping.value("", field);
    let order = if mapping.is_numbered { format!("CAST({locator} AS INTEGER)") } else { value(ColumnRole::CreatedAt) };
    let details = [value(ColumnRole::Id), mapping.defect_on_import(), locator, value(ColumnRole::Headers), order]
        .map(|detail| format!("CASE WHEN {state} IS NOT 'published' THEN {detail} END"));
    let sizes = [ColumnRole::Payload, ColumnRole::Headers].map(|field| {
        let value = sql::event_value(mapping, "", field, "0");
        format!("CASE WHEN {state} = 'pending' THEN coalesce(length(CAST({value} AS BLOB)), 0) ELSE 0 END")
    });
    let sql = format!(
        "SELECT {state}, {}, {}, CAST({} AS INTEGER), {}, {}, {} FROM main.{}",
        value(ColumnRole::Topic),
        value(ColumnRole::Key),
        mapping.stored("", ColumnRole::Version),
        details.join(", "),
        if mapping.has_rowid { "_rowid_" } else { "0" },
        sizes.join(", "),
        identifier(&mapping.table)
    );
    let mut statement = source.prepare(&sql)?;
    let (mut rows, mut unpublished) = (statement.query([])?, Vec::new());
    while let Some(row) = rows.next()? {
        if let (Ok(topic), Ok(key), Ok(version @ 1..)) = (row.get(1), row.get(2), row.get(3)) {
            let highest = plan.versions.entry((topic, key)).or_default();
            *highest = version.max(*highest);
        }
        if lossy(row, 0)? == "published" {
            plan.published += 1;
            continue;
        }
        match (lossy(row, 5)?, decode(row)) {
            (defect, Ok(row)) if defect.is_empty() => unpublished.push(row),
            (defect, _) => {
                let defect = if defect.is_empty() { "has an unreadable id, topic or key" } else { &defect };
                problems.push(format!("row {:?} {defect}", lossy(row, 4)?));
            }
        }
    }
    Ok(unpublished)
}

/// A text column; empty for NULL.
pub(crate) fn lossy(row: &Row<'_>, at: usize) -> rusqlite::Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(at)?.as_bytes().unwrap_or_default()).into_owned())
}

fn decode(row: &Row<'_>) -> rusqlite::Result<UnpublishedRow> {
    Ok(UnpublishedRow {
        has_failed: lossy(row, 0)? == "failed",
        aggregate: (row.get(1)?, row.get::<_, Option<String>>(2)?.unwrap_or_default()),
        version: row.get(3)?,
        id: row.get(4)?,
        locator: row.get(6)?,
        headers: row.get(7)?,
        order: (row.get(8)?, row.get(9)?),
        sizes: [row.get(10)?, row.get(11)?],
    })
}

/// Sorts by age. The versioned rows of an aggregate then swap places until their versions ascend, since clocks can go back.
fn sort(rows: &mut Vec<UnpublishedRow>) {
    rows.sort_by_key(|row| row.order);
    let mut aggregates: HashMap<&AggregateKey, Vec<usize>> = HashMap::new();
    for (place, row) in rows.iter().enumerate().filter(|(_, row)| row.version.is_some()) {
        aggregates.entry(&row.aggregate).or_default().push(place);
    }
    let mut new_places: Vec<usize> = (0..rows.len()).collect();
    for places in aggregates.into_values() {
        let mut by_version = places.clone();
        by_version.sort_by_key(|&place| rows[place].version);
        for (old, new) in by_version.into_iter().zip(places) {
            new_places[old] = new;
        }
    }
    let mut placed: Vec<_> = new_places.into_iter().zip(rows.drain(..)).collect();
    placed.sort_by_key(|(place, _)| *place);
    rows.extend(placed.into_iter().map(|(_, row)| row));
}
