//! One replica of a SQLite database: its triggers, the replicator that follows them, and the operator's commands.
//!
//! Every call blocks, so none may be made on a thread that runs asynchronous tasks.

mod backlog;
mod capture;
mod commit_size;
mod cutover;
mod fence;
mod fit;
mod history;
mod identity;
pub(crate) mod key;
mod key_index;
mod lease;
mod local_times;
mod log;
mod member;
mod notices;
mod omissions;
mod pattern;
mod progress;
mod quiet;
mod replicator;
mod rows;
mod settings;
mod shape;
mod sink;
mod source;
mod spool;
mod state;
mod triggers;
mod uninstall;
mod verify;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{self, AtomicBool, AtomicU32};

use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_core::{HeaderFilter, Ordering, TopicFilter, hint};
use litepost_engine::DestinationConfig;
use litepost_engine::sink::SinkFactory;
use litepost_store::lanes::StartPosition;
use litepost_store::meta;
use rusqlite::Connection;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

pub use self::backlog::{MaxBacklog, ReplicaBacklogs, stored_max_backlog};
pub use self::capture::SchemaWatcher;
pub use self::cutover::TargetRows;
pub use self::fit::stored_rounding;
use self::key::TextEncoding;
pub use self::local_times::stored_time_zones;
pub use self::log::TOPIC;
pub use self::member::SharedTableSource;
pub use self::progress::{ReplicaProgress, ReplicaSummary, progress, summaries};
pub use self::replicator::Replicator;
use self::shape::SourceShape;
use self::state::ReplicaState;
pub use self::uninstall::{UninstallOutcome, plan_uninstall, uninstall};
pub use self::verify::{FENCED_DIFFERENCE_HINT, ReplicaComparison, TableComparison};
use crate::catalog::{self, SkippedTable};
use crate::destination::{CutoverPolicy, Obstacle, ReplicaOwner, ReplicaTarget, TargetAddress};
use crate::table::Table;
use crate::{Error, ReplicationOptions, TimeZones};

/// The longest pause before a held replica tries again, so that it resumes soon after a row is corrected.
const MAX_RETRY_DELAY_MS: i64 = 5_000;

/// What a user must know before litepost's tables are added to an application's database.
pub const OLD_SQLITE: &str = "litepost adds STRICT tables to the source; a program with SQLite older than 3.37 cannot open the \
                              file until `litepost replicate --remove` has dropped them";

/// A source database, a target, and what is replicated between them.
#[derive(Clone, Debug)]
pub struct Replication {
    database: PathBuf,
    destination: String,
    target: TargetAddress,
    options: ReplicationOptions,
    /// Set if other sources share the target's tables.
    shared_source: Option<SharedTableSource>,
    allows_rounding: bool,
    time_zones: TimeZones,
    max_backlog: Option<MaxBacklog>,
    is_repairing: bool,
    /// Whether this command asks to overwrite. A configuration may still have the option from the first copy.
    is_overwrite_explicit: bool,
    sequences: Vec<(String, String)>,
    runtime: Arc<ReplicationState>,
}

/// State that outlives a connection.
#[derive(Debug, Default)]
struct ReplicationState {
    /// How far the target's timeout is extended for the current transaction.
    timeout_factor: AtomicU32,
    commit_size: commit_size::CommitSize,
    notices: Arc<notices::NoticeLog>,
    /// Whether the target has been searched for values that are no longer replicated.
    has_checked_excluded_values: AtomicBool,
    /// Whether the source's times have been sampled, and all values have fitted since.
    has_checked_times: AtomicBool,
    /// Whether the target's tables have been this source's. Two running replicas must not keep taking them from each other.
    has_owned_tables: AtomicBool,
}

impl ReplicationState {
    fn new(notices: Arc<notices::NoticeLog>) -> Arc<Self> {
        Arc::new(Self { timeout_factor: AtomicU32::new(1), notices, ..Self::default() })
    }
}

