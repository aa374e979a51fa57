//! How far delivery is, destination by destination, as the outbox files tell it.
//!
//! Called by `litepost status` and `litepost top`. Invariant: opens read-only, works beside a running relay, changes nothing.

use std::path::Path;

use litepost::connection::{self, Access};
use litepost_relay::config::{Destination, OutboxFile};
use litepost_relay::replica::{self, Progress};
use litepost_store::operations::{Hold, Pause, oldest_hold};
use litepost_store::status::{self, Condition, DestinationStatus, FileStatus};
use serde::Serialize;

use crate::clock;
use crate::failure::Failure;
use crate::hints;
use crate::output;
use crate::places::Place;
use crate::store;

/// One destination, all its outbox files together.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) app: String,
    pub(crate) name: String,
    pub(crate) pending: i64,
    pub(crate) oldest_age_ms: Option<i64>,
    pub(crate) dead: i64,
    /// Whether there are more of them in an outbox file than `max_dead` allows.
    pub(crate) too_many_dead: bool,
    pub(crate) blocked_keys: i64,
    /// What the destination said of the first event that waits for another attempt.
    pub(crate) blocked_error: Option<String>,
    pub(crate) held_keys: i64,
    /// The oldest of them, after [`find_holds`].
    #[serde(skip)]
    pub(crate) hold: Option<Hold>,
    pub(crate) scheduled: i64,
    pub(crate) state: String,
    /// The worst of its outbox files; `None` while none of them exists.
    pub(crate) condition: Option<Condition>,
    pub(crate) error: Option<String>,
    pub(crate) delivered: i64,
    pub(crate) expired: i64,
    pub(crate) skipped: i64,
    /// Of those pending, rows that a relay has not taken over from sqloutbox.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) in_sqloutbox: i64,
    /// What an operator has paused of it.
    pub(crate) paused: Vec<Pause>,
    /// Whether the configuration names it; unknown for a bare database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) configured: Option<bool>,
    /// A file that has its state although the configuration no longer gives it that file.
    #[serde(skip)]
    pub(crate) left_behind: Option<String>,
    pub(crate) outboxes: Vec<OutboxRow>,
    /// The progress of a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replica: Option<Progress>,
}

impl Row {
    /// The state as shown to people.
    pub(crate) fn label(&self) -> &'static str {
        self.condition.map_or("-", Condition::label)
    }

    fn note(&mut self, condition: Condition) {
        self.condition = self.condition.max(Some(condition));
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks like that")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// An outbox file that no relay has served: its events wait for a destination.
#[derive(Debug, Serialize)]
pub(crate) struct Unserved {
    pub(crate) database: String,
    pub(crate) events: i64,
}

/// The files named without a configuration that hold events and know no destination.
pub(crate) fn unserved_files(place: &Place) -> Result<Vec<Unserved>, Failure> {
    let mut found = Vec::new();
    let files = if matches!(place, Place::Config(_)) { Vec::new() } else { place.files() };
    for path in files {
        if old_queue(&path)?.alone {
            continue;
        }
        let status = store::status(&path)?;
        if status.destinations.is_empty() && status.growth.log_rows > 0 {
            found.push(Unserved { database: path.display().to_string(), events: status.growth.log_rows });
        }
    }
    Ok(found)
}

/// What one outbox file says about a destination.
#[derive(Debug, Serialize)]
pub(crate) struct OutboxRow {
    pub(crate) database: String,
    pub(crate) pending: i64,
    pub(crate) head: i64,
    /// Whether it is a copy, from which nothing is delivered.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) copied: bool,
    #[serde(flatten)]
    pub(crate) growth: status::Growth,
    pub(crate) lanes: Vec<status::LaneStatus>,
}

/// Looks at every outbox file of `place`.
pub(crate) fn look(place: &Place) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    match place {
        Place::Database(path) => bare(path, &mut rows)?,
        Place::Folder(paths, _) => paths.iter().try_for_each(|path| bare(path, &mut rows))?,
        Place::Config(config) => {
            for outbox in config.files() {
                configured(&outbox, &mut rows)?;
            }
        }
    }
    for path in place.files() {
        for progress in replica::progress(&path).map_err(|error| Failure::from(error).about(&path))? {
            let is_its = |row: &&mut Row| progress.destination.split_once('.') == Some((&*row.app, &*row.name));
            if let Some(row) = rows.iter_mut().find(is_its) {
                row.replica = Some(progress);
            }
        }
    }
    Ok(rows)
}

