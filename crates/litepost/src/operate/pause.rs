//! Pause, resume, drain.
//!
//! A paused destination is one nobody can take a lane of; a paused topic or key waits line by line, as behind a failed
//! event. Invariant: a pause holds until an operator resumes it, whatever restarts in between.

use litepost_core::{Millis, Seq};
use rusqlite::{Connection, params};
use serde::Serialize;
use serde_json::json;

use super::chunks::PAUSED_BY;
use super::{Operator, Pause, Progress, Scope, count, refused};
use crate::clock;
use crate::error::{Doing as _, StoreError};
use crate::log::newest;

/// The pause of a destination, kind and name.
const PAUSE: &str = "main.litepost_pause WHERE destination = ?1 AND kind = ?2 AND name = ?3";

/// What [`Operator::resume`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Resumed {
    /// Pauses that ended.
    pub pauses: usize,
    /// Lines that flow again.
    pub lines: usize,
}

impl Operator {
    /// From now on nothing of it leaves. False when it was paused already.
    pub fn pause(&mut self, destination: &str, scope: &Scope) -> Result<bool, StoreError> {
        if matches!(scope, Scope::Topic(name) if name.is_empty()) {
            return Err(refused(
                "the topic must not be empty",
                "give a topic name, or omit --topic and --key to pause the whole destination",
            ));
        }
        let (actor, reason) = (self.who.actor.clone(), self.who.reason.clone());
        let dry_run = self.dry_run;
        self.with_lanes("pause", destination, |tx| {
            // This pause replaces that of an unfinished command, which would end with the command.
            let existing = format!("{PAUSE} AND actor <> ?4");
            let new = count(tx, &existing, [destination, scope.kind(), scope.name(), PAUSED_BY])? == 0;
            if new && !dry_run {
                tx.execute(
                    "INSERT OR REPLACE INTO main.litepost_pause (destination, kind, name, paused_at, actor, reason) \
                     VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
                    params![destination, scope.kind(), scope.name(), clock::wall().0, actor, reason],
                )
                .doing("pausing")?;
            }
            Ok((new, json!({ "scope": scope.kind(), "name": scope.name(), "new": new })))
        })
    }

    /// Ends a pause. Where a topic or key is not paused it lets flow what a dead letter holds (`on_dead = "hold"`).
    pub fn resume(&mut self, destination: &str, scope: &Scope) -> Result<Resumed, StoreError> {
        let (doing, dry_run) = ("resuming", self.dry_run);
        let (kind, name) = (scope.kind(), scope.name());
        self.with_lanes("resume", destination, |tx| {
            let unfinished = |pause: &Pause| pause.is_unfinished_command() && pause.destination == destination;
            if let Some(pause) = pauses(tx)?.into_iter().find(unfinished).filter(|pause| pause.kind == kind) {
                return Err(refused(
                    format!("{destination} is paused by an unfinished command; {}", pause.reason.unwrap_or_default()),
                    "to keep its partial result instead, pause the destination yourself and then resume it",
                ));
            }
            let pauses = count(tx, PAUSE, [destination, kind, name])?;
            // A line may be paused for its topic and for its key: what still is comes to a stop again by itself.
            let held = "destination = ?1 AND state = 'held' AND ((?4 AND ?2 <> 'destination' AND error_code = 'paused') \
                 OR (NOT ?4 AND line_kind = ?2 AND line = ?3))";
            let lines = if dry_run {
                count(tx, &format!("main.litepost_blocked WHERE {held}"), params![destination, kind, name, pauses > 0])?
            } else {
                tx.execute(&format!("DELETE FROM {PAUSE}"), [destination, kind, name]).doing(doing)?;
                let release = format!(
                    "UPDATE main.litepost_blocked SET state = 'releasing', next_attempt = ?5, \
                     error_code = nullif(error_code, 'paused') WHERE {held}"
                );
                tx.execute(&release, params![destination, kind, name, pauses > 0, clock::wall().0]).doing(doing)?
            };
            if pauses == 0 && lines == 0 {
                return Err(refused(
                    format!("no matching pause or hold at {destination}"),
                    "run `litepost status` to list the pauses, then pass the same --topic or --key",
                ));
            }
            let answer = Resumed { pauses, lines };
            Ok((answer, json!({ "scope": scope.kind(), "name": scope.name(), "lines": lines })))
        })
    }
}

/// Everything that is paused.
pub fn pauses(connection: &Connection) -> Result<Vec<Pause>, StoreError> {
    let doing = "reading pauses";
    let mut statement = connection
        .prepare_cached(
            "SELECT destination, kind, name, paused_at, actor, reason FROM main.litepost_pause ORDER BY 1, 2, 3",
        )
        .doing(doing)?;
    let rows = statement
        .query_map([], |row| {
            Ok(Pause {
                destination: row.get(0)?,
                kind: row.get(1)?,
                name: row.get(2)?,
                paused_at: Millis(row.get(3)?),
                actor: row.get(4)?,
                reason: row.get(5)?,
            })
        })
        .doing(doing)?;
    rows.collect::<Result<_, _>>().doing(doing)
}

/// The newest position: what there is to drain up to.
pub fn head(connection: &Connection) -> Result<Seq, StoreError> {
    newest(connection)
}

/// How far a destination is on its way to `until`.
pub fn progress(connection: &Connection, destination: &str, until: Seq) -> Result<Progress, StoreError> {
    let doing = "reading a destination's progress";
    let (acked, retrying, waiting): (Option<i64>, i64, i64) = connection
        .prepare_cached(
            "SELECT (SELECT min(acked) FROM main.litepost_cursor WHERE destination = ?1), \
               coalesce(sum(CASE WHEN state IN ('backoff', 'releasing') THEN waiting END), 0), \
               coalesce(sum(CASE WHEN state IN ('held', 'scheduled') THEN waiting END), 0) \
             FROM main.litepost_blocked WHERE destination = ?1 AND first_seq <= ?2",
        )
        .and_then(|mut s| s.query_row(params![destination, until.0], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))))
        .doing(doing)?;
    let Some(acked) = acked else {
        return Err(StoreError::UnknownDestination { destination: destination.into() });
    };
    Ok(Progress { until, acked: Seq(acked), retrying, waiting })
}
