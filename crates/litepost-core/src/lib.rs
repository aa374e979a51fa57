//! The core of litepost, without I/O: events, their outcomes, and every decision about their delivery.
//!
//! This crate uses no SQLite, network, async runtime, clock or source of randomness: time and random numbers are arguments, and decisions
//! are return values. The relay drives the pipeline with tokio, and the simulator drives the same code with thousands of seeds.

mod applied;
#[doc(hidden)]
pub mod change;
mod event;
mod filter;
mod headers;
mod hint;
mod inline;
mod job;
mod lanes;
mod outcome;
pub mod pipeline;
mod ranges;
mod retry;
pub mod statement;
mod stop;
mod units;

pub use applied::{AppliedEvents, FormerLaneWatermarks};
pub use event::{Event, EventRef, LogChunk, Payload};
pub use filter::{
    DEAD_JOB_TOPIC, HeaderFilter, INTERNAL_TOPIC_PREFIX, REPLICATION_TOPIC, TopicFilter, TopicPattern,
    TopicPatternError, is_for, is_internal_topic, is_statement,
};
pub use headers::{header_text, headers};
pub use hint::{Argument, DbDirTest, Hint, HintPiece, HintScope, HintSpan, OutboxFlag, quoted};
pub use inline::InlineStr;
#[doc(hidden)]
pub use job::JobOptions;
pub use lanes::{Lane, LaneAssignment, Ordering, OrderingGroup, OrderingGroupKind, fnv1a, key_hash, line_hash};
pub use litepost_macros::hint;
pub use outcome::{
    DeadReason, EventError, MESSAGE_CHARS_MAX, Outcome, Rejection, RetryHint, Unavailable, UnavailableKind,
};
pub use pipeline::{Pipeline, PipelineConfig};
pub use ranges::SeqRanges;
pub use retry::{BreakerPolicy, RetryPolicy};
pub use statement::{BindValue, Statement, StatementError};
pub use stop::StopReason;
pub use units::{ClockReading, Millis, Seq};
