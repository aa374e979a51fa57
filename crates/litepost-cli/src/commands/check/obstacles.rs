//! What would keep `litepost run` from delivering an outbox file, apart from a destination's connection.
//!
//! Called by `check --connect`. Invariant: nothing is written, and no lock file is created.

use std::path::Path;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost::location::{beside, directory};
use litepost::schema::{self, SchemaState};
use litepost::sqloutbox::{self, DrainLock, LOCK_FILE};
use litepost::{StoreError, wal_sharing};
use litepost_core::hint;
use litepost_relay::config::OnCopy;
use litepost_relay::config::{DeliveryPolicy, Destination, OutboxFile, StartSetting};
use litepost_relay::inspect::InspectionFinding;
use litepost_relay::remote;
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::StartPosition;
use litepost_store::ledger::LaneHistory;
use litepost_store::operations::{self, RoutingForecast, postponement};
use litepost_store::verify::{LedgerProblem, VerifyProblem};

use crate::failure::CommandError;
use crate::{filesystem, store};

/// A finding that `error` prevents delivery.
fn error_finding(error: &StoreError) -> InspectionFinding {
    InspectionFinding::broken(error.to_string(), error.hint())
}

/// What is wrong with the file itself, or with its destinations' state in it.
pub(super) fn inspect_outbox(
    file: &OutboxFile,
    on_copy: OnCopy,
    allows_any_file_system: bool,
) -> Vec<InspectionFinding> {
    let has_destinations = !file.routes.is_empty();
    // A `db_dir` has one file per table, which is created by that table's first event.
    let is_in_db_dir = file.table.is_some();
    if !has_destinations || (is_in_db_dir && !file.location.exists()) {
        return Vec::new();
    }

    let Some(path) = file.location.file() else {
        return inspect_delivery_state(file, on_copy)
            .unwrap_or_else(|error| vec![InspectionFinding::broken(error.to_string(), error.hint())]);
    };

    let mut findings = Vec::new();
    // A file system is broken if SQLite's locks do not work on it.
    if !allows_any_file_system && let Err(CommandError::User { message, hint }) = filesystem::refuse_broken(path) {
        findings.push(InspectionFinding::broken(message, hint));
    }
    findings.extend(find_write_obstacle(path));

    // A file that is mounted without its directory only weakens a guarantee.
    let open_result = connection::open(path, AccessMode::ReadOnly);
    if open_result.is_ok_and(|connection| wal_sharing::is_mounted_alone(&connection, path)) {
        findings.push(InspectionFinding::weaker(wal_sharing::MOUNTED_ALONE, wal_sharing::HINT));
    }

    match inspect_sqlite_contents(file, path, on_copy) {
        Ok(obstacles) => findings.extend(obstacles),
        Err(error) => findings.push(error_finding(&error)),
    }

    // Restrict the suggested commands to this file.
    let database = path.to_string_lossy();
    for finding in &mut findings {
        finding.hint = std::mem::take(&mut finding.hint).about(&database);
    }
    findings
}

/// The obstacles inside a SQLite file. Missing outbox tables are no obstacle where the relay would create them.
fn inspect_sqlite_contents(
    file: &OutboxFile,
    path: &Path,
    on_copy: OnCopy,
) -> Result<Vec<InspectionFinding>, StoreError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    // The file may come from sqloutbox, the tool that litepost replaces.
    if sqloutbox::is_present(&connection)? {
        let folder = directory(path);
        if folder.join(LOCK_FILE).exists() {
            // Fails while sqloutbox's daemon or an import holds the directory's lock.
            DrainLock::shared(folder)?;
        }
        // The relay creates its tables beside sqloutbox's.
        if schema::version(&connection)? == SchemaState::Absent {
            return Ok(Vec::new());
        }
    }

    let has_replica = file.routes.iter().any(|(destination, _)| destination.is_replica());
    if has_replica && schema::version(&connection)? == SchemaState::Absent {
        return Ok(vec![InspectionFinding::creates("litepost's tables")]);
    }

    inspect_delivery_state(file, on_copy)
}

/// The obstacles that any store can have: the outbox is a copy, or a destination's configured lanes conflict with
/// its stored state.
fn inspect_delivery_state(file: &OutboxFile, on_copy: OnCopy) -> Result<Vec<InspectionFinding>, StoreError> {
    let mut obstacles = Vec::new();
    if file.location.store().read(|snapshot| Ok(snapshot.is_copy()))? {
        obstacles.push(match on_copy {
            OnCopy::Continue => InspectionFinding::changes("this copy of the outbox, which is adopted"),
            OnCopy::New => InspectionFinding::changes(
                "this copy of the outbox, which becomes independent and skips its pending events",
            ),
            _ => error_finding(&StoreError::CopiedFile { path: (&file.location).into() }),
        });
    }

    for (destination, policy) in &file.routes {
        let forecast = forecast_routing(&file.location, destination, policy)?;
        if forecast.is_change_postponed {
            let message = format!("{}: {}", destination.name, postponement::SUMMARY);
            obstacles.push(InspectionFinding::weaker(message, postponement::next_step()));
        }
        for error in forecast.obstacles {
            obstacles.push(InspectionFinding::broken(error.to_string(), error.hint()));
        }
    }
    Ok(obstacles)
}

