//! What the relay exchanges with a handler's connection beside deliveries, to track its jobs.

use std::sync::Arc;

use litepost_core::MESSAGE_CHARS_MAX;
use litepost_store::jobs::JobReport;
use litepost_store::text::clip;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const PROGRESS_BYTES_MAX: usize = 4 << 10;
const RESULT_BYTES_MAX: usize = 64 << 10;

/// What a handler's process runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandlerKind {
    /// Any function or program. It never touches a job's status.
    Plain,
    /// Jobs, of which those with these names have a hook.
    Jobs(Arc<[String]>),
}

impl HandlerKind {
    /// The names of the jobs that have a hook; `None` if it runs no jobs.
    #[must_use]
    pub fn hooks(&self) -> Option<&Arc<[String]>> {
        match self {
            Self::Plain => None,
            Self::Jobs(hooks) => Some(hooks),
        }
    }
}

/// A handler's connection, between [`super::Sink::prepare_call`] and the delivery.
pub trait HandlerConnection {
    /// What the process for the call runs; `None` if there is no process.
    fn kind(&self) -> Option<HandlerKind>;

    /// Makes the call a tracked one.
    fn track_call(&mut self, channel: Arc<JobChannel>);

    /// No delivery follows, and the connection is kept.
    fn withdraw_call(&mut self);
}

/// Carries a tracked call's reports to the relay, and the request to stop to the call.
#[derive(Debug, Default)]
pub struct JobChannel {
    pub(crate) report: watch::Sender<JobReport>,
    /// Cancelled once the job is to stop.
    pub stop: CancellationToken,
}

impl JobChannel {
    /// Replaces the progress, unless it is too large.
    pub fn set_progress(&self, json: &str) {
        if self.is_within_limit("progress", json, PROGRESS_BYTES_MAX) {
            self.report.send_modify(|report| report.progress = Some(json.to_owned()));
        }
    }

    /// Sets the result, unless it is too large.
    pub fn set_result(&self, json: &str) {
        if self.is_within_limit("result", json, RESULT_BYTES_MAX) {
            self.report.send_modify(|report| report.result = Some(json.to_owned()));
        }
    }

    /// Records why a progress or the result was not stored.
    pub fn set_problem(&self, message: &str) {
        self.report.send_modify(|report| report.problem = Some(clip(message, MESSAGE_CHARS_MAX)));
    }

    fn is_within_limit(&self, name: &str, json: &str, bytes_max: usize) -> bool {
        let bytes = json.len();
        if bytes > bytes_max {
            self.set_problem(&format!("the {name} was not stored: it has {bytes} bytes, and the limit is {bytes_max}"));
        }
        bytes <= bytes_max
    }
}
