//! The options that a job declares in its code, which a handler's process reports before it runs the job.

use std::num::NonZeroU32;

use serde::Deserialize;

use crate::{Rejection, RetryHint};

/// Ends the stored error of a job that has its own limit, and is followed by that limit. Only lists read it, so that they do
/// not show the destination's limit instead.
const ATTEMPT_LIMIT_MARK: &str = "\n\nThe job's max_attempts: ";

/// The options of the job in one call. The default is a call without any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobOptions {
    /// Replaces the destination's `max_attempts`.
    pub max_attempts: Option<NonZeroU32>,
    /// Replaces the destination's backoff if this attempt fails.
    pub retry_delay_ms: Option<u32>,
    /// Whether this call's success also settles the equal events that were waiting when it began.
    pub unique: bool,
}

impl JobOptions {
    /// Whether the job has chosen how it is retried. Every failure then uses an attempt.
    #[must_use]
    pub fn has_own_retries(self) -> bool {
        self.max_attempts.is_some() || self.retry_delay_ms.is_some()
    }

    /// Adds the job's delay, unless the call has asked for one, and notes the job's limit in the error.
    pub(crate) fn apply_to(self, mut rejection: Rejection) -> Rejection {
        if rejection.retry == RetryHint::Policy {
            rejection.retry_after_ms = rejection.retry_after_ms.or(self.retry_delay_ms.map(i64::from));
        }
        if let Some(limit) = self.max_attempts {
            rejection.message = format!("{}{ATTEMPT_LIMIT_MARK}{limit}", rejection.message);
        }
        rejection
    }
}

/// Separates a stored error from its job's own limit on attempts, if it has one.
#[must_use]
pub fn split_attempt_limit(error: &str) -> (&str, Option<u32>) {
    let parts = error.rsplit_once(ATTEMPT_LIMIT_MARK).and_then(|(rest, limit)| Some((rest, limit.parse().ok()?)));
    parts.map_or((error, None), |(rest, limit)| (rest, Some(limit)))
}
