//! Reports the dead letters that a replay has left open to keep their keys' order, with the commands that send them.

use std::collections::BTreeSet;

use litepost_core::{Argument, Hint, HintScope, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{RefusedReplay, ReplayRefusal};
use serde_json::{Value as Json, json};

use crate::failure::CommandError;
use crate::output::{self, harmless};
use crate::report;

/// The most dead letters of one outbox that are described.
const DESCRIBED_MAX: usize = 10;
/// The most IDs in a suggested command.
const IDS_MAX: usize = 100;

fn in_doubt_hint() -> Hint {
    hint!(
        "check the destination's data for each dead letter in `litepost dead list --error-code may_be_applied`, \
         discard those that it has, and then replay all the others by their IDs, in one command"
    )
}

/// The refusals of each outbox.
#[derive(Default)]
pub(in crate::commands) struct Refusals(Vec<(OutboxLocation, Vec<RefusedReplay>)>);

impl Refusals {
    pub(in crate::commands) fn add(&mut self, location: &OutboxLocation, refusals: Vec<RefusedReplay>) {
        let Self(outboxes) = self;
        outboxes.push((location.clone(), refusals));
    }

    pub(in crate::commands) fn is_empty(&self) -> bool {
        let Self(outboxes) = self;
        outboxes.is_empty()
    }

    /// Adds the field `refused` to a command's JSON result, if there are any.
    pub(super) fn add_to(&self, mut result: Json) -> Json {
        let Self(outboxes) = self;
        let to_json = |location: &OutboxLocation, refusal: &RefusedReplay| {
            let mut document = json!(refusal);
            document["database"] = location.to_string().into();
            document
        };

        if !self.is_empty() {
            let documents =
                outboxes.iter().flat_map(|(location, refusals)| refusals.iter().map(|one| to_json(location, one)));
            result["refused"] = documents.collect();
        }
        result
    }

    /// Fails if there are any. `selection` are the command's own filters, which stand in for a long list of IDs.
    pub(in crate::commands) fn into_result(
        self,
        selection: &[Argument],
        scope: &HintScope,
    ) -> Result<(), CommandError> {
        self.fail_with(|refusals| replay_hint(refusals, selection), scope)
    }

    /// As [`Refusals::into_result`], for `dead edit`.
    pub(super) fn into_edit_result(self, scope: &HintScope) -> Result<(), CommandError> {
        self.fail_with(
            |refusals| match refusals[0].reason {
                ReplayRefusal::HeldByAnother { .. } => hint!("repeat the edit with --in-order, which replays both"),
                ReplayRefusal::InDoubt { .. } | ReplayRefusal::MayBeApplied => in_doubt_hint(),
                _ => hint!("repeat the edit with --out-of-order if it may overwrite newer data"),
            },
            scope,
        )
    }

    fn fail_with(self, build_hint: impl Fn(&[RefusedReplay]) -> Hint, scope: &HintScope) -> Result<(), CommandError> {
        let Self(outboxes) = self;
        let mut errors: Vec<CommandError> = outboxes
            .into_iter()
            .map(|(location, refusals)| {
                let error = CommandError::user(describe(&refusals), build_hint(&refusals));
                if scope.has_several_outboxes { error.about(&location) } else { error }
            })
            .collect();

        let last_error = errors.pop();
        for error in &errors {
            report::failure(error, scope);
        }
        last_error.map_or(Ok(()), Err)
    }
}

fn describe(refusals: &[RefusedReplay]) -> String {
    let describe_letter = |refusal: &RefusedReplay| {
        let key = refusal.key.as_deref().map_or_default(|key| format!(" (key {})", harmless(key)));
        format!("dead letter {}{key} stays open: {}", refusal.dead_id, refusal.reason)
    };

    let mut lines: Vec<String> = refusals.iter().take(DESCRIBED_MAX).map(describe_letter).collect();
    if let Some(other_count @ 1..) = refusals.len().checked_sub(DESCRIBED_MAX) {
        lines.push(format!("and {}; --json lists them all", output::count(other_count, "other dead letter")));
    }
    lines.join("\n")
}

fn replay_hint(refusals: &[RefusedReplay], selection: &[Argument]) -> Hint {
    let is_held = |refusal: &&RefusedReplay| {
        matches!(
            refusal.reason,
            ReplayRefusal::HeldByAnother { .. } | ReplayRefusal::InDoubt { .. } | ReplayRefusal::MayBeApplied
        )
    };
    let misplaced_ids: BTreeSet<i64> = refusals.iter().filter(|one| !is_held(one)).map(|one| one.dead_id).collect();

    let mut ids_with_holders = BTreeSet::new();
    let mut out_of_order_ids = misplaced_ids.clone();
    for refusal in refusals {
        match refusal.reason {
            ReplayRefusal::HeldByAnother { holding_id } if !misplaced_ids.contains(&holding_id) => {
                ids_with_holders.extend([refusal.dead_id, holding_id]);
            }
            ReplayRefusal::InDoubt { .. } | ReplayRefusal::MayBeApplied => {}
            _ => out_of_order_ids.extend([refusal.dead_id]),
        }
    }
    let list = |ids: &BTreeSet<i64>| Vec::from_iter(ids.iter().map(|id| Argument::Value(id.to_string())));

    let mut steps = Vec::new();
    if refusals
        .iter()
        .any(|refusal| matches!(refusal.reason, ReplayRefusal::InDoubt { .. } | ReplayRefusal::MayBeApplied))
    {
        steps.push(in_doubt_hint());
    }
    if !ids_with_holders.is_empty() {
        steps.push(hint!("run `litepost dead replay {..}` to replay them together", list(&ids_with_holders)));
    }
    if refusals.iter().any(|refusal| refusal.reason == ReplayRefusal::PossiblyOvertaken) {
        steps.push(hint!("a relay finds out what is applied, so try again once it delivers"));
    }
    if !out_of_order_ids.is_empty() {
        let is_listed = out_of_order_ids.len() <= IDS_MAX || selection.is_empty();
        let [replayed, discarded] =
            [&out_of_order_ids, &misplaced_ids].map(|ids| if is_listed { list(ids) } else { selection.to_owned() });
        steps.push(hint!(
            "if an older event may overwrite newer data, run `litepost dead replay {replayed..} --out-of-order`; if it is outdated, \
             run `litepost dead discard {discarded..}`"
        ));
    }
    Hint::join(steps, "; ")
}