fn bare(path: &Path, rows: &mut Vec<Row>) -> Result<(), Failure> {
    let old = old_queue(path)?;
    for (namespace, waiting) in &old.namespaces {
        let row = row(rows, "sqloutbox", namespace, None);
        row.pending += waiting;
        if old.alone {
            row.note(Condition::NoRelayRunning);
        }
    }
    if old.alone {
        return Ok(());
    }
    let status = store::status(path)?;
    for found in &status.destinations {
        add(rows, path, &status, found, None);
    }
    Ok(())
}

/// What sqloutbox's queue in a file holds.
#[derive(Default)]
struct OldQueue {
    namespaces: Vec<(String, i64)>,
    /// There are no litepost tables yet.
    alone: bool,
}

fn old_queue(path: &Path) -> Result<OldQueue, Failure> {
    if store::is_postgres(path) {
        return Ok(OldQueue::default());
    }
    let read = || -> Result<OldQueue, Failure> {
        let connection = connection::open(path, Access::ReadOnly)?;
        if !litepost::sqloutbox::is_present(&connection)? {
            return Ok(OldQueue::default());
        }
        let alone = litepost::schema::version(&connection)? == litepost::schema::SchemaState::Absent;
        Ok(OldQueue { namespaces: litepost::sqloutbox::waiting(&connection)?, alone })
    };
    read().map_err(|failure| failure.about(path))
}

fn configured(outbox: &OutboxFile, rows: &mut Vec<Row>) -> Result<(), Failure> {
    // A file of a db_dir is made by its first event.
    if outbox.table.is_some() && !outbox.path.exists() {
        for (destination, _) in &outbox.routes {
            row(rows, &outbox.app, &destination.short, Some(true));
        }
        return Ok(());
    }
    // The relay takes these over by itself; until then they are waiting all the same.
    let old = old_queue(&outbox.path)?;
    for (destination, _) in &outbox.routes {
        let of_table = |name: &str| outbox.table.as_deref().is_none_or(|table| table == name);
        let waiting = old.namespaces.iter().filter(|(name, _)| of_table(name) && destination.takes(name));
        let waiting: i64 = waiting.map(|(_, n)| n).sum();
        let row = row(rows, &outbox.app, &destination.short, Some(true));
        row.pending += waiting;
        row.in_sqloutbox += waiting;
        if old.alone {
            row.note(Condition::NoRelayRunning);
        }
    }
    if old.alone {
        return Ok(());
    }
    let status = store::status(&outbox.path)?;
    for (destination, policy) in &outbox.routes {
        match status.destinations.iter().find(|found| *found.destination == *destination.name) {
            Some(found) => {
                add(rows, &outbox.path, &status, found, Some(true));
                row(rows, &outbox.app, &destination.short, Some(true)).too_many_dead |=
                    policy.max_dead.is_some_and(|most| found.dead > most);
            }
            None => unserved(rows, outbox, &status, destination)?,
        }
    }
    for found in &status.destinations {
        if outbox.routes.iter().all(|(destination, _)| *destination.name != *found.destination) {
            add(rows, &outbox.path, &status, found, Some(false));
        }
    }
    Ok(())
}

/// The row of a destination, made when it is not there.
fn row<'a>(rows: &'a mut Vec<Row>, app: &str, name: &str, configured: Option<bool>) -> &'a mut Row {
    let at = rows.iter().position(|row| row.app == app && row.name == name).unwrap_or_else(|| {
        rows.push(Row {
            app: app.to_owned(),
            name: name.to_owned(),
            pending: 0,
            oldest_age_ms: None,
            dead: 0,
            too_many_dead: false,
            blocked_keys: 0,
            blocked_error: None,
            held_keys: 0,
            hold: None,
            scheduled: 0,
            state: "new".into(),
            condition: None,
            error: None,
            delivered: 0,
            expired: 0,
            skipped: 0,
            in_sqloutbox: 0,
            paused: Vec::new(),
            configured,
            left_behind: None,
            outboxes: Vec::new(),
            replica: None,
        });
        rows.len() - 1
    });
    rows[at].configured = rows[at].configured.max(configured);
    &mut rows[at]
}

