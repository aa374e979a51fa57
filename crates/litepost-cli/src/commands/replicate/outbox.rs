//! The part of `--cutover` that moves the outbox itself to a PostgreSQL target.
//!
//! Invariant: the source is closed before the target commits, so at no time can both deliver. A move that was interrupted in
//! between is finished by the next run, or abandoned if the target has begun an outbox of its own meanwhile.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use litepost::connection::{self, AccessMode};
use litepost::export::{self, OutboxExport};
use litepost::failpoint::{self, Failpoint};
use litepost_core::{Event, REPLICATION_TOPIC, Seq};
use litepost_postgres::{OutboxImport, PostgresStore};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{Error, changes};
use litepost_store::operations::{self, AuditAttribution, OperationScope, Operator};
use litepost_store::snapshot::Snapshot;
use litepost_store::transfer::TransferredRow;
use litepost_store::{StoreError, StoredValue};

use crate::failure::CommandError;
use crate::store;

/// Marks the pauses that stop the source's relays. They are not moved.
const PAUSE_REASON: &str = "the cutover moves the outbox to PostgreSQL";

/// What can become of the source's outbox.
pub(super) enum OutboxPlan<'a> {
    /// The target is not PostgreSQL, or the application does not use the outbox.
    NothingToMove,
    Move(OutboxMove<'a>),
    /// The target has an outbox of its own in use. This is its refusal.
    TargetOccupied(StoreError),
}

/// A move that has passed its checks.
pub(super) struct OutboxMove<'a> {
    source: &'a Path,
    target: PostgresStore,
    /// Selects the outbox's schema, if that is not the URL's.
    pub(super) url_parameter: Option<String>,
    origin: String,
    /// The application's newest event before the tables caught up.
    newest_seq: Option<Seq>,
    /// Whether an earlier run has closed the source.
    pub(super) is_closed: bool,
    /// Whether the target has committed that run's move.
    pub(super) has_arrived: bool,
}