/// The tables of a replica.
#[derive(Clone, Debug, Serialize)]
pub struct TableSelection {
    /// The replicated tables, without excluded columns.
    pub tables: Vec<Table>,
    /// The tables that cannot be replicated.
    pub skipped: Vec<SkippedTable>,
}

/// What starting a replica would do.
#[derive(Clone, Debug, Serialize)]
pub struct ReplicationPlan {
    /// Whether litepost's tables would be created in the source.
    pub migrates_outbox: bool,
    /// The replicated tables.
    pub tables: Vec<PlannedTable>,
    /// The tables that cannot be replicated.
    pub skipped: Vec<SkippedTable>,
    /// The statements that would create and alter tables in the target.
    pub statements: Vec<String>,
    /// What else the user should know.
    pub notes: Vec<String>,
    /// Why the first copy would be refused. A scan reports these too.
    #[serde(skip)]
    pub obstacles: Vec<Obstacle>,
}

/// One table of a [`ReplicationPlan`].
#[derive(Clone, Debug, Serialize)]
pub struct PlannedTable {
    /// Its name.
    pub name: String,
    /// Its rows; an estimate for a large table.
    pub rows: u64,
    /// The number of triggers that it needs in the source.
    pub triggers: usize,
    /// Whether it would be copied.
    pub copy: bool,
}

impl Replication {
    /// Describes the replica that the relay knows as `destination`. Opens nothing.
    pub fn new(
        database: impl Into<PathBuf>,
        destination: &str,
        target: TargetAddress,
        options: ReplicationOptions,
    ) -> Self {
        Self {
            database: database.into(),
            destination: destination.to_owned(),
            target,
            options,
            shared_source: None,
            allows_rounding: false,
            time_zones: TimeZones::default(),
            max_backlog: None,
            is_repairing: false,
            is_overwrite_explicit: false,
            sequences: Vec::new(),
            runtime: ReplicationState::new(Arc::default()),
        }
    }

    /// Chooses where PostgreSQL sequences that no column uses continue after the cutover. Each pair has a sequence's name,
    /// or `*` for all others, and `TABLE.COLUMN`, a number or `keep`. Of several choices for one sequence, the furthest counts.
    #[must_use]
    pub fn with_sequences(self, sequences: Vec<(String, String)>) -> Self {
        Self { sequences, ..self }
    }

    /// Sets how much log the source keeps while the replica does not follow it; `None` for the default.
    #[must_use]
    pub fn with_max_backlog(self, max_backlog: Option<MaxBacklog>) -> Self {
        Self { max_backlog, ..self }
    }

    /// Sets [`ReplicationOptions::overwrite`]. Only this lets a repair replace what was written since a cutover.
    #[must_use]
    pub fn overwriting(mut self) -> Self {
        self.options.overwrite = true;
        self.is_overwrite_explicit = true;
        self
    }

    /// The target.
    #[must_use]
    pub fn target(&self) -> &TargetAddress {
        &self.target
    }