fn add(rows: &mut Vec<Row>, path: &Path, file: &FileStatus, found: &DestinationStatus, configured: Option<bool>) {
    let (app, name) = found.destination.split_once('.').unwrap_or(("", &found.destination));
    let row = row(rows, app, name, configured);
    if configured == Some(false) {
        row.left_behind = Some(path.display().to_string());
    }
    row.note(found.condition);
    row.pending += found.pending;
    row.oldest_age_ms = row.oldest_age_ms.max(found.oldest_age_ms);
    row.dead += found.dead;
    row.blocked_keys += found.blocked_keys;
    row.blocked_error = row.blocked_error.take().or_else(|| found.blocked_error.clone());
    row.held_keys += found.held_keys;
    row.scheduled += found.scheduled;
    row.delivered += found.delivered;
    row.expired += found.expired;
    row.skipped += found.skipped;
    row.paused.extend(file.pauses.iter().filter(|pause| pause.destination == found.destination).cloned());
    if badness(&found.state) > badness(&row.state) {
        row.state.clone_from(&found.state);
        row.error.clone_from(&found.error);
    }
    row.outboxes.push(OutboxRow {
        database: path.display().to_string(),
        pending: found.pending,
        head: file.head.0,
        copied: file.copied,
        growth: file.growth,
        lanes: found.lanes.clone(),
    });
}

fn badness(state: &str) -> u8 {
    match state {
        "new" => 0,
        "closed" => 1,
        "half_open" => 2,
        "open" => 3,
        _ => 4,
    }
}

/// A destination that no relay has served yet: what waits for it is counted in the log.
fn unserved(
    rows: &mut Vec<Row>,
    outbox: &OutboxFile,
    file: &FileStatus,
    destination: &Destination,
) -> Result<(), Failure> {
    let (pending, oldest) = store::read(&outbox.path, |snapshot| status::unserved(snapshot, &destination.filter()))?;
    let row = row(rows, &outbox.app, &destination.short, Some(true));
    row.note(Condition::NoRelayRunning);
    row.pending += pending;
    row.oldest_age_ms = row.oldest_age_ms.max(oldest.map(|at| clock::wall_ms().saturating_sub(at.0).max(0)));
    row.outboxes.push(OutboxRow {
        database: outbox.path.display().to_string(),
        pending,
        head: file.head.0,
        copied: file.copied,
        growth: file.growth,
        lanes: Vec::new(),
    });
    Ok(())
}

/// The one thing an operator should do next, if any.
pub(crate) fn next_step(row: &Row) -> Option<String> {
    let why = row.error.as_deref().map(output::harmless).unwrap_or_default();
    let name = output::harmless(&full_name(row));
    if let Some(step) = row.replica.as_ref().and_then(|found| crate::replicas::next_step(row, &found.destination)) {
        return Some(step);
    }
    // `litepost replicate` needs no configuration.
    if row.configured == Some(false) && row.replica.is_none() {
        return Some(format!(
            "is not in the configuration, and keeps delivered events from being pruned; run \
             `litepost rename {name} NEW` if it was renamed, or `litepost forget {name}` to remove it"
        ));
    }
    if let (Some(file), None) = (&row.left_behind, &row.replica) {
        return Some(format!(
            "no longer takes {}, and keeps its events from being pruned; when the table's new destination has caught \
             up, run `litepost forget {name}`, which leaves its other tables alone",
            output::harmless(file)
        ));
    }
    delivery_step(row, &name, &why)
}

