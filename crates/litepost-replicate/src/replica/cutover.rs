//! Hands a replica's tables over to the application.
//!
//! Invariant: the target is handed over only while it equals the source, whose tables are read-only by then.

use std::ops::ControlFlow;

use litepost::connection::AccessMode;
use rusqlite::Connection;

use super::log::FollowOutcome;
use super::state::ReplicaState;
use super::{Replication, capture, fence, history, lease, omissions, verify};
use crate::destination::{CutoverReport, TargetPlan};
use crate::{Error, changes};

impl Replication {
    /// Catches up, compares every row, and adds indexes, constraints and sequence values. The application must have stopped.
    ///
    /// From then on, the source refuses writes to the replica's tables, until the replica is removed.
    pub fn cutover(&self, dry_run: bool) -> Result<CutoverReport, Error> {
        if self.member.is_some() {
            return Err(Error::Refused {
                message: "tables that many sources share cannot be cut over".to_owned(),
                hint: "to move one file, replicate it to a database of its own, without a source column".to_owned(),
            });
        }
        let source = self.open_started(if dry_run { AccessMode::ReadOnly } else { AccessMode::ReadWrite })?;
        fence::require_followed(&self.stored_shape(&source)?.skipped)?;
        changes::require_finished(&source)?;
        if !dry_run && self.target.kind() == "postgres" {
            let (mut target, mut shape) = (self.connect(&source)?, self.stored_shape(&source)?);
            shape.schema.chosen_sequences.clone_from(&self.sequences);
            target.plan(&shape.schema)?;
            target.require_sequences(&shape.schema.sequences(&source)?)?;
        }
        if dry_run { self.hand_over(true) } else { fence::around(self, &source, || self.hand_over(false)) }
    }

    fn hand_over(&self, dry_run: bool) -> Result<CutoverReport, Error> {
        let source = self.open_started(if dry_run { AccessMode::ReadOnly } else { AccessMode::ReadWrite })?;
        if dry_run {
            omissions::require_copied(self, &source)?;
        } else {
            capture::refresh(&source)?;
            lease::catch_up(self, &source)?;
            verify::require_equal(self, &source)?;
            changes::require_finished(&source)?;
        }
        let mut target = self.connect(&source)?;
        let position = if dry_run { target.position()? } else { target.join()? };
        let state = ReplicaState::from_ledger(position.as_ref());
        let mut shape = self.stored_shape(&source)?;
        shape.schema.chosen_sequences.clone_from(&self.sequences);
        let plan = target.plan(&shape.schema)?;
        let behind = history::notes(&source, &shape, target.as_mut(), &plan.histories, &state.histories)?;
        if !dry_run {
            self.require_unchanged(&source, &state, "stop the application, and run the cutover again")?;
        }
        let (omitted, inboxes) =
            (omissions::list(&source, &self.options, shape.schema.tables())?, omissions::inboxes(&source)?);
        let mut cutover = target.cutover(&shape.schema.sequences(&source)?, dry_run)?;
        cutover.untranslated.extend(omitted);
        cutover.notes.extend(behind);
        if dry_run {
            cutover.notes.extend(self.last_warnings(&source, &plan, &state)?);
        }
        // MySQL adds foreign keys without checking them.
        if self.target.kind() == "mysql" {
            cutover.untranslated.extend(omissions::orphans(&source, shape.schema.tables()));
        }
        for name in inboxes {
            if name.to_ascii_lowercase().starts_with("litepost_") {
                cutover.inboxes.push(name);
            } else if let Some(table) = shape.find(&name).map(|at| &shape.tables[at].reader.table)
                && (self.target.kind() == "mysql" || (self.target.kind() == "postgres" && table.inbox_time().is_none()))
            {
                cutover.notes.push(format!(
                    "the inbox {name} is copied as an ordinary table; give it an inbox's column types; see `litepost inbox schema --help`"
                ));
            }
        }
        if !dry_run {
            let again = if cutover.is_final {
                "drop the target's tables, replicate, and run the cutover again"
            } else {
                "run --repair --overwrite, and run the cutover again"
            };
            let hint = format!("the target lacks these changes; stop the application, {again}");
            self.require_unchanged(&source, &state, &hint)?;
        }
        Ok(cutover)
    }

    /// What can still be corrected before the cutover, and what its dry run could not see.
    fn last_warnings(
        &self,
        source: &Connection,
        plan: &TargetPlan,
        state: &ReplicaState,
    ) -> Result<Vec<String>, Error> {
        let is_undecided = |table: &String| self.time_zones.default.is_none() && !plan.cut_over.contains(table);
        let mut notes = self.local_times(source, plan, is_undecided)?;
        if matches!(self.target.kind(), "postgres" | "mysql") && self.has_changed(source, state)? {
            notes.push("the target lacks the latest changes, so no index was tried with their values".to_owned());
        }
        Ok(notes)
    }

    /// Fails if a replicated table has changed since `state`.
    fn require_unchanged(&self, source: &Connection, state: &ReplicaState, hint: &str) -> Result<(), Error> {
        if self.has_changed(source, state)? {
            let message = "the source is still being written to".to_owned();
            return Err(Error::Refused { message, hint: hint.to_owned() });
        }
        Ok(())
    }

    fn has_changed(&self, source: &Connection, state: &ReplicaState) -> Result<bool, Error> {
        let (shape, mut place) = (self.stored_shape(source)?, state.place.clone());
        let mut has_changed = !shape.tables.iter().all(|table| state.has_copy(table));
        let mut followed = FollowOutcome::Partly;
        while followed != FollowOutcome::End && !has_changed {
            followed = place.follow(&*source.unchecked_transaction()?, |_, table, _| {
                has_changed |= shape.find(table).is_some();
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(has_changed)
    }
}
