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
pub(crate) async fn outlooks(shown: &ConfigView, file: usize) -> Result<Vec<RecurringStatus>, ApiError> {
    let details = shown.details(file);
    if details.recurring.is_empty() {
        return Ok(Vec::new());
    }
    crate::state::read(shown, file, move |state| {
        details.recurring.iter().map(|one| one.outlook(Some(state), wall())).collect()
    })
    .await
}

/// `GET /api/recurring`.
pub(crate) async fn list(State(admin): State<Arc<AdminState>>) -> Result<Json<Value>, ApiError> {
    let mut rows = Vec::new();
    for file in 0..admin.shown.sources().len() {
        rows.extend(outlooks(&admin.shown, file).await?);
    }
    Ok(Json(json!({ "recurring": rows })))
}

/// An extra occurrence, and the index of its outbox. `name` is either `app.name`, or a name in the outbox `file`.
pub(crate) fn extra_occurrence(
    shown: &ConfigView,
    file: usize,
    name: &str,
) -> Result<(usize, RecurringOccurrence), ApiError> {
    let find = |at: usize| {
        let details = shown.details(at);
        let found =
            details.recurring.iter().find(|one| one.full_name() == name || (at == file && one.name() == name))?;
        Some((at, found.extra_occurrence(wall())))
    };
    match (0..shown.sources().len()).find_map(find) {
        Some((at, Some(occurrence))) => Ok((at, occurrence)),
        Some((_, None)) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("the recurring event {name} is disabled"),
            "set `enabled`, and reload the relay",
        )),
        None => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("outbox {file} has no recurring event {name:?}"),
            "write APP.NAME; /api/recurring lists them",
        )),
    }
}
