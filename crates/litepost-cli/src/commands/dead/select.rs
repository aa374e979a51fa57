//! Which dead letters a command is about.

use std::collections::BTreeSet;

use clap::Args;
use litepost_core::{Argument, Millis, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{CommandSelector, DeadLetters};

use crate::failure::CommandError;
use crate::operation_args::AuditArgs;
use crate::output::harmless;
use crate::places::{self, OutboxSelection, SelectedOutbox};
use crate::shared_key::AllFilesArgs;
use crate::{flags, store};

/// Dead letters, by number or by what they have in common.
#[derive(Clone, Debug, Args)]
pub(super) struct DeadSelectionArgs {
    /// Dead letter IDs, from `litepost dead list`, or event ids
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    #[command(flatten)]
    pub(super) by: DeadFilterArgs,
    /// Select only dead letters with the same error as this one
    #[arg(long, value_name = "ID")]
    same_error_as: Option<i64>,
    /// Select all dead letters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    files: AllFilesArgs,
}

/// What dead letters have in common.
#[derive(Clone, Debug, Args)]
pub(super) struct DeadFilterArgs {
    /// Filter by destination
    #[arg(long, value_name = "APP.NAME")]
    pub(super) destination: Option<String>,
    /// Filter by topic
    #[arg(long, value_name = "TOPIC")]
    pub(super) topic: Option<String>,
    /// Filter by key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    pub(super) key: Option<String>,
    /// Filter by event type
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Filter by reason: max_attempts, max_age, permanent, expired, malformed or skipped
    #[arg(long, value_name = "REASON")]
    why: Option<String>,
    /// Filter by the destination's error code
    #[arg(long, value_name = "CODE")]
    error_code: Option<String>,
    /// Dead-lettered since this time (2026-01-31, "2026-01-31 12:00", or an age such as 2h); UTC unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = flags::parse_past_time)]
    since: Option<Millis>,
    /// Dead-lettered before this time
    #[arg(long, value_name = "TIME", value_parser = flags::parse_past_time)]
    until: Option<Millis>,
}

impl DeadFilterArgs {
    pub(super) fn filter(&self) -> DeadFilter {
        DeadFilter {
            destination: self.destination.clone(),
            topic: self.topic.clone(),
            key: self.key.clone(),
            kind: self.kind.clone(),
            reason: self.why.clone(),
            error_code: self.error_code.clone(),
            dead_since: self.since,
            dead_until: self.until,
            ..DeadFilter::default()
        }
    }

    /// Checks the filter against the stored dead letters.
    pub(super) fn check(&self, selection: &OutboxSelection) -> Result<(), CommandError> {
        if self.is_empty() { Ok(()) } else { selection.check_selector(CommandSelector::Dead(&self.filter())) }
    }

    fn is_empty(&self) -> bool {
        self.filter() == DeadFilter::default()
    }
}

impl DeadSelectionArgs {
    /// The selection as command-line arguments; empty if it is by IDs.
    pub(super) fn filter_arguments(&self) -> Vec<Argument> {
        let DeadFilterArgs { destination, topic, key, kind, why, error_code, since, until } = self.by.clone();
        let time = |time: Option<Millis>| Some(jiff::Timestamp::from_millisecond(time?.0).ok()?.to_string());
        let values = [
            ("destination", destination),
            ("topic", topic),
            ("key", key),
            ("type", kind),
            ("why", why),
            ("error-code", error_code),
            ("since", time(since)),
            ("until", time(until)),
            ("same-error-as", self.same_error_as.map(|dead_id| dead_id.to_string())),
        ];

        let flags = values.into_iter().filter_map(|(name, value)| Some(Argument::Joined(format!("--{name}"), value?)));
        let flags = flags.chain(self.all.then(|| Argument::word("--all"))).chain(self.files.to_flag());
        if self.ids.is_empty() { flags.collect() } else { Vec::new() }
    }

    /// Fails if `--key` selects open dead letters in several tenants' files. `arguments` are the others of `litepost dead`.
    pub(super) fn refuse_shared_key(
        &self,
        outboxes: &[&SelectedOutbox],
        mut arguments: Vec<Argument>,
        audit: &AuditArgs,
    ) -> Result<(), CommandError> {
        let filter = DeadFilter { done: Some(false), limit: 1, ..self.by.filter() };
        let has_letter = |outbox: &SelectedOutbox| {
            Ok(!store::read(&outbox.location, |snapshot| snapshot.dead_letters(&filter))?.is_empty())
        };

        let ambiguity = self.files.find_ambiguity(self.by.key.as_deref(), outboxes, has_letter)?;
        ambiguity.map_or(Ok(()), |ambiguity| {
            arguments.extend(self.filter_arguments());
            Err(ambiguity.into_error("dead", arguments, audit))
        })
    }

    /// The selected dead letters, and those of `outboxes` to look in.
    pub(super) fn resolve<'a>(
        &self,
        mut outboxes: Vec<&'a SelectedOutbox>,
    ) -> Result<(DeadLetters, Vec<&'a SelectedOutbox>), CommandError> {
        let (mut ids, mut locations) = (Vec::new(), BTreeSet::new());
        for name in &self.ids {
            if let Ok(dead_id) = name.parse() {
                ids.push(dead_id);
                continue;
            }
            let (location, newest, open) = of_event(&places::locations(&outboxes), name)?;
            // The operation refuses a resolved dead letter, and says why.
            ids.extend(if open.is_empty() { vec![newest] } else { open });
            locations.insert(location);
        }
        let names_dead_id = self.same_error_as.is_some() || self.ids.iter().any(|name| name.parse::<i64>().is_ok());
        if !names_dead_id && !locations.is_empty() {
            outboxes.retain(|outbox| locations.contains(&outbox.location));
        }
        if outboxes.len() > 1 && (names_dead_id || !ids.is_empty()) {
            return Err(several_outboxes());
        }
        let filter = DeadFilter { ids, ..self.by.filter() };
        Ok((DeadLetters { filter, same_error_as: self.same_error_as, all: self.all }, outboxes))
    }
}

fn several_outboxes() -> CommandError {
    CommandError::user(
        "there are several outboxes, and each has its own dead letter IDs",
        "name the outbox with --database",
    )
}

/// The one outbox with dead letters of the event `id`, the ID of the newest one, and the IDs of those that are open.
pub(super) fn of_event(outboxes: &[OutboxLocation], id: &str) -> Result<(OutboxLocation, i64, Vec<i64>), CommandError> {
    const PAGE: u32 = 1_000;
    let mut found = Vec::new();
    for location in outboxes {
        found.extend(store::read(location, |snapshot| snapshot.newest_dead_of(id))?.map(|newest| (location, newest)));
    }
    let Some((location, newest)) = found.pop() else {
        let message = format!("no dead letter has the ID or event id {}", harmless(id));
        return Err(CommandError::user(message, hint!("run `litepost dead list` to see the IDs")));
    };
    if !found.is_empty() {
        return Err(several_outboxes());
    }
    let open = store::read(location, |snapshot| {
        let (mut filter, mut open) =
            (DeadFilter { done: Some(false), limit: PAGE, ..DeadFilter::default() }, Vec::new());
        loop {
            let page = snapshot.dead_letters(&filter)?;
            let Some(last) = page.last() else { return Ok(open) };
            filter.after = last.dead_id;
            open.extend(page.iter().filter(|letter| letter.id == id).map(|letter| letter.dead_id));
        }
    })?;
    Ok((location.clone(), newest, open))
}
