//! The harness for tests of the `litepost` binary: a [`Project`] folder, and a running [`Relay`].
//!
//! Invariant: nothing outlives its test. The folder is deleted and the process is killed when they are dropped.

mod project;
mod relay;

pub use project::{Answer, Project};
pub use relay::Relay;