    /// Describes what starting the replica would do. Reads both sides and changes neither.
    pub fn plan(&self) -> Result<ReplicationPlan, Error> {
        let source = connection::open(&self.database, AccessMode::ReadOnly)?;
        let snapshot = source.unchecked_transaction()?;
        let full_catalog = self.read_catalog(&snapshot)?;
        let lacks_outbox = schema::version(&snapshot)? == SchemaState::Absent;
        if !lacks_outbox {
            schema::require_known(&snapshot)?;
        }
        // Called only to validate the options.
        self.select_tables(&snapshot)?;
        let captured_schema = if lacks_outbox { None } else { settings::get(&snapshot, meta::REPLICA_CAPTURE)? };
        let shape = SourceShape::read(&snapshot, &captured_schema.unwrap_or_default(), self)?;
        drop(snapshot);

        let mut target = self.connect_target(&source)?;
        let mut state = ReplicaState::from_ledger(target.position()?.as_ref());
        target.set_copied_columns(state.copied_columns());
        let target_plan = target.plan(&shape.schema)?;
        if state.tables.is_empty() {
            target.require_no_cut_over_tables()?;
        }
        // A table that was cut over needs no new copy, unless its definition or triggers have changed.
        state.keep_cut_over_copies(&shape, &target_plan);

        let mut tables = Vec::new();
        let encoding = TextEncoding::read(&source)?;
        let is_migration_history = |table: &str| target_plan.histories.iter().any(|name| name == table);
        for table in shape.tables.iter().filter(|table| !is_migration_history(table.name())) {
            let name = table.name().to_owned();
            // The triggers also depend on excluded columns and their indexes.
            let full_table = full_catalog.table(table.name()).unwrap_or(&table.reader.table);
            tables.push(PlannedTable {
                rows: rows::estimate_rows(&source, full_table)?,
                triggers: triggers::logging_triggers(full_table, encoding).len(),
                copy: !state.has_complete_copy(table) || target_plan.copy.contains(&name),
                name,
            });
        }

        // Name the columns, in all tables, whose times have no offset and so depend on a time zone.
        let local_time_notes = self.local_time_notes(&source, &target_plan, |_| true)?;
        let old_sqlite_warning = lacks_outbox.then(|| OLD_SQLITE.to_owned());
        let excluded_value_notes = target.leftovers()?;
        let cut_over_times_note = Self::cut_over_times_note(&source, target.as_mut(), &target_plan)?;
        target.check_times(&source, &BTreeSet::new())?;
        let notes = old_sqlite_warning
            .into_iter()
            .chain(target_plan.notes)
            .chain(local_time_notes)
            .chain(cut_over_times_note)
            .chain(excluded_value_notes)
            .chain(target.other_schema_note()?)
            .collect();
        Ok(ReplicationPlan {
            migrates_outbox: lacks_outbox,
            tables,
            skipped: shape.skipped,
            statements: target_plan.statements,
            notes,
            obstacles: target.first_copy_obstacles()?,
        })
    }

    /// Creates the source's outbox, records the replica there and installs its triggers. Writes nothing if that is done.
    pub fn prepare(&self) -> Result<TableSelection, Error> {
        let mut source = connection::open(&self.database, AccessMode::ReadWrite)?;
        let selection = self.select_tables(&source)?;

        // An older outbox is not upgraded, because that could lock out the application's library.
        let has_created_outbox = schema::install(&mut source)?.from.is_none();
        schema::require_known(&source)?;
        // Earlier releases stored definitions that schema tools cannot parse.
        schema::reformat(&source)?;
        // Setting the limit again renews its trigger. That of an older version would refuse replication's events, and
        // with them the application's writes.
        if let Some(limit) = schema::max_pending(&source)? {
            schema::set_max_pending(&mut source, Some(limit))?;
        }

        settings::commit_if_changed(
            &source,
            &meta::replica_round(&self.destination),
            self.allows_rounding.then_some(&true),
        )?;
        settings::commit_if_changed(&source, &meta::replica_max_backlog(&self.destination), self.max_backlog.as_ref())?;
        self.store_time_zones(&source)?;

        let stored_options = settings::replica_options(&source, &self.destination)?;
        let is_registered = stored_options.as_ref() == Some(&self.options)
            && member::load_shared_source(&source, &self.destination)? == self.shared_source;
        if is_registered {
            capture::refresh_triggers(&source)?;
            return Ok(selection);
        }

        let tx = litepost::write_lock::begin(&source)?;
        settings::set(&tx, &meta::replica(&self.destination), &self.options)?;
        member::store_shared_source(&tx, &self.destination, self.shared_source.as_ref())?;
        if has_created_outbox {
            settings::set(&tx, meta::REPLICA_CREATED_OUTBOX, &true)?;
        }
        if stored_options.is_none() {
            let progress = ReplicaProgress {
                copying: true,
                tables: selection.tables.len(),
                skipped: selection.skipped.clone(),
                ..ReplicaProgress::default()
            };
            settings::set(&tx, &meta::replica_progress(&self.destination), &progress)?;
        }

        let tables_to_recopy = BTreeSet::new();
        capture::install_triggers(&tx, &tables_to_recopy)?;
        tx.commit()?;
        Ok(selection)
    }

