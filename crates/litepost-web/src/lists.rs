//! The lists of waiting events and audit entries: their queries, shared with the pages, and their JSON routes.
//!
//! Invariant: no response holds more than [`LIMIT_MAX`] rows, and one that is cut says so.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Json, Router};
use litepost_core::Seq;
use litepost_store::browse::{
    self, DeadSelection, ListPage, UnroutedListEntry, WaitReason, WaitingEvent, WaitingList, WaitingListPosition,
};
use litepost_store::dead::DeadFilter;
use litepost_store::operations::AuditEntry;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{ApiError, QueryParams};
use crate::files::FileQuery;
use crate::history::{INTERVAL_S, ThroughputHistory};
use crate::selectors::{ListFilter, with_warnings};
use crate::state::AdminState;

const DEFAULT_LIMIT: u32 = 50;
pub(crate) const LIMIT_MAX: u32 = 1_000;

pub(crate) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/api/blocked", get(|admin, query| list_waiting(WaitReason::Blocked, admin, query)))
        .route("/api/scheduled", get(|admin, query| list_waiting(WaitReason::Scheduled, admin, query)))
        .route("/api/unrouted", get(list_unrouted))
        .route("/api/dead/groups", get(list_dead_groups))
        .route("/api/history", get(list_chart_points))
}

/// An empty form field is absent.
pub(crate) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WaitingQuery {
    pub(crate) file: usize,
    pub(crate) destination: String,
    pub(crate) cursor: String,
    pub(crate) limit: Option<u32>,
    /// Only the page of scheduled events has this filter.
    #[serde(skip)]
    pub(crate) kind: String,
}

impl WaitingQuery {
    /// Reads one page of blocked or scheduled events. Fails for an invalid cursor or an unknown destination.
    pub(crate) async fn read(
        &self,
        admin: &AdminState,
        wait_reason: WaitReason,
    ) -> Result<ListPage<WaitingEvent, WaitingListPosition>, ApiError> {
        let start_after = if self.cursor.is_empty() {
            Some(WaitingListPosition::default())
        } else {
            WaitingListPosition::parse(&self.cursor)
        };
        let start_after = start_after.ok_or_else(|| {
            ApiError::new(StatusCode::BAD_REQUEST, "the cursor is not valid", "pass next_cursor of the previous page")
                .on_page("This page of the list does not exist.")
        })?;

        // `warnings` reports an unknown destination only for an empty list, so claim that there are no rows.
        let row_count = 0;
        let filter = ListFilter::Destination(self.destination.clone());
        if let Some(warning) = filter.warnings(admin, self.file, row_count).await.pop() {
            return Err(ApiError::not_found(warning));
        }

        let (destination, kind) = (non_empty(&self.destination), non_empty(&self.kind));
        let limit = self.limit.unwrap_or(DEFAULT_LIMIT).clamp(1, LIMIT_MAX);
        admin
            .read(self.file, move |snapshot| {
                // The check above also accepts a name that is left only in the audit log.
                if let Some(name) = &destination
                    && !litepost_store::operations::destinations(snapshot)?.contains(name)
                {
                    return Err(litepost_store::StoreError::UnknownDestination { destination: name.as_str().into() });
                }
                let list =
                    WaitingList { kind: kind.as_deref(), ..WaitingList::new(wait_reason, destination.as_deref()) };
                browse::waiting(snapshot, list, &start_after, limit)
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
    /// Reads one page of the events that no destination takes.
    pub(crate) async fn read(&self, admin: &AdminState) -> Result<ListPage<UnroutedListEntry, Seq>, ApiError> {
        let topic = non_empty(&self.topic);
        let start_after = Seq(self.after);
        let limit = self.limit.unwrap_or(DEFAULT_LIMIT).clamp(1, LIMIT_MAX);
        admin.read(self.file, move |snapshot| browse::unrouted(snapshot, topic.as_deref(), start_after, limit)).await
    }
}

/// The newest entries of the audit log.
pub(crate) struct AuditTail {
    /// Oldest first.
    pub(crate) entries: Vec<AuditEntry>,
    /// Whether there are older ones.
    pub(crate) has_more: bool,
}

impl AuditTail {
    /// Reads at most `limit` entries of a destination, or of all if its name is empty.
    pub(crate) async fn read(admin: &AdminState, file: usize, destination: &str, limit: u32) -> Result<Self, ApiError> {
        let destination = non_empty(destination);
        let mut entries =
            admin.read(file, move |snapshot| snapshot.audit_entries(destination.as_deref(), None, limit + 1)).await?;

        let has_more = entries.len() > limit as usize;
        if has_more {
            entries.remove(0);
        }
        Ok(Self { entries, has_more })
    }
}

/// `GET /api/blocked` and `GET /api/scheduled`.
async fn list_waiting(
    wait_reason: WaitReason,
    State(admin): State<Arc<AdminState>>,
    FileQuery(query): FileQuery<WaitingQuery>,
) -> Result<Json<Value>, ApiError> {
    let page = query.read(&admin, wait_reason).await?;
    let next_cursor = page.next.map(|position| position.to_string());
    Ok(Json(json!({ "events": page.rows, "total": page.total, "next_cursor": next_cursor })))
}

/// `GET /api/unrouted`.
async fn list_unrouted(
    State(admin): State<Arc<AdminState>>,
    FileQuery(query): FileQuery<UnroutedQuery>,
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

/// `GET /api/dead/groups`: the groups of the dead letters that were neither replayed nor discarded.
async fn list_dead_groups(
    State(admin): State<Arc<AdminState>>,
    FileQuery(query): FileQuery<GroupsQuery>,
) -> Result<Json<Value>, ApiError> {
    let filter = DeadFilter { destination: non_empty(&query.destination), done: Some(false), ..DeadFilter::default() };
    let selection = DeadSelection { filter, same_error_as: None };
    let dead_groups = admin.read(query.file, move |snapshot| selection.groups(snapshot)).await?;

    let mut warnings =
        ListFilter::Destination(query.destination).warnings(&admin, query.file, dead_groups.groups.len()).await;
    let ungrouped_count = dead_groups.total - dead_groups.groups.iter().map(|group| group.count).sum::<i64>();
    if ungrouped_count > 0 {
        warnings.push(format!("the groups leave out {ungrouped_count} of the dead letters; /api/dead lists them all"));
    }
    Ok(Json(with_warnings(json!(dead_groups), warnings)))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HistoryQuery {
    destination: String,
}

/// `GET /api/history`.
async fn list_chart_points(
    Extension(history): Extension<Arc<ThroughputHistory>>,
    QueryParams(query): QueryParams<HistoryQuery>,
) -> Json<Value> {
    Json(json!({ "interval_seconds": INTERVAL_S, "points": history.points(non_empty(&query.destination).as_deref()) }))
}
