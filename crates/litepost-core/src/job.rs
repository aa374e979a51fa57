//! The options that a job declares in its code, which a handler's process reports before it runs the job.

use std::num::NonZeroU32;

use serde::Deserialize;

use crate::{Rejection, RetryHint};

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

    /// Adds the job's delay, unless the call has asked for one, and the job's limit.
    pub(crate) fn apply_to(self, mut rejection: Rejection) -> Rejection {
        if rejection.retry == RetryHint::Policy {
            rejection.retry_after_ms = rejection.retry_after_ms.or(self.retry_delay_ms.map(i64::from));
        }
        rejection.max_attempts = self.max_attempts;
        rejection
    }
}