    /// The replica as a destination. Its first connection calls [`Replication::prepare`].
    #[must_use]
    pub fn sink_factory(&self) -> Arc<dyn SinkFactory> {
        Arc::new(sink::Factory::new(self.clone()))
    }

    /// Overrides the settings that a replica's destination cannot choose.
    pub fn configure(destination: &mut DestinationConfig) {
        // A replica has one position in the log, and needs every event of its own topic, in order.
        destination.lanes = 1;
        destination.start = StartPosition::Earliest;

        let pipeline = &mut destination.pipeline;
        pipeline.topics = TopicFilter::exact([TOPIC]);
        pipeline.priority = TopicFilter::default();
        pipeline.headers = HeaderFilter::default();
        pipeline.statements_only = false;

        pipeline.ordering = Ordering::Strict;
        pipeline.concurrency = 1;
        // Events only wake the replica, which reads the source itself, so a batch can be large.
        pipeline.batch_events = 10_000;

        // Never give up on an event, and resume soon after the cause of a failure is corrected.
        pipeline.retry.max_attempts = None;
        pipeline.retry.max_age_ms = None;
        pipeline.breaker.cap_ms = pipeline.breaker.cap_ms.min(MAX_RETRY_DELAY_MS);
    }

    /// Prepares the source, and returns a replicator that needs no relay.
    pub fn replicator(&self) -> Result<Replicator, Error> {
        self.prepare()?;
        let fencing_token = None;
        Replicator::open(self, fencing_token, CancellationToken::new())
    }

    /// Compares both sides and changes neither. The application and the relay may keep running.
    pub fn verify(&self) -> Result<ReplicaComparison, Error> {
        verify::compare(self, &self.open_started_source(AccessMode::ReadOnly)?)
    }

    /// The source's tables that a comparison leaves out on purpose, each with the reason.
    pub fn ignored_tables(&self) -> Result<Vec<SkippedTable>, Error> {
        omissions::ignored_tables(self, &self.open_started_source(AccessMode::ReadOnly)?)
    }

    /// Writes the rows that differ, and catches up. Returns the differences that it found.
    pub fn repair(&self) -> Result<ReplicaComparison, Error> {
        // A repeated rehearsal starts with this command, on a source that has no replica yet.
        let repairing_replica = Self { is_repairing: true, ..self.clone() };
        if self.is_overwrite_explicit && stored_options(&self.database, &self.destination)?.is_none() {
            Obstacle::require_none(repairing_replica.plan()?.obstacles)?;
            self.prepare()?;
        }

        let source = self.open_started_source(AccessMode::ReadWrite)?;
        capture::refresh_triggers(&source)?;

        let comparison = verify::schedule_repair(&repairing_replica, &source)?;
        lease::catch_up(&repairing_replica, &source)?;

        if !comparison.is_equal()
            && let Some(table) = self.verify()?.tables.iter().find(|table| !table.is_equal())
        {
            return Err(Error::Refused {
                message: format!("the table {} still differs after the repair", table.name),
                hint: "see --verify; a trigger or another writer in the target may change the rows".into(),
            });
        }
        Ok(comparison)
    }

    /// The tables as they are now, without checking their triggers.
    fn read_source_shape(&self, source: &Connection) -> Result<SourceShape, Error> {
        let snapshot = source.unchecked_transaction()?;
        let captured_schema = settings::get(&snapshot, meta::REPLICA_CAPTURE)?.unwrap_or_default();
        SourceShape::read(&snapshot, &captured_schema, self)
    }

    fn read_catalog(&self, source: &Connection) -> Result<catalog::Catalog, Error> {
        identity::read_catalog_for_replica(source, &self.options, self.shared_source.is_some())
    }

    /// Whether the source has this replica, with the same tables and under the same name.
    fn is_registered_in(&self, source: &Connection) -> Result<bool, Error> {
        // The tag is the column and the name that mark this source's rows in shared tables.
        let stored_tag = member::load_shared_source(source, &self.destination)?.map(|stored| stored.tag);
        Ok(stored_tag.as_ref() == self.shared_source.as_ref().map(|shared_source| &shared_source.tag)
            && settings::replica_options(source, &self.destination)?
                .is_some_and(|stored| stored.has_same_selection(&self.options)))
    }

