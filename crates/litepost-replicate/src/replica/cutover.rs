//! Hands a replica's tables over to the application.
//!
//! Invariants: the source's tables are read-only when the target is handed over. The target then equals the source, or
//! the user has asked to keep its rows, and none is written.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost::connection::{self, AccessMode};
use litepost::failpoint::{self, Failpoint};
use litepost_core::HintScope;
use rusqlite::Connection;

use super::log::LogReadOutcome;
use super::state::ReplicaState;
use super::{Replication, capture, fence, history, key_index, lease, omissions, verify};
use crate::destination::{CutoverReport, Obstacle, TargetPlan};
use crate::{Error, changes};

const GOING_BACK_ADVICE: &str =
    "; first undo this cutover, as in \"Going back\" in docs/replicate-tables/sqlite-to-postgresql.md";

/// What a cutover does about the target's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetRows {
    /// It applies the last changes, and fails unless the rows then equal the source's.
    RequireEqual,
    /// It writes no row, because the application may have run on the target since an interrupted cutover.
    Keep,
}

impl Replication {
    /// Catches up, compares every row, and adds indexes, constraints and sequence values. The application must have stopped.
    ///
    /// From then on, the source refuses writes to the replica's tables, until the replica is removed.
    pub fn cutover(&self, dry_run: bool) -> Result<CutoverReport, Error> {
        let report = self.cut_over_tables(TargetRows::RequireEqual, dry_run)?;
        if !dry_run {
            self.finish_cutover()?;
        }
        Ok(report)
    }

    /// As [`Replication::cutover`], but leaves the cutover unfinished, for a caller that has further steps.
    pub fn cut_over_tables(&self, rows: TargetRows, dry_run: bool) -> Result<CutoverReport, Error> {
        lease::retry_beside_relay(self, || self.try_cut_over_tables(rows, dry_run))
    }

    fn try_cut_over_tables(&self, rows: TargetRows, dry_run: bool) -> Result<CutoverReport, Error> {
        if self.shared_source.is_some() {
            return Err(Error::Refused {
                message: "tables that many sources share cannot be cut over".to_owned(),
                hint: "to move one file, replicate it to a database of its own, without a source column".into(),
            });
        }

        let source = self.open_started_source(if dry_run { AccessMode::ReadOnly } else { AccessMode::ReadWrite })?;
        let is_repeat = fence::is_source_read_only(&source, &self.destination)?;
        if rows == TargetRows::Keep && !is_repeat {
            return Err(Error::Refused {
                message: "--keep-target finishes an interrupted cutover, and none has begun".to_owned(),
                hint: "run the cutover without that option".into(),
            });
        }

        let obstacles = self.find_obstacles(&source, rows, dry_run)?;
        if !dry_run {
            Obstacle::require_none(obstacles.clone())?;
        }
        // Change capture must have no work left, or its events would be lost.
        changes::require_finished(&source)?;

        if is_repeat && !dry_run {
            self.prepare_repeat(&source, rows)?;
        }

        if dry_run || rows == TargetRows::Keep {
            omissions::require_all_tables_copied(self, &source)?;
            key_index::require_intact(self, &source, is_repeat)?;
            return Ok(CutoverReport { obstacles, ..self.hand_over_target(&source, rows, dry_run)? });
        }
        fence::with_read_only_source(self, &source, || {
            self.require_equal_target(&source, is_repeat)?;
            self.hand_over_target(&source, rows, dry_run)
        })
    }

    /// All that a cutover would refuse before it makes the source read-only. Changes nothing.
    pub fn cutover_obstacles(&self) -> Result<Vec<Obstacle>, Error> {
        let dry_run = true;
        self.find_obstacles(&self.open_started_source(AccessMode::ReadOnly)?, TargetRows::RequireEqual, dry_run)
    }