/// Finds the oldest hold of each destination. This can scan the log, so [`look`] leaves it out.
pub(crate) fn find_holds(rows: &mut [Row]) -> Result<(), Failure> {
    for row in rows.iter_mut().filter(|row| row.held_keys > 0) {
        let name = full_name(row);
        for outbox in row.outboxes.iter().filter(|outbox| !outbox.lanes.is_empty()) {
            if row.hold.is_none() {
                row.hold = store::read(Path::new(&outbox.database), |state| oldest_hold(state, &name))?;
            }
        }
    }
    Ok(())
}

fn full_name(row: &Row) -> String {
    if row.app.is_empty() { row.name.clone() } else { format!("{}.{}", row.app, row.name) }
}

/// The commands that end a hold.
fn release(name: &str, hold: &Hold) -> String {
    let scope = format!(" --{}={}", hold.scope.kind(), hints::quoted(&output::harmless(hold.scope.name())));
    match &hold.refusal {
        None => format!(
            "run `litepost dead replay --in-order --destination {name}{scope}` to resend it in order, or \
             `litepost resume {name}{scope}` to continue without it"
        ),
        Some(why) => format!(
            "run `litepost resume {name}{scope}` to deliver the held events; a replay in order is not possible: {}",
            output::harmless(why)
        ),
    }
}

/// The next step for a destination that should be delivering.
fn delivery_step(row: &Row, name: &str, why: &str) -> Option<String> {
    if let Some(file) = row.outboxes.iter().find(|file| file.copied) {
        return Some(format!(
            "{} is a copy of another outbox, so delivery is stopped; see `litepost adopt --help`",
            output::harmless(&file.database)
        ));
    }
    if let Some(pause) = row.paused.iter().find(|pause| pause.is_unfinished_command()) {
        let advice = output::harmless(pause.reason.as_deref().unwrap_or_default());
        return Some(format!("is paused by an unfinished command; {advice}"));
    }
    if let Some(pause) = row.paused.first() {
        let (what, scope) = match (pause.kind.as_str(), output::harmless(&pause.name)) {
            ("destination", _) => ("is paused".to_owned(), String::new()),
            (kind, part) => (format!("has {kind} {part} paused"), format!(" --{kind}={}", hints::quoted(&part))),
        };
        let more = if row.paused.len() > 1 { format!(" (and {} more)", row.paused.len() - 1) } else { String::new() };
        let by = output::harmless(&pause.actor);
        return Some(format!("{what} by {by}{more}; run `litepost resume {name}{scope}` to continue"));
    }
    let no_relay = row.condition == Some(Condition::NoRelayRunning) && row.pending > 0;
    match row.state.as_str() {
        "open" | "half_open" => Some(format!("cannot be reached: {why}; events remain pending and use no attempts")),
        "closed" | "new" if row.too_many_dead => Some(format!(
            "has {}, more than max_dead; run `litepost dead list` to see them",
            output::count(row.dead, "dead letter")
        )),
        "closed" | "new" if row.held_keys > 0 => Some(format!(
            "{} held behind a dead letter; {}",
            output::agreeing(row.held_keys, "key is", "keys are"),
            row.hold
                .as_ref()
                .map_or_else(|| "run `litepost status` for the next step".into(), |hold| release(name, hold))
        )),
        "closed" | "new" if row.blocked_keys > 0 => {
            let why = row.blocked_error.as_deref().map(|error| format!(": {}", output::harmless(error)));
            Some(format!(
                "{} blocked by a rejected event that will be retried{}",
                output::agreeing(row.blocked_keys, "key is", "keys are"),
                why.unwrap_or_default()
            ))
        }
        "closed" | "new" if no_relay => Some("no relay is running; start one with `litepost run`".into()),
        "closed" | "new" if row.dead > 0 => Some("has dead letters; run `litepost dead list` to see them".into()),
        "closed" if row.in_sqloutbox > 0 => Some(format!(
            "{} still in the sqloutbox queue; if they remain there, run `litepost verify`",
            output::agreeing(row.in_sqloutbox, "row is", "rows are")
        )),
        "closed" | "new" => None,
        _ => Some(format!("has stopped: {why}")),
    }
}
