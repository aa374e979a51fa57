//! Applies the ids and filters of a replay in order to the dead letters in its scope.

use std::collections::HashSet;

use super::InOrderReplayRequest;
use crate::dead::DeadSummary;

/// Which dead letters a request asks for.
pub(super) struct LetterSelection<'a> {
    request: InOrderReplayRequest<'a>,
    ids: HashSet<i64>,
}

impl<'a> LetterSelection<'a> {
    pub(super) fn from_request(request: InOrderReplayRequest<'a>) -> Self {
        Self { request, ids: request.selection.ids.iter().copied().collect() }
    }

    /// Whether `letter` meets the conditions, resolved or not. Its key is not compared, because under strict ordering
    /// the topic's other keys are replayed with it.
    pub(super) fn matches(&self, letter: &DeadSummary) -> bool {
        let filter = self.request.selection;
        (self.ids.is_empty() || self.ids.contains(&letter.dead_id))
            && filter.topic.as_ref().is_none_or(|topic| *topic == letter.topic)
            && filter.kind.as_ref().is_none_or(|kind| *kind == letter.kind)
            && filter.reason.as_ref().is_none_or(|reason| *reason == letter.reason)
            && (filter.error_code.is_none() || filter.error_code == letter.error_code)
            && filter.dead_since.is_none_or(|since| letter.dead_at >= since)
            && filter.dead_until.is_none_or(|until| letter.dead_at < until)
    }

    /// Whether the request gives the id or the reason of `letter`, or edits it.
    pub(super) fn selects_explicitly(&self, letter: &DeadSummary) -> bool {
        self.ids.contains(&letter.dead_id)
            || self.request.selection.reason.as_ref() == Some(&letter.reason)
            || self.request.edited_body_of(letter).is_some()
    }
}