impl<'a> OutboxMove<'a> {
    /// Checks whether the outbox can be moved, and changes nothing.
    pub(super) fn plan(source: &'a Path, target: &TargetAddress) -> Result<OutboxPlan<'a>, CommandError> {
        if target.postgres().is_none() {
            return Ok(OutboxPlan::NothingToMove);
        }
        let source_connection = connection::open(source, AccessMode::ReadOnly)?;
        // An earlier, possibly interrupted move may have closed the source.
        let is_closed = export::is_closed(&source_connection)?;

        // Change capture must have finished before the events are checked, because its snapshots add events.
        if !is_closed {
            changes::require_finished(&source_connection)?;
        }
        match export::has_events(&source_connection) {
            Ok(false) | Err(StoreError::NotMigrated) => return Ok(OutboxPlan::NothingToMove),
            result => result?,
        };
        let newest_seq = export::newest_event(&source_connection)?;

        let (identity, is_copy) = store::read(&OutboxLocation::File(source.into()), |snapshot| {
            Ok((snapshot.identity()?, snapshot.is_copy()))
        })?;
        if is_copy {
            return Err(StoreError::CopiedFile { path: source.to_owned() }.into());
        }
        let (target, url_parameter) = choose_store(target, &identity.origin, is_closed)?;
        let has_imported = match target.has_imported(&identity.origin) {
            Err(refusal) if is_occupied(&target, &identity.origin) => return Ok(OutboxPlan::TargetOccupied(refusal)),
            result => result?,
        };
        if has_imported && !is_closed {
            return Err(CommandError::user(
                "this outbox was moved to the target before, and was opened again afterwards or is a backup",
                "move it to a database or schema that has no outbox",
            ));
        }

        let excluded_destinations = [];
        export::each_row(&source_connection, &excluded_destinations, &mut |table, row| {
            OutboxImport::check(table, &row)
        })?;
        Ok(OutboxPlan::Move(Self {
            source,
            target,
            url_parameter,
            origin: identity.origin,
            newest_seq,
            is_closed,
            has_arrived: has_imported,
        }))
    }

    /// Pauses the destinations, so that their relays save their progress, and moves the outbox. After a failure that leaves the
    /// source open, they are resumed.
    pub(super) fn run(&self, replica_names: &[String]) -> Result<(), CommandError> {
        let move_result = self.pause_destinations(replica_names).and_then(|()| self.transfer_rows(replica_names));

        let must_resume =
            move_result.is_err() && !export::is_closed(&connection::open(self.source, AccessMode::ReadOnly)?)?;
        if must_resume {
            resume_destinations(self.source)?;
        }

        match move_result {
            Err(refusal) if is_occupied(&self.target, &self.origin) => Err(occupied_after_fence_error(&refusal)),
            result => Ok(result?),
        }
    }

    /// Pauses every destination except the replicas. Waits long enough for a dead relay's leases to expire.
    fn pause_destinations(&self, replica_names: &[String]) -> Result<(), StoreError> {
        for cursor in open_operator(self.source)?.read(|snapshot| snapshot.cursors())? {
            // There is a cursor per lane, so lane 0 stands for its destination.
            if cursor.lane == 0 && !replica_names.contains(&cursor.destination) {
                open_operator(self.source)?
                    .outlast_leases(&cursor.destination)?
                    .pause(&cursor.destination, &OperationScope::Destination)?;
            }
        }
        Ok(())
    }

    /// Copies the outbox's rows to the target, without the replicas' state and the cutover's own pauses. Closes the
    /// source before the target commits, so that both can never deliver.
    fn transfer_rows(&self, replica_names: &[String]) -> Result<(), StoreError> {
        failpoint::pass(Failpoint::CutoverAfterPause, "moving the outbox")?;
        let mut source_connection = connection::open(self.source, AccessMode::ReadWrite)?;
        self.target.import(&self.origin, |import| {
            let export = OutboxExport::begin(&mut source_connection)?;
            // An earlier, possibly interrupted move may have closed the source already.
            if !self.is_closed {
                // The move would abandon unfinished change capture.
                changes::require_finished(export.connection()).map_err(|error| match error {
                    Error::Store(error) => error,
                    other => StoreError::refused(other.to_string(), "run the command again"),
                })?;
            }
            if export::newest_event(export.connection())? > self.newest_seq {
                return Err(StoreError::refused(
                    "an event was written during the cutover, so the outbox was not moved",
                    "stop the application, request no snapshot, and run the command again",
                ));
            }

            export::each_row(export.connection(), replica_names, &mut |table, row| {
                if table == "pause" && is_cutover_pause(&row) { Ok(()) } else { import.add(table, row) }
            })?;
            import.finish()?;
            export.close()?;
            failpoint::pass(Failpoint::CutoverAfterClosing, "moving the outbox")
        })
    }
}

/// The error for a target whose own outbox came into use after the source became read-only.
pub(super) fn occupied_after_fence_error(refusal: &StoreError) -> CommandError {
    CommandError::user(
        format!("the cutover cannot move the outbox, because {refusal}"),
        "if the application has written events there, finish with --cutover --keep-target; if only a relay has started \
         there, stop it and repeat the command; a relay that was killed must first be started and stopped again",
    )
}

/// Leaves the outbox in SQLite, and returns the number of its undelivered events by destination. While there are any, this
/// undoes what an interrupted move has done, so that a relay can deliver them. Otherwise it closes the outbox, so that a
/// forgotten producer fails.
pub(super) fn leave_behind(
    source: &Path,
    replica_names: &[String],
    dry_run: bool,
) -> Result<BTreeMap<String, i64>, CommandError> {
    let count =
        || store::read(&OutboxLocation::File(source.into()), |snapshot| count_undelivered(snapshot, replica_names));
    if dry_run {
        return count();
    }

    let mut source_connection = connection::open(source, AccessMode::ReadWrite)?;
    let export = OutboxExport::begin(&mut source_connection)?;
    let undelivered = count()?;
    if undelivered.is_empty() {
        export.close()?;
    } else {
        export.abandon()?;
        resume_destinations(source)?;
    }
    Ok(undelivered)
}

/// The number of pending, scheduled and blocked events of each destination that has some, except the replicas. Skipped and
/// cancelled events do not count. If no relay has registered a destination yet, the events count under an empty name.
fn count_undelivered(snapshot: &dyn Snapshot, replica_names: &[String]) -> Result<BTreeMap<String, i64>, StoreError> {
    let mut destinations = operations::destinations(snapshot)?;
    destinations.retain(|name| !replica_names.contains(name));
    if destinations.is_empty() {
        destinations.push(String::new());
    }

    let mut counts = BTreeMap::new();
    let log_head = operations::head(snapshot)?;
    for name in destinations {
        let mut pending_seqs = Vec::new();
        // Every run of the cutover adds replication's own events.
        let mut collect = |event: Event| pending_seqs.extend((&*event.topic != REPLICATION_TOPIC).then_some(event.seq));
        if name.is_empty() {
            snapshot.each_envelope(Seq::ZERO, log_head, &mut collect)?;
        } else {
            operations::each_pending(snapshot, &name, (Seq::ZERO, log_head), &mut |event| {
                collect(event);
                Ok(())
            })?;
        }

        for seq in pending_seqs {
            if !snapshot.is_skipped(&name, seq)? && snapshot.cancelled_at(seq)?.is_none() {
                *counts.entry(name.clone()).or_default() += 1;
            }
        }
    }
    Ok(counts)
}

/// Ends the cutover's own pauses.
fn resume_destinations(source: &Path) -> Result<(), StoreError> {
    let mut operator = open_operator(source)?;
    for pause in operator.read(|snapshot| snapshot.pauses())? {
        if pause.reason.as_deref() == Some(PAUSE_REASON) {
            operator.resume(&pause.destination, &OperationScope::Destination)?;
        }
    }
    Ok(())
}

/// Opens the source for operator actions, which the audit log attributes to the cutover.
fn open_operator(source: &Path) -> Result<Operator, StoreError> {
    Operator::open(
        &*OutboxLocation::File(source.into()).store(),
        AuditAttribution { actor: "cutover".into(), reason: Some(PAUSE_REASON.into()) },
    )
    .map(|operator| operator.on_wait(crate::operation_args::report_wait))
}

fn is_occupied(target: &PostgresStore, origin: &str) -> bool {
    matches!(target.is_occupied(origin), Ok(true))
}

/// The outbox that the application will write to, and the URL parameter that selects it if it is in another schema.
fn choose_store(
    target: &TargetAddress,
    origin: &str,
    is_source_closed: bool,
) -> Result<(PostgresStore, Option<String>), CommandError> {
    let own_store = postgres_store_in(target, None);
    let neighbours = own_store.neighbouring_outboxes()?;
    let is_schema_chosen =
        neighbours.is_schema_chosen || target.postgres().is_some_and(|server| server.address.names_schema());

    // Beside a chosen schema, one that also has other tables is another application's or tenant's.
    if let [other] = &neighbours.outboxes[..]
        && other.is_usable
        && (other.has_own_schema || !is_schema_chosen)
    {
        let store = postgres_store_in(target, Some(&other.schema));
        // An interrupted move is finished where it began.
        if !store.is_occupied(origin)? || (is_source_closed && !is_schema_chosen) {
            return Ok((store, Some(other.url_parameter())));
        }
    }
    if neighbours.outboxes.is_empty() || is_schema_chosen {
        return Ok((own_store, None));
    }

    Err(CommandError::user(
        format!(
            "the cutover would create a second outbox, beside {}",
            crate::output::harmless(&neighbours.to_string())
        ),
        "if the application will write its events to such an outbox, that must be unused and the only one; to create a \
         separate one beside the tables, add ?schema=public to the URL",
    ))
}

/// The outbox store in a PostgreSQL target's schema, or in `other_schema`.
fn postgres_store_in(target: &TargetAddress, other_schema: Option<&str>) -> PostgresStore {
    let store_id = target.identity();
    let target = target.clone();
    let connect = move || {
        let target = target.clone();
        async move {
            let server = target.postgres().ok_or("the target is not PostgreSQL")?;
            server.address.connect(server.limits.connect).await.map_err(|error| error.message)
        }
        .boxed()
    };
    match other_schema.map(litepost_store::quote::identifier) {
        Some(search_path) => PostgresStore::pooled(&store_id, Arc::new(connect), &store_id, 0, Some(&search_path)),
        None => PostgresStore::new(store_id, Arc::new(connect)),
    }
}

fn is_cutover_pause(pause: &TransferredRow) -> bool {
    matches!(pause.get("reason"), Some(StoredValue::Text(reason)) if reason == PAUSE_REASON)
}
