//! Makes a replica's tables read-only in the source, so that no write is lost after the cutover.
//!
//! Invariants: the fence stands whenever the target may have been handed over, and only removing the replica lifts it then.
//! Its record is `"unfinished"` until the cutover's last step, and then `true`.

use std::collections::BTreeSet;

use litepost_core::UnavailableKind::{Connect, Timeout};
use litepost_core::hint;
use litepost_store::meta;
use rusqlite::Connection;

use super::{Replication, capture, lease, omissions, settings};
use crate::Error;

const UNFINISHED_RECORD: &str = "unfinished";

/// Catches up, makes the source's tables read-only (the fence) and calls `hand_over`. After a failure, a new fence
/// stays only if the target may have been handed over.
pub(super) fn with_read_only_source<T>(
    replication: &Replication,
    source: &Connection,
    hand_over: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    capture::refresh_triggers(source)?;
    // Most failures show here, while the application can still write.
    lease::catch_up(replication, source)?;

    // A running relay has caught up with its own options, so this command's `overwrite` may have replaced nothing.
    let mut without_overwrite = replication.clone();
    without_overwrite.options.overwrite = false;
    omissions::require_all_tables_copied(&without_overwrite, source)?;

    let was_fenced = is_source_read_only(source, &replication.destination)?;
    set_source_read_only(source, &replication.destination, true)?;
    let error = match hand_over() {
        Err(error) if !was_fenced => error,
        result => return result,
    };

    let is_handed_over = || {
        let mut target = replication.connect_target(source)?;
        let plan = target.plan(&replication.read_source_shape(source)?.schema)?;
        Ok::<_, Error>(!plan.cut_over.is_empty())
    };
    // Without an answer, the commit may still be running.
    let is_unanswered = matches!(&error, Error::Target(outage) if matches!(outage.kind, Timeout | Connect));
    if !is_unanswered && matches!(is_handed_over(), Ok(false)) {
        set_source_read_only(source, &replication.destination, false)?;
        return Err(error);
    }

    Err(Error::Refused {
        message: format!("{error}; the source's tables stay read-only"),
        hint: match &error {
            Error::Refused { hint, .. } => hint!("{hint}; or return to SQLite with --remove"),
            _ => "correct that and run the cutover again, or return to SQLite with --remove".into(),
        },
    })
}

/// Whether the replica's tables are read-only in the source.
pub(super) fn is_source_read_only(source: &Connection, destination: &str) -> Result<bool, Error> {
    Ok(settings::has_table(source, "litepost_meta")?
        && settings::get_text(source, &meta::replica_fence(destination))?.is_some())
}

/// Whether any of the source's replicas has a fence.
pub(super) fn has_any(source: &Connection) -> Result<bool, Error> {
    for (destination, _) in settings::list_replicas(source)? {
        if is_source_read_only(source, &destination)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a cutover has made the tables read-only, and has not completed its last step.
pub(super) fn is_unfinished(source: &Connection, destination: &str) -> Result<bool, Error> {
    let record: Option<serde_json::Value> = settings::get_if_installed(source, &meta::replica_fence(destination))?;
    Ok(record.is_some_and(|record| record != true))
}

/// Records whether the cutover is finished. A fence that was lifted meanwhile stays lifted.
pub(super) fn set_finished(source: &Connection, destination: &str, is_finished: bool) -> Result<(), Error> {
    let needs_update = |source: &Connection| -> Result<bool, Error> {
        Ok(is_source_read_only(source, destination)? && is_unfinished(source, destination)? == is_finished)
    };
    if !needs_update(source)? {
        return Ok(());
    }

    source.pragma_update(None, "synchronous", "FULL")?;
    let tx = litepost::write_lock::begin(source)?;
    if needs_update(&tx)? {
        let record = if is_finished { serde_json::Value::Bool(true) } else { UNFINISHED_RECORD.into() };
        settings::set(&tx, &meta::replica_fence(destination), &record)?;
    }
    Ok(tx.commit()?)
}

/// Stores whether the replica's tables are read-only, and adds or removes the triggers that refuse writes.
fn set_source_read_only(source: &Connection, destination: &str, is_read_only: bool) -> Result<(), Error> {
    // The target's commit is durable, so this must be too.
    source.pragma_update(None, "synchronous", "FULL")?;

    let tx = litepost::write_lock::begin(source)?;
    if !is_read_only {
        settings::delete(&tx, &meta::replica_fence(destination))?;
    } else if !is_source_read_only(&tx, destination)? {
        settings::set(&tx, &meta::replica_fence(destination), &UNFINISHED_RECORD)?;
    }

    let tables_to_recopy = BTreeSet::new();
    capture::install_triggers(&tx, &tables_to_recopy)?;
    Ok(tx.commit()?)
}
