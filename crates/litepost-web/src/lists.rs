//! The lists of blocked, scheduled and unrouted events: their queries, shared with the pages, and their JSON routes.
//!
//! Invariant: no response holds more than [`LIMIT_MAX`] rows.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Json, Router};
use litepost_core::Seq;
use litepost_store::browse::{
    self, DeadSelection, ListPage, UnroutedListEntry, WaitReason, WaitingEvent, WaitingListPosition,
};
use litepost_store::dead::DeadFilter;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{ApiError, QueryParams};
use crate::history::{INTERVAL_S, ThroughputHistory};
use crate::selectors::{ListFilter, with_warnings};
use crate::state::AdminState;

const LIMIT: u32 = 50;
const LIMIT_MAX: u32 = 1_000;

pub(crate) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/api/blocked", get(|admin, query| waiting(WaitReason::Blocked, admin, query)))
        .route("/api/scheduled", get(|admin, query| waiting(WaitReason::Scheduled, admin, query)))
        .route("/api/unrouted", get(unrouted))
        .route("/api/dead/groups", get(dead_groups))
        .route("/api/history", get(history))
}

/// An empty form field is absent.
pub(crate) fn given(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WaitingQuery {
    pub(crate) file: usize,
    pub(crate) destination: String,
    pub(crate) cursor: String,
    pub(crate) limit: Option<u32>,
    /// Set by the redirect after "Retry now".
    pub(crate) done: bool,
}

impl WaitingQuery {
    pub(crate) async fn read(
        &self,
        admin: &AdminState,
        wait: WaitReason,
    ) -> Result<ListPage<WaitingEvent, WaitingListPosition>, ApiError> {
        let after = if self.cursor.is_empty() {
            Some(WaitingListPosition::default())
        } else {
            WaitingListPosition::parse(&self.cursor)
        };
        let after = after.ok_or_else(|| {
            ApiError::new(StatusCode::BAD_REQUEST, "the cursor is not valid", "pass next_cursor of the previous page")
        })?;
        if let Some(unknown) =
            ListFilter::Destination(self.destination.clone()).warnings(admin, self.file, 0).await.pop()
        {
            return Err(ApiError::not_found(unknown));
        }
        let (destination, limit) = (given(&self.destination), self.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX));
        admin
            .read(self.file, move |snapshot| {
                if let Some(name) = &destination
                    && !litepost_store::operations::destinations(snapshot)?.contains(name)
                {
                    return Err(litepost_store::StoreError::UnknownDestination { destination: name.as_str().into() });
                }
                browse::waiting(snapshot, wait, destination.as_deref(), &after, limit)
            })
            .await
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UnroutedQuery {
    pub(crate) file: usize,
    pub(crate) topic: String,
    pub(crate) after: i64,
    pub(crate) limit: Option<u32>,
}

impl UnroutedQuery {
    pub(crate) async fn read(&self, admin: &AdminState) -> Result<ListPage<UnroutedListEntry, Seq>, ApiError> {
        let (topic, after) = (given(&self.topic), Seq(self.after));
        let limit = self.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
        admin.read(self.file, move |snapshot| browse::unrouted(snapshot, topic.as_deref(), after, limit)).await
    }
}

async fn waiting(
    wait: WaitReason,
    State(admin): State<Arc<AdminState>>,
    QueryParams(query): QueryParams<WaitingQuery>,
) -> Result<Json<Value>, ApiError> {
    let page = query.read(&admin, wait).await?;
    Ok(Json(json!({ "events": page.rows, "total": page.total, "next_cursor": page.next.map(|at| at.to_string()) })))
}

async fn unrouted(
    State(admin): State<Arc<AdminState>>,
    QueryParams(query): QueryParams<UnroutedQuery>,
) -> Result<Json<Value>, ApiError> {
    let page = query.read(&admin).await?;
    let warnings = ListFilter::Topic(query.topic).warnings(&admin, query.file, page.rows.len()).await;
    Ok(Json(with_warnings(json!({ "events": page.rows, "total": page.total, "next_after": page.next }), warnings)))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GroupsQuery {
    file: usize,
    destination: String,
}

async fn dead_groups(
    State(admin): State<Arc<AdminState>>,
    QueryParams(query): QueryParams<GroupsQuery>,
) -> Result<Json<Value>, ApiError> {
    let filter = DeadFilter { destination: given(&query.destination), done: Some(false), ..DeadFilter::default() };
    let selection = DeadSelection { filter, same_error_as: None };
    let found = admin.read(query.file, move |snapshot| selection.groups(snapshot)).await?;
    let warnings = ListFilter::Destination(query.destination).warnings(&admin, query.file, found.groups.len()).await;
    Ok(Json(with_warnings(json!(found), warnings)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HistoryQuery {
    destination: Option<String>,
}

async fn history(
    Extension(history): Extension<Arc<ThroughputHistory>>,
    QueryParams(query): QueryParams<HistoryQuery>,
) -> Json<Value> {
    Json(json!({ "interval_seconds": INTERVAL_S, "points": history.points(query.destination.as_deref()) }))
}
