//! This relay's recurring events: their state, and the event that runs one now.

use std::collections::BTreeMap;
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
/// `app.name`, or the name alone, which must be in `named_file` if the request names a file.
pub(crate) fn extra_occurrence(
    config: &ConfigView,
    named_file: Option<usize>,
    name: &str,
) -> Result<(usize, RecurringOccurrence), ApiError> {
    let find_in_outbox = |index: usize| {
        let is_searched = named_file.is_none_or(|named_index| named_index == index);
        let events = config.recurring(index);
        let event = events.iter().find(|event| event.full_name() == name || (is_searched && event.name() == name))?;
        Some((index, event.extra_occurrence(wall())))
    };
    let mut matches: BTreeMap<usize, _> = (0..config.sources().len()).filter_map(find_in_outbox).collect();
    if matches.is_empty() {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("there is no recurring event {name:?}"),
            "write APP.NAME; /api/recurring lists them",
        )
        .on_page(format!("The configuration no longer has the recurring event {name}.")));
    }

    let index = match named_file.filter(|index| matches.contains_key(index)) {
        Some(index) => index,
        None => crate::files::only_file(&Vec::from_iter(matches.keys().copied()))?,
    };
    let occurrence = matches.remove(&index).flatten().ok_or_else(|| {
        let message = format!("the recurring event {name} is disabled");
        ApiError::new(StatusCode::CONFLICT, message, "set `enabled`, and reload the relay")
    })?;
    Ok((index, occurrence))
}
