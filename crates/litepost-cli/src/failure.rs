//! How a command can end other than well, and the exit code that says so.
//!
//! Made by the commands, shown by `report.rs`. Invariant: every failure that is shown has something to do next.

use litepost::{EnqueueError, StoreError};
use litepost_core::{Hint, hint};
use litepost_relay::config::ConfigError;
use litepost_store::operations::OperationError;

#[derive(Debug)]
pub(crate) enum CommandError {
    /// Something was found and has been shown already.
    Finding,
    /// The user can put it right.
    User {
        /// What happened.
        message: String,
        /// What to do next.
        hint: Hint,
    },
    /// The configuration.
    Config(Box<ConfigError>),
    /// The configuration, of a command that deployment scripts run: another exit code.
    Deployment(Box<ConfigError>),
    /// It should not have happened.
    Unexpected {
        /// What happened.
        message: String,
        /// What to do next.
        hint: Hint,
    },
    /// The reader of stdout has closed it, as `head` does. This is not an error.
    BrokenPipe,
}

impl CommandError {
    /// The exit code of a finding or the user's error.
    pub(crate) const USER: u8 = 1;
    /// The exit code of something unexpected.
    pub(crate) const UNEXPECTED: u8 = 2;

    /// What to do about a fault of the program itself.
    pub(crate) const OURS: &str = "this is a bug in litepost; report it with the output above";

    /// The user's error.
    pub(crate) fn user(message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self::User { message: message.into(), hint: hint.into() }
    }

    /// Something unexpected.
    pub(crate) fn unexpected(message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self::Unexpected { message: message.into(), hint: hint.into() }
    }

    /// What happened, without the hint. It is empty if nothing is left to say.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::User { message, .. } | Self::Unexpected { message, .. } => message.clone(),
            Self::Config(error) | Self::Deployment(error) => error.to_string(),
            Self::Finding | Self::BrokenPipe => String::new(),
        }
    }

    /// The process's exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::BrokenPipe => 0,
            Self::Finding | Self::User { .. } | Self::Config(_) => Self::USER,
            Self::Deployment(_) | Self::Unexpected { .. } => Self::UNEXPECTED,
        }
    }

    /// The same with the exit code 2, which deployment scripts know from sqloutbox for a configuration or a folder that is
    /// not as it must be.
    pub(crate) fn of_deployment(self) -> Self {
        match self {
            Self::User { message, hint } => Self::Unexpected { message, hint },
            Self::Config(error) => Self::Deployment(error),
            other => other,
        }
    }

    /// Says which outbox it was, when the message does not, and restricts the hint's commands to it.
    pub(crate) fn about(self, outbox: &(impl AsRef<std::ffi::OsStr> + ?Sized)) -> Self {
        let name = outbox.as_ref().display().to_string();
        let with = |message: String| if message.contains(&name) { message } else { format!("{name}: {message}") };
        match self {
            Self::User { message, hint } => Self::User { message: with(message), hint: hint.about(&name) },
            Self::Unexpected { message, hint } => Self::Unexpected { message: with(message), hint: hint.about(&name) },
            other => other,
        }
    }
}

impl From<StoreError> for CommandError {
    fn from(error: StoreError) -> Self {
        let (message, hint) = (error.to_string(), error.hint());
        match error {
            StoreError::Missing { .. }
            | StoreError::NotAFile { .. }
            | StoreError::CannotOpen { .. }
            | StoreError::NotADatabase { .. }
            | StoreError::DrainHeld { .. }
            | StoreError::NotMigrated
            | StoreError::OutboxInOtherSchema { .. }
            | StoreError::SchemaOlder { .. }
            | StoreError::SchemaNewer { .. }
            | StoreError::ForeignObject { .. }
            | StoreError::LaneCount { .. }
            | StoreError::LaneOrdering { .. }
            | StoreError::UnknownLane { .. }
            | StoreError::UnknownDestination { .. }
            | StoreError::LaneHeld { .. }
            | StoreError::Refused { .. }
            | StoreError::Postponed { .. }
            | StoreError::StaleLink { .. }
            | StoreError::BadSetting { .. }
            | StoreError::CopiedFile { .. }
            | StoreError::ServerChanged
            | StoreError::NotThere { .. }
            | StoreError::DiskFull { .. }
            | StoreError::Corrupt { .. }
            | StoreError::Unavailable { .. }
            | StoreError::Locked { .. }
            | StoreError::ReadOnly { .. } => Self::User { message, hint },
            _ => Self::Unexpected { message, hint },
        }
    }
}

impl From<OperationError> for CommandError {
    fn from(error: OperationError) -> Self {
        let message = error.to_string();
        let hint = match error {
            OperationError::Store(error) => return error.into(),
            OperationError::InvalidHeaders => {
                return Self::user(format!("--{message}"), "for example --headers '{\"tenant\": \"7\"}'");
            }
            OperationError::NoDeadLetters => hint!(
                "give IDs, a filter (--destination, --topic, --key, --type, --why, --error-code, --since, \
                 --until) or --all"
            ),
            OperationError::NoEvents | OperationError::ConflictingSelection => {
                hint!("give their seq, or --topic, --key, --type, --all or --hole")
            }
            OperationError::UnknownDeadLetter(_) => hint!("run `litepost dead list` to see the IDs"),
            OperationError::Unchanged => hint!("run `litepost dead replay ID` to send it unchanged"),
            OperationError::NotACopy => {
                hint!("if it was restored in place from a backup, or its newest events are missing, add --in-place")
            }
        };
        Self::user(message, hint)
    }
}

impl From<EnqueueError> for CommandError {
    fn from(error: EnqueueError) -> Self {
        let (message, hint) = (error.to_string(), error.hint());
        match error {
            EnqueueError::Io { .. }
            | EnqueueError::NotSynced { .. }
            | EnqueueError::Busy
            | EnqueueError::StaleSnapshot
            | EnqueueError::NoTransaction
            | EnqueueError::WriterStopped
            | EnqueueError::Sqlite { .. } => Self::Unexpected { message, hint },
            // Only class 22, invalid data, is the event's fault.
            EnqueueError::Postgres { code, .. } if !code.starts_with("22") => Self::Unexpected { message, hint },
            _ => Self::User { message, hint },
        }
    }
}

impl From<rusqlite::Error> for CommandError {
    fn from(error: rusqlite::Error) -> Self {
        EnqueueError::from(error).into()
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> Self {
        Self::Config(Box::new(error))
    }
}
