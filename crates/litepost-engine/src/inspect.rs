//! The findings of inspecting a destination: what a relay would create or change there, what is missing, and which guarantees are
//! weaker than usual.
//!
//! Returned by [`crate::sink::SinkFactory::inspect`], and shown by `litepost check --connect`. Invariant: an inspection changes
//! nothing at the destination.

use litepost_core::{Hint, HintScope};
use serde::Serialize;

/// The kind of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FindingKind {
    /// The object exists and is correct.
    Found,
    /// The relay would create it.
    Creates,
    /// The relay would change it.
    Changes,
    /// Nothing can be delivered until an operator fixes it.
    Broken,
    /// Delivery works, but with weaker guarantees than litepost's usual ones.
    Weaker,
}

/// One result of an inspection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InspectionFinding<Text = Hint> {
    /// What kind it is.
    pub kind: FindingKind,
    /// What was found, or would be done.
    pub message: String,
    /// What to do about it; empty when nothing has to be done.
    pub hint: Text,
}

impl InspectionFinding {
    /// `what` exists and is correct.
    pub fn found(what: impl Into<String>) -> Self {
        Self { kind: FindingKind::Found, message: what.into(), hint: Hint::default() }
    }

    /// The relay would create `what`.
    pub fn creates(what: impl Into<String>) -> Self {
        Self { kind: FindingKind::Creates, message: what.into(), hint: Hint::default() }
    }

    /// The relay would change `what`.
    pub fn changes(what: impl Into<String>) -> Self {
        Self { kind: FindingKind::Changes, message: what.into(), hint: Hint::default() }
    }

    /// The finding as JSON has it.
    #[must_use]
    pub fn render(&self, scope: &HintScope) -> InspectionFinding<String> {
        InspectionFinding { kind: self.kind, message: self.message.clone(), hint: self.hint.render(scope) }
    }

    /// A problem that prevents delivery.
    pub fn broken(message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self { kind: FindingKind::Broken, message: message.into(), hint: hint.into() }
    }

    /// A guarantee that is weaker than usual.
    pub fn weaker(message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self { kind: FindingKind::Weaker, message: message.into(), hint: hint.into() }
    }
}
