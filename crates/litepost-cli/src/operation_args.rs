//! The arguments shared by commands that change delivery: actor, reason, timeout, force and dry run.
//!
//! Used by the operator's commands. Invariant: the library runs the operations; nothing here writes to a file.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{
    self, AuditAttribution, CommandSelector, Operation, OperationError, OperationOutcome, OperationScope, Operator,
};
use tokio::runtime::{Builder, Runtime};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::output::harmless;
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
        location: &OutboxLocation,
        taking: HandoverArgs,
        operation: &Operation,
        each: impl FnMut(OperationOutcome),
    ) -> Result<(), CommandError> {
        self.run_selected(location, taking, operation, &DeadFilter::default(), each).map(drop)
    }

    /// The same with [`Operator::run_selected`].
    pub(crate) fn run_selected(
        &self,
        location: &OutboxLocation,
        taking: HandoverArgs,
        operation: &Operation,
        selection: &DeadFilter,
        each: impl FnMut(OperationOutcome),
    ) -> Result<usize, CommandError> {
        if matches!(operation, Operation::Skip { .. } | Operation::FastForward { .. }) {
            store::sequence_events(location)?;
        }
        self.open(location, taking)?.run_selected(operation, selection, each).map_err(|error| failure(error, location))
    }

    /// Runs `operation` on each outbox. A refusal is an error only if all of them refuse.
    pub(crate) fn run_where_possible(
        &self,
        locations: &[OutboxLocation],
        taking: HandoverArgs,
        operation: &Operation,
        mut each: impl FnMut(OperationOutcome),
    ) -> Result<(), CommandError> {
        let (mut refusal, mut done) = (None, false);
        for location in locations {
            match self.open(location, taking)?.run(operation, &mut each) {
                Ok(()) => done = true,
                Err(OperationError::Store(error @ StoreError::Refused { .. })) => refusal = Some(error),
                Err(error) => return Err(failure(error, location)),
            }
        }
        refusal.filter(|_| !done).map_or(Ok(()), |error| Err(error.into()))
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

    /// As words for people.
    pub(crate) fn words(&self, destination: &str) -> String {
        match self.scope() {
            OperationScope::Destination => harmless(destination),
            OperationScope::Topic(topic) => format!("topic {} of {}", harmless(&topic), harmless(destination)),
            OperationScope::Key(key) => format!("key {} of {}", harmless(&key), harmless(destination)),
        }
    }
}

/// The outbox files that a command is about and that are there.
pub(crate) fn files(place: &OutboxArgs) -> Result<Vec<OutboxLocation>, CommandError> {
    let files = place.load_usable(LoadPurpose::Look)?.files();
    let several = files.len() > 1;
    Ok(files.into_iter().filter(|location| !several || location.exists()).collect())
}

/// Refuses a selector that cannot match, and warns about names that are unknown.
pub(crate) fn check(place: &OutboxArgs, selector: CommandSelector<'_>) -> Result<(), CommandError> {
    let effect = match selector {
        CommandSelector::Events(_) => "the command continues, but no current event is affected",
        _ => "this filter matches nothing now",
    };
    let stores: Vec<_> = files(place)?.iter().map(OutboxLocation::store).collect();
    match selector.check(&stores.iter().map(AsRef::as_ref).collect::<Vec<_>>()) {
        Ok(warnings) => {
            for warning in warnings {
                crate::report::say(&format!("warning: {warning}\n  hint: check the spelling; {effect}"));
            }
        }
        Err(error @ StoreError::Refused { .. }) => return Err(error.into()),
        // The command itself reports a file that cannot be read.
        Err(_) => {}
    }
    Ok(())
}

/// Applies [`check`] to what `operation` selects.
pub(crate) fn check_operation(place: &OutboxArgs, operation: &Operation) -> Result<(), CommandError> {
    operation.with_selector(|selector| check(place, selector)).unwrap_or(Ok(()))
}

/// The outbox files that know a destination; it is an error when none does. For a configured destination, only those of its app
/// are opened.
pub(crate) fn files_of(place: &OutboxArgs, destination: &str) -> Result<Vec<OutboxLocation>, CommandError> {
    let outboxes = place.load(LoadPurpose::Look)?.outboxes();
    let own = outboxes.iter().find(|outbox| outbox.routes.iter().any(|(route, _)| *route.name == *destination));
    let others: BTreeSet<&Path> = outboxes
        .iter()
        .filter(|outbox| own.is_some_and(|own| own.app != outbox.app))
        .map(|outbox| &*outbox.path)
        .collect();
    let mut known = Vec::new();
    let mut names = Vec::new();
    for location in files(place)?.into_iter().filter(|location| !others.contains(location.name())) {
        let mut found = store::read(&location, operations::destinations)?;
        if found.iter().any(|name| name == destination) {
            known.push(location);
        }
        names.append(&mut found);
    }
    if known.is_empty() {
        names.sort();
        names.dedup();
        let hint = if names.is_empty() {
            "start the relay once to register its destinations".to_owned()
        } else {
            format!("use one of {}, or start the relay to register a new destination", names.join(", "))
        };
        return Err(CommandError::user(format!("no outbox has a destination {destination}"), hint));
    }
    Ok(known)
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
