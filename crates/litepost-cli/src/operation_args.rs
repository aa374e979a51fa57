//! The arguments shared by commands that change delivery: actor, reason, timeout, force and dry run.
//!
//! Used by the operator's commands. Invariant: the library runs the operations; nothing here writes to a file.

use std::time::Duration;

use clap::Args;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{
    AuditAttribution, Operation, OperationError, OperationOutcome, OperationScope, Operator,
};
use tokio::runtime::{Builder, Runtime};

use crate::failure::CommandError;
use crate::file_loop::NotDone;
use crate::output::harmless;
use crate::places::SelectedOutbox;
use crate::store;

/// Who acts, and how.
#[derive(Clone, Debug, Args)]
pub(crate) struct AuditArgs {
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Name to record in the audit log [default: the current user]
    #[arg(long, value_name = "NAME")]
    pub(crate) actor: Option<String>,
    /// Show what would be done, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// How lanes are taken from a relay.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct HandoverArgs {
    /// Maximum time to wait for a relay to hand over its lanes [default: the destination's timeout plus 10]
    #[arg(long, value_name = "SECONDS", value_parser = crate::flags::parse_seconds)]
    pub(crate) wait: Option<Duration>,
    /// Take lanes that are not handed over in time; in-flight events may be delivered twice
    #[arg(long)]
    pub(crate) force: bool,
}

impl HandoverArgs {
    /// For operations that take no lanes.
    pub(crate) const NONE: Self = Self { wait: None, force: false };
}

/// Names the outbox in errors that depend on which one it is.
fn failure(error: OperationError, location: &OutboxLocation) -> CommandError {
    let names_outbox = matches!(error, OperationError::Store(_) | OperationError::NotACopy);
    if names_outbox { CommandError::from(error).about(location) } else { error.into() }
}

/// Says on standard error what an operation waits for.
pub(crate) fn report_wait(message: &str) {
    crate::report::say(&harmless(message));
}

impl AuditArgs {
    /// The same as a dry run.
    pub(crate) fn preview(&self) -> Self {
        Self { dry_run: true, ..self.clone() }
    }

    /// Connects to one outbox.
    pub(crate) fn open(&self, location: &OutboxLocation, taking: HandoverArgs) -> Result<Operator, CommandError> {
        let who = AuditAttribution { actor: self.actor(), reason: self.reason.clone() };
        let operator =
            Operator::open(&*location.store(), who).map_err(|error| CommandError::from(error).about(location))?;
        let operator =
            operator.dry_run(self.dry_run).on_progress(crate::listing::progress_reporter()).force(taking.force);
        let operator = operator.on_wait(report_wait);
        Ok(match taking.wait {
            Some(wait) => operator.patience(wait),
            None => operator,
        })
    }

    /// Runs `operation` on one outbox; see [`Operator::run`] for `each`.
    pub(crate) fn run(
        &self,
        outbox: &SelectedOutbox,
        taking: HandoverArgs,
        operation: &Operation,
        each: impl FnMut(OperationOutcome),
    ) -> Result<(), CommandError> {
        self.run_selected(outbox, taking, operation, &DeadFilter::default(), each).map(drop)
    }

    /// The same with [`Operator::run_selected`].
    pub(crate) fn run_selected(
        &self,
        outbox: &SelectedOutbox,
        taking: HandoverArgs,
        operation: &Operation,
        selection: &DeadFilter,
        each: impl FnMut(OperationOutcome),
    ) -> Result<usize, CommandError> {
        self.prepare(outbox, taking, operation)?
            .run_selected(operation, selection, each)
            .map_err(|error| failure(error, &outbox.location))
    }

    /// As [`AuditArgs::run_selected`], for a replay, which needs the outbox's configured filters.
    pub(crate) fn run_replay(
        &self,
        outbox: &SelectedOutbox,
        taking: HandoverArgs,
        operation: &Operation,
        selection: &DeadFilter,
        each: impl FnMut(OperationOutcome),
    ) -> Result<usize, CommandError> {
        self.prepare(outbox, taking, operation)?
            .with_filters(outbox.configured.as_ref().map_or_default(crate::commands::locate::routing))
            .run_selected(operation, selection, each)
            .map_err(|error| failure(error, &outbox.location))
    }

    /// As [`AuditArgs::run`], for an operation whose refusal means that it has nothing to do in this outbox.
    pub(crate) fn run_or_skip(
        &self,
        outbox: &SelectedOutbox,
        taking: HandoverArgs,
        operation: &Operation,
        each: impl FnMut(OperationOutcome),
    ) -> Result<(), NotDone> {
        self.prepare(outbox, taking, operation)?.run(operation, each).map_err(|error| match error {
            OperationError::Store(StoreError::Refused { .. }) => NotDone::Skipped(error.into()),
            _ => NotDone::Failed(failure(error, &outbox.location)),
        })
    }

    fn prepare(
        &self,
        outbox: &SelectedOutbox,
        taking: HandoverArgs,
        operation: &Operation,
    ) -> Result<Operator, CommandError> {
        if matches!(operation, Operation::Skip { .. } | Operation::FastForward { .. }) {
            store::sequence_events(&outbox.location)?;
        }
        if !matches!(operation, Operation::Adopt { .. } | Operation::FastForward { .. }) {
            outbox.warn_if_copy();
        }
        self.open(&outbox.location, taking)
    }

    /// For operations on sqloutbox's own rows.
    pub(crate) fn operation_context(&self) -> litepost::sqloutbox::OperationContext {
        let who = AuditAttribution { actor: self.actor(), reason: self.reason.clone() };
        litepost::sqloutbox::OperationContext { who, dry_run: self.dry_run }
    }

    fn actor(&self) -> String {
        self.actor.clone().or_else(crate::platform::user_name).unwrap_or_else(|| "unknown".into())
    }

    /// How a sentence about the deed begins.
    pub(crate) fn would<'a>(&self, done: &'a str, would: &'a str) -> &'a str {
        if self.dry_run { would } else { done }
    }
}

/// What of a destination is meant.
#[derive(Clone, Debug, Args)]
#[group(multiple = false)]
pub(crate) struct ScopeArgs {
    /// Only this topic
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    /// Only this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    key: Option<String>,
}

impl ScopeArgs {
    pub(crate) fn scope(&self) -> OperationScope {
        match (&self.topic, &self.key) {
            (Some(topic), _) => OperationScope::Topic(topic.clone()),
            (None, Some(key)) => OperationScope::Key(key.clone()),
            (None, None) => OperationScope::Destination,
        }
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// As words for people.
    pub(crate) fn words(&self, destination: &str) -> String {
        match self.scope() {
            OperationScope::Destination => harmless(destination),
            OperationScope::Topic(topic) => format!("topic {} of {}", harmless(&topic), harmless(destination)),
            OperationScope::Key(key) => format!("key {} of {}", harmless(&key), harmless(destination)),
        }
    }
}

/// Starts the async runtime that `builder` describes. `hint` is the advice if that fails.
pub(crate) fn runtime(mut builder: Builder, hint: &'static str) -> Result<Runtime, CommandError> {
    let built = builder.enable_all().build();
    built.map_err(|error| CommandError::unexpected(format!("cannot start the async runtime: {error}"), hint))
}

/// Asks a destination something, and does not wait for what its client still has to tidy.
pub(crate) fn asking<T>(question: impl Future<Output = T>) -> Result<T, CommandError> {
    let runtime = runtime(Builder::new_multi_thread(), "restart the relay")?;
    let answer = runtime.block_on(question);
    runtime.shutdown_background();
    Ok(answer)
}
