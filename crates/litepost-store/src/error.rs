//! What can go wrong with the store: opening, migrating, reading, settling. Returned by every module but enqueue,
//! formatted by the command line only.
//!
//! Invariant: no variant carries anything of an event's payload.

use std::path::PathBuf;

use litepost_core::{Hint, Seq, hint};

const CORRUPT_HINT: &str =
    "run `PRAGMA integrity_check` and restore a backup; see https://sqlite.org/howtocorrupt.html";
const LOCKED_HINT: &str =
    "wait for that session, such as a migration or VACUUM FULL, or find it in pg_locks and end it";

/// Why a store operation failed. See [`StoreError::hint`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The file does not exist, and creating it was not requested.
    #[error("{} does not exist", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// The path is a directory, a pipe or a device.
    #[error("{} is not a file", path.display())]
    NotAFile {
        /// The path.
        path: PathBuf,
    },
    /// The operating system refused to open the file.
    #[error("{} cannot be opened: {reason}", path.display())]
    CannotOpen {
        /// The file.
        path: PathBuf,
        /// The message from the operating system or SQLite.
        reason: String,
    },
    /// The file is not a SQLite database, or is encrypted.
    #[error("{} is not a SQLite database, or it is encrypted", path.display())]
    NotADatabase {
        /// The file.
        path: PathBuf,
    },
    /// Another daemon drains the folder.
    #[error("{} is held by {holder}: another daemon is delivering from this directory", path.display())]
    DrainHeld {
        /// The lock file.
        path: PathBuf,
        /// The process that holds the lock.
        holder: String,
    },
    /// The database has no litepost tables.
    #[error("the database has no litepost tables")]
    NotMigrated,
    /// The tables are those of an older litepost.
    #[error("the litepost tables have schema version {found}, but this program needs {known}")]
    SchemaOlder {
        /// In the file.
        found: u32,
        /// In this program.
        known: u32,
    },
    /// The tables are those of a newer litepost.
    #[error("the litepost tables have schema version {found}, but this program supports up to {known}")]
    SchemaNewer {
        /// In the file.
        found: u32,
        /// In this program.
        known: u32,
    },
    /// The database has an object of the same name that litepost did not make.
    #[error("the database has an object named {object} that litepost did not create")]
    ForeignObject {
        /// Its name.
        object: String,
    },
    /// Part of the schema is gone.
    #[error("the litepost schema is incomplete: {missing} is missing")]
    SchemaDamaged {
        /// The missing part.
        missing: String,
    },
    /// A value in litepost's own tables cannot be read.
    #[error("{table}.{column} contains a value that litepost did not write")]
    BadState {
        /// The table.
        table: &'static str,
        /// The column.
        column: &'static str,
    },
    /// A destination is registered with another number of lanes.
    #[error("destination {destination} has {found} lanes in this outbox, but {asked} in the configuration")]
    LaneCount {
        /// The destination.
        destination: String,
        /// In the file.
        found: u32,
        /// In the configuration.
        asked: u32,
    },
    /// A destination's events were assigned to lanes by another order.
    #[error("destination {destination} has ordering {found} in this outbox, but {asked} in the configuration")]
    LaneOrdering {
        /// The destination.
        destination: String,
        /// In the file.
        found: &'static str,
        /// In the configuration.
        asked: &'static str,
    },
    /// Other topics of a destination had a lane of their own.
    #[error("destination {destination} has different priority topics in this outbox and in the configuration")]
    LanePriority {
        /// The destination.
        destination: String,
    },
    /// A destination that is not registered, or a lane it does not have.
    #[error("destination {destination} has no lane {lane} in this outbox")]
    UnknownLane {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
    },
    /// A destination that no relay has registered.
    #[error("destination {destination} is not registered in this outbox")]
    UnknownDestination {
        /// The destination.
        destination: String,
    },
    /// A relay did not hand over a lane in time.
    #[error(
        "lane {lane} of {destination} is held by {}, which did not release it in time",
        crate::lanes::describe_holder(by)
    )]
    LaneHeld {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// The lane's holder.
        by: String,
    },
    /// An operator's request cannot be carried out.
    #[error("{message}")]
    Refused {
        /// The reason for the refusal.
        message: String,
        /// A hint that suggests an alternative.
        way_out: Hint,
    },
    /// Blocked events delay a change of ordering or priority. A relay goes on under the old one.
    #[error("{message}")]
    Postponed {
        /// Which events.
        message: String,
    },
    /// An outbox's schema in PostgreSQL was renamed or copied.
    #[error("the outbox's schema was renamed or copied, and {object} still refers to the former one")]
    StaleLink {
        /// A function, trigger or view.
        object: String,
    },
    /// An event that is needed is not in the log any more.
    #[error("event {seq} is not in the log")]
    EventMissing {
        /// The event's position.
        seq: Seq,
    },
    /// A settlement that would move a cursor back.
    #[error("destination {destination} lane {lane}: the cursor cannot move back from {found} to {asked}")]
    CursorBack {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// In the file.
        found: Seq,
        /// In the settlement.
        asked: Seq,
    },
    /// The log differs from the one that was read before.
    #[error(
        "event {seq} changed after it was read: the database was overwritten with an older copy while in use, so its \
         cached state was discarded"
    )]
    Restored {
        /// The newest position that was read before.
        seq: Seq,
    },
    /// The file is a copy of the one that was delivered from.
    #[error(
        "{} is a copy of the outbox (a restored backup, a clone, or a database that was moved or promoted); delivery is \
         stopped to prevent duplicates",
        path.display()
    )]
    CopiedFile {
        /// The file.
        path: PathBuf,
    },
    /// A position that cannot be moved to.
    #[error("the cursor cannot be moved to {asked}: it must be between {first} and {last}")]
    NotThere {
        /// The requested position.
        asked: Seq,
        /// The lowest position that is possible.
        first: Seq,
        /// The highest one, where the log ends.
        last: Seq,
    },
    /// A setting is invalid.
    #[error("{setting} must be {rule}")]
    BadSetting {
        /// Its name.
        setting: &'static str,
        /// The rule that it violates.
        rule: &'static str,
    },
    /// The busy handler timed out waiting for a lock.
    #[error("{doing}: the database is locked by another connection")]
    Busy {
        /// The operation that failed.
        doing: &'static str,
    },
    /// The disk, the quota or `max_page_count` is full.
    #[error("{doing}: the disk is full")]
    DiskFull {
        /// The operation that failed.
        doing: &'static str,
    },
    /// The database cannot be written to.
    #[error("{doing}: the database is read-only")]
    ReadOnly {
        /// The operation that failed.
        doing: &'static str,
    },
    /// Reading or writing the file failed.
    #[error("{doing}: input/output error (SQLite code {code})")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// SQLite's extended result code.
        code: i32,
    },
    /// The file is damaged.
    #[error("{doing}: the database is damaged (SQLite code {code})")]
    Corrupt {
        /// The operation that failed.
        doing: &'static str,
        /// SQLite's extended result code.
        code: i32,
    },
    /// Anything else that SQLite reports.
    #[error("{doing}: SQLite code {code}: {message}")]
    Sqlite {
        /// The operation that failed.
        doing: &'static str,
        /// SQLite's extended result code.
        code: i32,
        /// SQLite's message.
        message: String,
    },
    /// The database server cannot be reached, or cannot do this now.
    #[error("{doing}: {reason}")]
    Unavailable {
        /// The operation that failed.
        doing: &'static str,
        /// The message from the driver or the server.
        reason: String,
    },
    /// Anything else that the database server reports.
    #[error("{doing}: {message}")]
    Server {
        /// The operation that failed.
        doing: &'static str,
        /// The server's message.
        message: String,
    },
    /// The outbox is on another server than before, or its server was restarted.
    #[error("the outbox's server was restarted or failed over")]
    ServerChanged,
    /// Another session on the database server has kept a lock for too long.
    #[error("{doing}: the outbox is locked by another session")]
    Locked {
        /// The operation that failed.
        doing: &'static str,
    },
    /// A transaction that has cancelled a tracked job is still open, or has just committed.
    #[error("an open transaction has cancelled the job")]
    JobLocked,
    /// As [`StoreError::NotMigrated`], in a PostgreSQL database that has an outbox in another schema. Only the CLI gets it.
    #[doc(hidden)]
    #[error("the database has no litepost tables in the URL's schema, but another schema has an outbox: {selectors}")]
    OutboxInOtherSchema {
        /// The URL parameters that select the other outboxes, such as `?schema=litepost`.
        selectors: String,
    },
}