    fn find_obstacles(&self, source: &Connection, rows: TargetRows, dry_run: bool) -> Result<Vec<Obstacle>, Error> {
        let mut shape = self.read_source_shape(source)?;
        shape.schema.chosen_sequences.clone_from(&self.sequences);
        let mut obstacles = Vec::from_iter(omissions::skipped_tables_obstacle(&shape.skipped));

        let mut target = self.connect_target(source)?;
        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        let plan = target.plan(&shape.schema)?;
        let time_warnings = target.check_times(source, &BTreeSet::new())?.warnings;

        // Once the application may have run on the target, its rows cannot be copied again.
        if rows == TargetRows::RequireEqual {
            if plan.cut_over.is_empty() {
                let baselines = &state.histories;
                obstacles.extend(history::missed_migrations(
                    source,
                    &shape,
                    target.as_mut(),
                    &plan.histories,
                    baselines,
                )?);
            }
            obstacles.extend(target.cutover_obstacles()?);
        }
        if self.target.kind() == "postgres" {
            match target.require_sequences(&shape.schema.sequences(source)?) {
                Err(Error::Refused { message, hint }) => {
                    obstacles.push(Obstacle::new(message, hint.render(&HintScope::default())));
                }
                result => result?,
            }
        }

        // A dry run has these among its notes.
        if obstacles.is_empty() && !dry_run {
            self.warn(&time_warnings);
        }
        Ok(obstacles)
    }

    /// Records that the last step of the cutover is done.
    pub fn finish_cutover(&self) -> Result<(), Error> {
        fence::set_finished(&connection::open(&self.database, AccessMode::ReadWrite)?, &self.destination, true)
    }

    /// Marks a repeated cutover as unfinished if it has tables to hand over. Fails if catching up would empty a table that
    /// the application may have written to since the interruption.
    fn prepare_repeat(&self, source: &Connection, rows: TargetRows) -> Result<(), Error> {
        capture::refresh_triggers(source)?;
        let shape = self.read_source_shape(source)?;
        let mut target = self.connect_target(source)?;
        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        let plan = target.plan(&shape.schema)?;

        let is_settled = |name: &str| plan.cut_over.iter().chain(&plan.histories).any(|settled| settled == name);
        let remaining_tables: Vec<_> = shape.tables.iter().filter(|table| !is_settled(table.name())).collect();
        if remaining_tables.is_empty() {
            return Ok(());
        }

        // A finished cutover has tables left after `overwrite` has taken them back. An earlier release also recorded an
        // interrupted cutover as finished.
        let was_interrupted = fence::is_unfinished(source, &self.destination)?;
        fence::set_finished(source, &self.destination, false)?;

        let outdated_table = remaining_tables
            .iter()
            .find(|table| state.tables.contains_key(table.name()) && !state.has_complete_copy(table));
        match outdated_table {
            Some(table) if was_interrupted && rows == TargetRows::RequireEqual => Err(Error::Refused {
                message: format!("table {} must be copied again, as after a migration or VACUUM", table.name()),
                hint: verify::FENCED_DIFFERENCE_HINT.into(),
            }),
            _ => Ok(()),
        }
    }

    /// Applies the last changes of the read-only source, and fails unless the target then equals it.
    fn require_equal_target(&self, source: &Connection, is_repeat: bool) -> Result<(), Error> {
        failpoint::pass(Failpoint::CutoverAfterFence, "cutting over")?;
        key_index::require_intact(self, source, is_repeat)?;

        capture::refresh_triggers(source)?;
        lease::catch_up(self, source)?;
        verify::require_equal(self, source, is_repeat)?;
        failpoint::pass(Failpoint::CutoverAfterComparison, "cutting over")?;

        // Change capture must have no work left, or its events would be lost.
        changes::require_finished(source)
    }