    /// Whether a pattern has found the source.
    fn is_from_file_pattern(&self) -> bool {
        self.shared_source.as_ref().is_some_and(|shared_source| shared_source.matched.is_some())
    }

    /// Fails if the options newly name a table or column that the source lacks.
    pub fn check_names(&self) -> Result<(), Error> {
        // Check it as a single source, because for a file of a pattern most unknown names only cause a note.
        Self { shared_source: None, ..self.clone() }
            .select_tables(&connection::open(&self.database, AccessMode::ReadOnly)?)
            .map(drop)
    }

    /// Opens the source of a replica that was started with these options.
    fn open_started_source(&self, access: AccessMode) -> Result<Connection, Error> {
        let source = connection::open(&self.database, access)?;
        let Some(stored_options) = settings::replica_options(&source, &self.destination)? else {
            return Err(Error::Refused {
                message: format!("{} has no replica in this target", self.database.display()),
                hint: hint!("run `litepost replicate` without this option first"),
            });
        };

        let differing_options = if !stored_options.has_same_selection(&self.options) {
            "tables, exclusions or types"
        } else if !self.is_registered_in(&source)? {
            "names for the source or its column"
        } else if local_times::load_time_zones(&source, &self.destination)? != self.time_zones {
            "time zones"
        } else {
            return Ok(source);
        };
        Err(Error::Refused {
            message: format!("the replica was started with other {differing_options}"),
            hint: "give the same ones, or replicate with the new ones first".into(),
        })
    }

    /// Validates the options and returns the tables that they select. New options must name only what exists. Stored
    /// ones may name what a migration has dropped since.
    fn select_tables(&self, source: &Connection) -> Result<TableSelection, Error> {
        let full_catalog = self.read_catalog(source)?;
        let stored_options = settings::replica_options(source, &self.destination)?;
        let is_new_replica = stored_options.is_none();
        let new_options = self.options.without_names_in(&stored_options.unwrap_or_default());
        let stored_zones = local_times::load_time_zones(source, &self.destination)?;

        let validation = catalog::select(&full_catalog, &new_options)
            .and_then(|_| self.time_zones.require_columns_exist(&full_catalog, &stored_zones));
        match validation {
            // One of many sources may not be migrated yet. An exclusion must still match, or it could miss a renamed column.
            Err(error) if self.is_from_file_pattern() => {
                let only_exclusions =
                    ReplicationOptions { exclude: new_options.exclude, ..ReplicationOptions::default() };
                catalog::select(&full_catalog, &only_exclusions)?;
                self.note(&format!("in at least one file, {error}"));
            }
            result => result?,
        }

        let selection = catalog::select_existing(&full_catalog, &self.options)?;
        // A replica that runs already keeps following its other tables.
        if let Some(table) =
            selection.skipped.iter().find(|table| is_new_replica && table.reason == identity::UNREADABLE_KEY_REASON)
        {
            return Err(Error::Refused {
                message: format!("cannot replicate the table {}: {}", table.name, table.reason),
                hint: hint!("leave it out with --exclude {}, or rebuild it with a rowid", table.name),
            });
        }
        Ok(TableSelection { tables: selection.tables, skipped: selection.skipped })
    }

    /// The identity by which the target's ledger knows this replica. A source without an outbox has no origin yet.
    fn read_replica_owner(&self, source: &Connection) -> Result<ReplicaOwner, Error> {
        let mut owner = ReplicaOwner { destination: self.destination.clone(), ..ReplicaOwner::default() };
        if settings::has_table(source, "litepost_meta")? {
            owner.origin = settings::get_text(source, meta::ORIGIN)?
                .ok_or_else(|| settings::missing_setting_error(meta::ORIGIN))?;
            owner.epoch =
                settings::get(source, meta::EPOCH)?.ok_or_else(|| settings::missing_setting_error(meta::EPOCH))?;
            if let Some(shared_source) = &self.shared_source {
                // In shared tables the origin covers the source's name, so copies of a file have separate positions.
                owner.origin = shared_source.origin(source, &owner.origin)?;
            }
        }
        Ok(owner)
    }

