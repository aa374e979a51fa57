//! The section of an event's page that shows a tracked job's status, and cancels or stops the job.

use std::sync::Arc;

use litepost_store::jobs::{self, JobState, JobStatus};
use litepost_store::{Snapshot, clock};
use maud::{Markup, html};

use super::{facts, operation_form, when};
use crate::error::ApiError;
use crate::named_outbox::NamedOutbox;
use crate::state::AdminState;

/// The section for the event with this id; `None` if it is not a tracked job.
pub(super) async fn read_section(
    admin: &Arc<AdminState>,
    outbox: &NamedOutbox,
    id: &str,
) -> Result<Option<Markup>, ApiError> {
    let owned_id = id.to_owned();
    let status = admin
        .read(outbox.index, move |snapshot: &dyn Snapshot| jobs::status(snapshot.stored(), &owned_id, clock::wall()));
    Ok(status.await?.map(|status| render_section(outbox, id, status)))
}

fn render_section(outbox: &NamedOutbox, id: &str, status: JobStatus) -> Markup {
    let action = match status.state {
        JobState::Scheduled | JobState::Waiting | JobState::Retrying => {
            operation_form("outbox/cancel", &[outbox.field(), ("id", id)], &html! {}, "Cancel…")
        }
        JobState::Running if !status.stopping => {
            operation_form("outbox/cancel", &[outbox.field(), ("id", id), ("stop", "true")], &html! {}, "Stop…")
        }
        _ => html! {},
    };
    let rows = [
        ("State", status.describe_state()),
        ("Updated", when(status.updated_at.0)),
        ("Progress", status.progress.unwrap_or_default()),
        ("Result", status.result.unwrap_or_default()),
        ("Error", status.error.unwrap_or_default()),
    ];

    html! {
        h2 { "Job" }
        (facts(&rows))
        (action)
    }
}
