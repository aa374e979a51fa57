//! The pause that a long `skip` keeps until its last chunk.
//!
//! Its name is the skip's selection, so each unfinished skip has its own. Invariant: only a skip that has marked all of those
//! events ends it.

use std::mem::discriminant;

use litepost_core::{Argument, Hint, Seq, hint};
use serde::{Deserialize, Serialize};

use super::chunks::pause_while_unfinished;
use super::types::UNFINISHED_COMMAND;
use super::{OperationScope, PauseRecord, SkipTiming};
use crate::admin::AdminTx;
use crate::{StoreError, clock};

/// The events that a skip takes. An absent field selects all.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct SkipSelection {
    topic: Option<String>,
    key: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timing: Option<SkipTiming>,
    up_to: i64,
}

impl SkipSelection {
    pub(super) fn new(scope: &OperationScope, kind: Option<&str>, timing: Option<SkipTiming>, up_to: Seq) -> Self {
        let (topic, key) = match scope {
            OperationScope::Destination => (None, None),
            OperationScope::Topic(topic) => (Some(topic.clone()), None),
            OperationScope::Key(key) => (None, Some(key.clone())),
        };
        Self { topic, key, kind: kind.map(str::to_owned), timing, up_to: up_to.0 }
    }

    /// The selection of the skip that has set `pause`, if one has.
    pub(super) fn of_pause(pause: &PauseRecord) -> Option<Self> {
        serde_json::from_str(&pause.name).ok().filter(|_| pause.is_unfinished_command())
    }

    fn selectors(&self) -> [(&'static str, Option<&str>); 3] {
        [("topic", self.topic.as_deref()), ("key", self.key.as_deref()), ("type", self.kind.as_deref())]
    }

    fn covers(&self, other: &Self) -> bool {
        let mut selector_pairs = self.selectors().into_iter().zip(other.selectors());
        // A repetition has a later time.
        let covers_timing =
            self.timing.is_none_or(|timing| other.timing.as_ref().map(discriminant) == Some(discriminant(&timing)));
        covers_timing
            && self.up_to >= other.up_to
            && selector_pairs.all(|(own, others)| own.1.is_none() || own == others)
    }

    fn finishing_step(&self, destination: &str) -> Hint {
        // The command would take both the due and the scheduled events.
        if self.timing.is_some() {
            return hint!("if the skip was interrupted, repeat it in the dashboard");
        }

        let to_flag = |(name, value): (&str, Option<&str>)| Some(Argument::Joined(format!("--{name}"), value?.into()));
        let flags: Vec<Argument> = self.selectors().into_iter().filter_map(to_flag).collect();
        let flags = if flags.is_empty() { vec![Argument::word("--all")] } else { flags };
        hint!(
            "if `skip` was interrupted, finish it with `litepost skip {destination} {flags..} --up-to seq:{}`",
            self.up_to
        )
    }

    pub(super) fn pause(&self, tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
        let name = serde_json::json!(self).to_string();
        if tx.pauses()?.iter().any(|pause| pause.destination == destination && pause.name == name) {
            return Ok(());
        }

        tx.save_pause(&PauseRecord {
            destination: destination.into(),
            kind: OperationScope::Destination.kind().into(),
            name,
            paused_at: clock::wall(),
            actor: UNFINISHED_COMMAND.into(),
            reason: Some(crate::stored_error::encode_hint(&self.finishing_step(destination))),
        })
    }

    /// Ends the pauses of the skips that this finished one includes.
    pub(super) fn end_covered_pauses(&self, tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
        for pause in tx.pauses()?.iter().filter(|pause| pause.destination == destination) {
            if Self::of_pause(pause).is_some_and(|unfinished| self.covers(&unfinished)) {
                tx.delete_pause(destination, &pause.kind, &pause.name)?;
            }
        }

        // A pause that 0.1.8 has stored has no selection.
        pause_while_unfinished(tx, destination, "skip", /* is_unfinished */ false)
    }
}