    /// Adds the target's indexes, constraints and sequence values, and reports what was not carried over. A dry run only
    /// reports.
    fn hand_over_target(&self, source: &Connection, rows: TargetRows, dry_run: bool) -> Result<CutoverReport, Error> {
        let must_be_current = !dry_run && rows == TargetRows::RequireEqual;
        let mut target = self.connect_target(source)?;
        // Both return the ledger's position. `join` also lets this connection write, without fencing off a relay.
        let position = if dry_run { target.position()? } else { target.join()? };
        let state = ReplicaState::from_ledger(position.as_ref());
        let mut shape = self.read_source_shape(source)?;
        shape.schema.chosen_sequences.clone_from(&self.sequences);
        let plan = target.plan(&shape.schema)?;
        let missed_migrations =
            history::missed_migrations(source, &shape, target.as_mut(), &plan.histories, &state.histories)?;
        let is_first_handover = rows == TargetRows::RequireEqual && plan.cut_over.is_empty();
        if must_be_current {
            self.require_unchanged(source, &state, "stop the application, and run the cutover again")?;
        }

        // A migration may have run just before the fence. Once tables have been handed over, only notes can help.
        let mut late_notes = Vec::new();
        if !is_first_handover {
            late_notes.extend(missed_migrations.iter().map(Obstacle::to_string));
            late_notes.extend(target.other_schema_note()?.map(|note| note + GOING_BACK_ADVICE));
        } else if !dry_run {
            Obstacle::require_none(missed_migrations)?;
        }

        let omitted_objects = omissions::describe_omitted_objects(source, &self.options, shape.schema.tables())?;
        let inboxes = omissions::find_inbox_tables(source)?;
        let unit_warnings = target.check_times(source, &BTreeSet::new())?.warnings;
        let mut report = target.cutover(&shape.schema.sequences(source)?, dry_run)?;
        report.untranslated.extend(omitted_objects);
        report.notes.extend(late_notes.into_iter().chain(unit_warnings));
        let gaps = changes::lacks(source)?.into_iter().map(|(table, reason)| reason.describe(&table));
        report.notes.extend(gaps.map(|gap| gap + "; only a snapshot before the cutover sends its rows again"));
        if dry_run {
            report.notes.extend(self.dry_run_warnings(source, &plan, &state)?);
        }
        // MySQL adds foreign keys without checking them.
        if self.target.kind() == "mysql" {
            report.untranslated.extend(omissions::describe_foreign_key_violations(source, shape.schema.tables()));
        }

        // An inbox with litepost's prefix is not replicated. Another is copied like any table: MySQL never gives it an
        // inbox's column types, and PostgreSQL only if its time column is recognised.
        for name in inboxes {
            if name.to_ascii_lowercase().starts_with("litepost_") {
                report.inboxes.push(name);
            } else if let Some(table) = shape.table_index(&name).map(|index| &shape.tables[index].reader.table)
                && (self.target.kind() == "mysql"
                    || (self.target.kind() == "postgres" && table.inbox_time_column().is_none()))
            {
                report.notes.push(format!(
                    "the inbox {name} is copied as an ordinary table; give it an inbox's column types; see `litepost inbox schema --help`"
                ));
            }
        }

        if must_be_current {
            // A final cutover is one that --overwrite cannot undo.
            let remedy = if report.is_final {
                "drop the target's tables, replicate, and run the cutover again"
            } else {
                "run --repair --overwrite, and run the cutover again"
            };
            let hint = format!("the target lacks these changes; stop the application, {remedy}");
            self.require_unchanged(source, &state, &hint)?;
        }
        Ok(report)
    }

    /// Warnings for a dry run of the cutover: about times without an offset, whose zone can still be given, and about
    /// changes that the target lacked when its indexes were tried.
    fn dry_run_warnings(
        &self,
        source: &Connection,
        plan: &TargetPlan,
        state: &ReplicaState,
    ) -> Result<Vec<String>, Error> {
        let lacks_time_zone = |table: &String| self.time_zones.default.is_none() && !plan.cut_over.contains(table);
        let mut notes = self.local_time_notes(source, plan, lacks_time_zone)?;
        if matches!(self.target.kind(), "postgres" | "mysql") && self.has_changed_since(source, state)? {
            notes.push("the target lacks the latest changes, so no index was tried with their values".to_owned());
        }
        Ok(notes)
    }

    /// Fails if a replicated table has changed since `state`.
    fn require_unchanged(&self, source: &Connection, state: &ReplicaState, hint: &str) -> Result<(), Error> {
        if self.has_changed_since(source, state)? {
            let message = "the source is still being written to".to_owned();
            return Err(Error::Refused { message, hint: hint.into() });
        }
        Ok(())
    }

    /// Whether a replicated table lacks a valid copy, or has a logged change after the position in `state`.
    fn has_changed_since(&self, source: &Connection, state: &ReplicaState) -> Result<bool, Error> {
        let shape = self.read_source_shape(source)?;
        let mut log_position = state.place.clone();
        let mut has_changed = !shape.tables.iter().all(|table| state.has_complete_copy(table));

        let mut outcome = LogReadOutcome::MoreRemaining;
        while outcome != LogReadOutcome::End && !has_changed {
            outcome = log_position.read_changed_keys(&*source.unchecked_transaction()?, |_, table, _| {
                has_changed |= shape.table_index(table).is_some();
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(has_changed)
    }
}
