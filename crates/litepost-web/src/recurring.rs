//! This relay's recurring events: their state, and the event that runs one now.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use litepost_relay::recurring::RecurringStatus;
use litepost_store::clock::wall;
use litepost_store::operations::RecurringOccurrence;
use serde_json::{Value, json};

use crate::config_view::ConfigView;
use crate::error::ApiError;
use crate::state::AdminState;

/// The recurring events of one outbox, in the order of the configuration. An outbox without any is not opened.
pub(crate) async fn read_statuses(config: &ConfigView, file_index: usize) -> Result<Vec<RecurringStatus>, ApiError> {
    let events = config.recurring(file_index);
    if events.is_empty() {
        return Ok(Vec::new());
    }
    crate::state::read(config, file_index, move |snapshot| {
        // An event's outlook is its status, including when it occurs next.
        events.iter().map(|event| event.outlook(Some(snapshot), wall())).collect()
    })
    .await
}

/// `GET /api/recurring`.
pub(crate) async fn list(State(admin): State<Arc<AdminState>>) -> Result<Json<Value>, ApiError> {
    let mut statuses = Vec::new();
    for file_index in 0..admin.shown.sources().len() {
        statuses.extend(read_statuses(&admin.shown, file_index).await?);
    }
    Ok(Json(json!({ "recurring": statuses })))
}

/// Builds an unscheduled occurrence of a recurring event, and returns it with the index of its outbox. `name` is either
/// `app.name`, or a name in the outbox at `file_index`.
pub(crate) fn extra_occurrence(
    config: &ConfigView,
    file_index: usize,
    name: &str,
) -> Result<(usize, RecurringOccurrence), ApiError> {
    let find_in_outbox = |index: usize| {
        let events = config.recurring(index);
        let event =
            events.iter().find(|event| event.full_name() == name || (index == file_index && event.name() == name))?;
        Some((index, event.extra_occurrence(wall())))
    };

    match (0..config.sources().len()).find_map(find_in_outbox) {
        Some((index, Some(occurrence))) => Ok((index, occurrence)),
        Some((_, None)) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("the recurring event {name} is disabled"),
            "set `enabled`, and reload the relay",
        )),
        None => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("outbox {file_index} has no recurring event {name:?}"),
            "write APP.NAME; /api/recurring lists them",
        )),
    }
}