    /// Connects to the target, and sets which of its existing rows the `overwrite` option may replace.
    fn connect_target(&self, source: &Connection) -> Result<Box<dyn ReplicaTarget>, Error> {
        let mut target = match &self.shared_source {
            Some(shared_source) => self.target.connect_shared(&shared_source.tag, self.read_replica_owner(source)?)?,
            None => self.target.connect(&self.database, self.read_replica_owner(source)?)?,
        };
        target.set_time_zones(self.time_zones.clone());
        // A replica that has had the tables does not take them back from another source, or the two would alternate.
        if self.runtime.has_owned_tables.load(atomic::Ordering::Relaxed) {
            target.yield_tables();
        }
        if self.allows_rounding {
            target.allow_rounding();
        }

        // Only an explicit repair replaces rows that the application may have written since a cutover. Any fence counts,
        // because another spelling of the URL gives a replica another name.
        let allows_discarding = self.is_repairing && self.is_overwrite_explicit;
        target.set_cutover_policy(CutoverPolicy {
            allows_discarding,
            keeps_tables: !allows_discarding && !fence::is_source_read_only(source, &self.destination)?,
            protects_rows: !allows_discarding && fence::has_any(source)?,
        });
        Ok(target)
    }
}

/// The options with which a replica was last started; `None` if the database has no such replica.
pub fn stored_options(database: &Path, destination: &str) -> Result<Option<ReplicationOptions>, Error> {
    settings::replica_options(&connection::open(database, AccessMode::ReadOnly)?, destination)
}

/// The names of the tables that a replica selects, by the options with which it was last started.
pub fn stored_tables(database: &Path, destination: &str) -> Result<Vec<String>, Error> {
    let source = connection::open(database, AccessMode::ReadOnly)?;
    let Some(options) = settings::replica_options(&source, destination)? else { return Ok(Vec::new()) };

    let uses_shared_tables = member::load_shared_source(&source, destination)?.is_some();
    let full_catalog = identity::read_catalog_for_replica(&source, &options, uses_shared_tables)?;
    Ok(catalog::select_existing(&full_catalog, &options)?.tables.into_iter().map(|table| table.name).collect())
}

/// Records that litepost's tables were created for a replica, so that [`uninstall()`] may drop them.
pub fn claim_outbox(source: &Connection) -> Result<(), Error> {
    settings::commit_if_changed(source, meta::REPLICA_CREATED_OUTBOX, Some(&true))
}

/// Whether a cutover has made a replica's tables read-only in the source.
pub fn is_fenced(database: &Path, destination: &str) -> Result<bool, Error> {
    fence::is_source_read_only(&connection::open(database, AccessMode::ReadOnly)?, destination)
}

/// Removes a replica's state and fence from the source, and the triggers that no other replica needs. Returns whether it existed.
///
/// The target is not touched. The destination's cursor holds the log until the operator's `forget` removes it.
pub fn remove(database: &Path, destination: &str) -> Result<bool, Error> {
    let source = connection::open(database, AccessMode::ReadWrite)?;
    let tx = litepost::write_lock::begin(&source)?;

    let existed = settings::delete(&tx, &meta::replica(destination))?;
    for setting_name in [
        meta::replica_progress,
        meta::replica_fence,
        meta::replica_round,
        meta::replica_time_zones,
        meta::replica_max_backlog,
        meta::replica_member,
        meta::replica_recopy,
    ] {
        settings::delete(&tx, &setting_name(destination))?;
    }

    // This drops the triggers that are no longer needed. Without any replica, it also clears leftover ones.
    if existed || settings::list_replicas(&tx)?.is_empty() {
        let tables_to_recopy = BTreeSet::new();
        capture::install_triggers(&tx, &tables_to_recopy)?;
    }
    tx.commit()?;
    Ok(existed)
}
