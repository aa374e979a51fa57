//! The pipeline against a naive model of what it promises; see also `tests/sim`, which adds everything that fails.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

mod ahead;
mod answers;
mod bisection;
mod congestion;
mod distant;
mod jobs;
mod kept;
mod model;
mod outage;
mod poison;
mod repair;
mod retry_turns;
mod screened;
mod steps;
mod throttle;
mod time;
mod wishes;
mod words;
mod workers;