impl StoreError {
    /// Advice on how to resolve the error.
    pub fn hint(&self) -> Hint {
        match self {
            Self::Missing { .. } => {
                hint!("check the path; `litepost migrate` creates the databases that the configuration names")
            }
            Self::NotAFile { .. } => hint!("give the path of the database file itself"),
            Self::CannotOpen { .. } => hint!("check the permissions of the file, and make its directory writable"),
            Self::NotADatabase { .. } => hint!("check the path; encrypted databases are not supported"),
            Self::DrainHeld { .. } => {
                hint!("stop that process first; two daemons on one directory would deliver every event twice")
            }
            Self::Postponed { .. } => crate::operations::postponement::next_step(),
            Self::NotMigrated | Self::StaleLink { .. } => hint!("run `litepost migrate`"),
            Self::OutboxInOtherSchema { .. } => hint!(
                "to use that outbox, append its parameter to `database` in litepost's configuration (with & if the URL has a ? \
                 already), and not to a variable that the application shares; for a separate, empty outbox, migrate with its schema in \
                 the URL, as in ?schema=public"
            ),
            Self::SchemaOlder { .. } => {
                hint!("upgrade any litepost library older than 0.1.2, then run `litepost migrate`")
            }
            Self::SchemaNewer { .. } => hint!("upgrade litepost; the outbox cannot be downgraded"),
            Self::ForeignObject { .. } => hint!("rename that object, or use a separate database for litepost"),
            Self::SchemaDamaged { .. } => hint!("run `litepost migrate` to repair it, or restore a backup"),
            Self::BadState { .. } => hint!("restore a backup, and do not edit litepost's state tables"),
            Self::LaneCount { .. } | Self::LaneOrdering { .. } | Self::LanePriority { .. } => {
                hint!("restart all relays with the configuration that should apply, also after a rollback")
            }
            Self::UnknownLane { .. } => hint!("start the relay once to register this destination"),
            Self::UnknownDestination { .. } => {
                hint!("check the name (app.name), or start the relay once to register a new destination")
            }
            Self::LaneHeld { .. } => hint!(
                "allow more time with --wait, stop that relay, or take the lane with --force (in-flight events may be \
                 duplicated)"
            ),
            Self::Refused { way_out, .. } => way_out.clone(),
            Self::EventMissing { .. } => hint!(
                "run `litepost verify` to list the missing events; they were deleted by bypassing litepost's triggers"
            ),
            Self::CursorBack { .. } => hint!("report this as a bug; nothing was written"),
            Self::ServerChanged => hint!("a running relay resumes by itself; otherwise try again"),
            Self::Restored { .. } => hint!(
                "put the original database back, run `litepost adopt` to deliver this copy's pending events \
                 (duplicates are possible), or run `litepost fast-forward` to mark them delivered without sending \
                 them"
            ),
            Self::CopiedFile { .. } => hint!(
                "put the original database back, or stop its relay and use this copy: run `litepost adopt` to deliver \
                 the pending events (duplicates are possible), or `litepost fast-forward` to mark them delivered \
                 without sending them; `on_copy` in the configuration decides this beforehand"
            ),
            Self::NotThere { .. } => hint!("give a position in that range, or omit it to use the end of the log"),
            Self::BadSetting { .. } => hint!("correct the setting"),
            Self::Busy { .. } => hint!("end the long-running transaction in the other program, then retry"),
            Self::DiskFull { .. } => hint!("free disk space; no events are lost, and the relay resumes automatically"),
            Self::ReadOnly { .. } => hint!("check the permissions of the file and of its directory"),
            Self::Io { .. } => hint!("check the disk and the system log"),
            Self::Corrupt { .. } => CORRUPT_HINT.into(),
            Self::Sqlite { .. } => hint!("see https://sqlite.org/rescode.html for the code"),
            // Only a migration that cannot get a lock raises such an error itself.
            Self::Unavailable { reason, .. } if reason.starts_with("litepost:") => LOCKED_HINT.into(),
            Self::Unavailable { .. } => {
                hint!("check the database URL, and that the server is running and accepts writes")
            }
            Self::Locked { .. } => LOCKED_HINT.into(),
            Self::JobLocked => hint!("commit that transaction, or roll it back"),
            Self::Server { .. } => hint!("check the role's privileges and the server's log"),
        }
    }

    /// The message with the hint in brackets, as logs and a lane's state show it.
    pub fn explain(&self) -> Hint {
        let hint = self.hint();
        if hint.is_empty() { self.into() } else { hint!("{} ({hint})", self) }
    }

    /// A [refusal](Self::Refused).
    pub fn refused(message: impl Into<String>, way_out: impl Into<Hint>) -> Self {
        Self::Refused { message: message.into(), way_out: way_out.into() }
    }

    /// Whether the database, or its selected schema, has no litepost tables.
    pub fn is_not_migrated(&self) -> bool {
        matches!(self, Self::NotMigrated | Self::OutboxInOtherSchema { .. })
    }

    /// Whether the same call may succeed in a moment.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Busy { .. }
                | Self::DiskFull { .. }
                | Self::Io { .. }
                | Self::Unavailable { .. }
                | Self::Locked { .. }
                | Self::ServerChanged
        )
    }
}
