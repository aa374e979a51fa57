//! The part of `--cutover` that moves the outbox itself to a PostgreSQL target.
//!
//! Invariant: the source is closed before the target commits, so at no time can both deliver. A move that was interrupted in
//! between is finished by the next run.

use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use litepost::connection::{self, AccessMode};
use litepost::export::{self, OutboxExport};
use litepost_core::Seq;
use litepost_postgres::{OutboxImport, PostgresStore};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{Error, changes};
use litepost_store::operations::{AuditAttribution, OperationScope, Operator};
use litepost_store::transfer::TransferredRow;
use litepost_store::{StoreError, StoredValue};

use crate::failure::CommandError;
use crate::store;

/// Marks the pauses that stop the source's relays. They are not moved.
const REASON: &str = "the cutover moves the outbox to PostgreSQL";

/// A move that has passed its checks.
pub(super) struct OutboxMove<'a> {
    source: &'a Path,
    target: PostgresStore,
    origin: String,
    /// The application's newest event before the tables caught up.
    newest: Option<Seq>,
    /// Whether an earlier run has closed the source, and so has finished with the tables.
    pub(super) is_closed: bool,
}

impl<'a> OutboxMove<'a> {
    /// Changes nothing. `None` if the target is not PostgreSQL, or the application does not use the outbox.
    pub(super) fn plan(source: &'a Path, target: &TargetAddress) -> Result<Option<Self>, CommandError> {
        let Some(target) = outbox_in(target) else { return Ok(None) };
        let file = connection::open(source, AccessMode::ReadOnly)?;
        let is_closed = export::is_closed(&file)?;
        // First, because a snapshot adds events.
        if !is_closed {
            changes::require_finished(&file)?;
        }
        match export::has_events(&file) {
            Ok(false) | Err(StoreError::NotMigrated) => return Ok(None),
            answer => answer?,
        };
        let newest = export::newest_event(&file)?;
        let (identity, is_copy) = store::read(&OutboxLocation::File(source.into()), |snapshot| {
            Ok((snapshot.identity()?, snapshot.is_copy()))
        })?;
        if is_copy {
            return Err(StoreError::CopiedFile { path: source.to_owned() }.into());
        }
        if target.has_imported(&identity.origin)? && !is_closed {
            return Err(CommandError::user(
                "this outbox was moved to the target before, and was opened again afterwards",
                "move it to a database or schema that has no outbox",
            ));
        }
        export::each_row(&file, &[], &mut |table, row| OutboxImport::check(table, &row))?;
        Ok(Some(Self { source, target, origin: identity.origin, newest, is_closed }))
    }

    /// Pauses the destinations, so that their relays save their progress, and moves the outbox. After a failure that leaves the
    /// source open, they are resumed.
    pub(super) fn run(&self, replicas: &[String]) -> Result<(), CommandError> {
        let moved = self.pause(replicas).and_then(|()| self.transfer(replicas));
        if moved.is_err() && !export::is_closed(&connection::open(self.source, AccessMode::ReadOnly)?)? {
            let mut operator = self.operator()?;
            for pause in operator.read(|snapshot| snapshot.pauses())? {
                if pause.reason.as_deref() == Some(REASON) {
                    operator.resume(&pause.destination, &OperationScope::Destination)?;
                }
            }
        }
        Ok(moved?)
    }

    fn operator(&self) -> Result<Operator, StoreError> {
        Operator::open(
            &*OutboxLocation::File(self.source.into()).store(),
            AuditAttribution { actor: "cutover".into(), reason: Some(REASON.into()) },
        )
        .map(|operator| operator.on_wait(crate::operation_args::report_wait))
    }

    fn pause(&self, replicas: &[String]) -> Result<(), StoreError> {
        for cursor in self.operator()?.read(|snapshot| snapshot.cursors())? {
            if cursor.lane == 0 && !replicas.contains(&cursor.destination) {
                self.operator()?
                    .outlast_leases(&cursor.destination)?
                    .pause(&cursor.destination, &OperationScope::Destination)?;
            }
        }
        Ok(())
    }

    fn transfer(&self, replicas: &[String]) -> Result<(), StoreError> {
        let mut file = connection::open(self.source, AccessMode::ReadWrite)?;
        self.target.import(&self.origin, |import| {
            let export = OutboxExport::begin(&mut file)?;
            if !self.is_closed {
                changes::require_finished(export.connection()).map_err(|error| match error {
                    Error::Store(error) => error,
                    other => StoreError::Refused { message: other.to_string(), way_out: "run the command again" },
                })?;
            }
            if export::newest_event(export.connection())? > self.newest {
                return Err(StoreError::Refused {
                    message: "an event was written during the cutover, so the outbox was not moved".into(),
                    way_out: "stop the application, request no snapshot, and run the command again",
                });
            }
            export::each_row(export.connection(), replicas, &mut |table, row| {
                if table == "pause" && is_ours(&row) { Ok(()) } else { import.add(table, row) }
            })?;
            import.finish()?;
            export.close()
        })
    }
}

fn outbox_in(target: &TargetAddress) -> Option<PostgresStore> {
    let (id, target) = (target.postgres()?.to_string(), target.clone());
    let connect = move || {
        let target = target.clone();
        async move {
            let server = target.postgres().ok_or("the target is not PostgreSQL")?;
            server.address.connect(server.limits.connect).await.map_err(|why| why.message)
        }
        .boxed()
    };
    Some(PostgresStore::new(id, Arc::new(connect)))
}

fn is_ours(pause: &TransferredRow) -> bool {
    matches!(pause.get("reason"), Some(StoredValue::Text(reason)) if reason == REASON)
}
