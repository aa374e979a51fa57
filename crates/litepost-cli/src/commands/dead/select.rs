//! Which dead letters a command is about.

use clap::Args;
use litepost_core::Millis;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{DeadLetters, Selector};

use crate::args::Where;
use crate::failure::Failure;
use crate::{flags, hands};

/// Dead letters, by number or by what they have in common.
#[derive(Clone, Debug, Args)]
pub(super) struct Select {
    /// Dead letter IDs, from `litepost dead list`
    #[arg(value_name = "ID")]
    ids: Vec<i64>,
    #[command(flatten)]
    pub(super) by: By,
    /// Select only dead letters with the same error as this one
    #[arg(long, value_name = "ID")]
    same_error_as: Option<i64>,
    /// Select all dead letters
    #[arg(long)]
    all: bool,
}

/// What dead letters have in common.
#[derive(Clone, Debug, Args)]
pub(super) struct By {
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
    #[arg(long, value_name = "TIME", value_parser = flags::past)]
    since: Option<Millis>,
    /// Dead-lettered before this time
    #[arg(long, value_name = "TIME", value_parser = flags::past)]
    until: Option<Millis>,
}

impl By {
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
    pub(super) fn check(&self, place: &Where) -> Result<(), Failure> {
        if self.is_empty() { Ok(()) } else { hands::check(place, Selector::Dead(&self.filter())) }
    }

    fn is_empty(&self) -> bool {
        self.filter() == DeadFilter::default()
    }
}

impl Select {
    pub(super) fn letters(&self) -> DeadLetters {
        let filter = DeadFilter { ids: self.ids.clone(), ..self.by.filter() };
        DeadLetters { filter, same_error_as: self.same_error_as, all: self.all }
    }

    pub(super) fn names_ids(&self) -> bool {
        !self.ids.is_empty() || self.same_error_as.is_some()
    }
}