/// Predicts the obstacles that a relay would meet when it applies the lane assignment and start of `policy`.
pub(super) fn forecast_routing(
    location: &OutboxLocation,
    destination: &Destination,
    policy: &DeliveryPolicy,
) -> Result<RoutingForecast, StoreError> {
    let start = match policy.start {
        StartSetting::Earliest => StartPosition::Earliest,
        StartSetting::Now => StartPosition::Now,
        StartSetting::At(time_ms) => StartPosition::At(litepost_core::Millis(time_ms)),
    };

    location.store().read(|snapshot| {
        let assignment = policy.split();
        operations::outlook(snapshot, &destination.name, &assignment, start)
    })
}

/// A finding if the database cannot be written, for lack of permission or of space. Only the operating system is asked,
/// because opening the database for writing could checkpoint it.
fn find_write_obstacle(database: &Path) -> Option<InspectionFinding> {
    let database = database.canonicalize().ok()?;
    let [wal, shm] = ["-wal", "-shm"].map(|suffix| beside(&database, suffix));
    let folder = directory(&database);

    // SQLite creates its journal or WAL in the directory.
    let written_paths = [&*database, if wal.exists() { &wal } else { folder }, &shm];
    let permission_finding = written_paths.into_iter().filter(|path| path.exists()).find_map(|path| {
        let error = litepost::platform::check_writable(path).err()?;
        Some(InspectionFinding::broken(
            format!("{} cannot be written, and the relay stores its progress there: {error}", path.display()),
            "run the relay, and this check, as a user who may write the database and its directory",
        ))
    });

    let is_disk_full = litepost::platform::free_bytes(folder) == Some(0);
    permission_finding.or_else(|| {
        is_disk_full
            .then(|| InspectionFinding::broken(format!("the disk of {} is full", folder.display()), "free some space"))
    })
}

/// Where a destination's ledger disagrees with the files that are delivered to it.
pub(super) async fn inspect_ledger(
    destination: &Destination,
    files: &[OutboxFile],
    on_copy: OnCopy,
    timeout: Duration,
) -> Vec<InspectionFinding> {
    let mut findings = Vec::new();
    for file in files {
        // A copy of the file's configuration that has only this destination.
        let routes = file.routes.iter().filter(|(other, _)| other.name == destination.name).cloned().collect();
        let file = OutboxFile {
            routes,
            location: file.location.clone(),
            app: file.app.clone(),
            table: None,
            policy: file.policy,
            on_copy: file.on_copy,
        };

        // Skip a copied outbox that `on_copy` allows: the relay adopts it or makes it independent before it compares.
        let is_copy = || file.location.store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false);
        if file.routes.is_empty() || (on_copy != OnCopy::Stop && is_copy()) {
            continue;
        }

        let ledger_problems = match tokio::time::timeout(timeout, remote::compare(&file)).await {
            Ok(Ok(problems)) => problems,
            // An outbox that cannot be read is reported by `inspect_outbox`, if it matters.
            Ok(Err(_)) => continue,
            Err(_elapsed) => {
                let message = format!("the ledger was not read within {} ms", timeout.as_millis());
                return vec![InspectionFinding::broken(message, "check the destination, or raise timeout")];
            }
        };

        for problem in ledger_problems {
            let hint = match problem {
                // A target that the relay would create has no ledger yet.
                VerifyProblem::Ledger { found: LedgerProblem::Unreachable { .. }, .. }
                    if !has_confirmed_events(&file, destination) =>
                {
                    continue;
                }
                VerifyProblem::Ledger { found: LedgerProblem::Unreachable { .. }, .. } => {
                    hint!("check the destination")
                }
                _ => problem.hint().about(&file.location),
            };
            findings.push(InspectionFinding::broken(format!("{}: {problem}", file.location), hint));
        }
    }
    findings
}

fn has_confirmed_events(file: &OutboxFile, destination: &Destination) -> bool {
    confirmed_positions(file, destination).is_some_and(|lanes| !lanes.is_empty())
}

/// The lane, generation and position of everything that the destination has confirmed. `None` if the outbox cannot be
/// read.
pub(super) fn confirmed_positions(
    file: &OutboxFile,
    destination: &Destination,
) -> Option<Vec<(u32, i64, litepost_core::Seq)>> {
    store::read(&file.location, |snapshot| Ok(LaneHistory::read(snapshot, &destination.name)?.confirmed())).ok()
}

/// Whether the outbox's server does not answer, or refuses the login.
pub(super) fn is_unreachable(location: &OutboxLocation) -> bool {
    matches!(location.store().reader(), Err(StoreError::Unavailable { .. }))
}
