//! Runs confirmed actions, and remembers the latest ones.
//!
//! Each confirmation has an id, and ids grow. Invariants: an id starts one action, however often it is sent; an id that is older than
//! a forgotten one is refused; an action goes on when its request ends, and waits for lanes only until its deadline.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::StatusCode;
use litepost_store::clock::wall;
use litepost_store::operations::{Operation, OperationScope};
use maud::{Markup, html};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;

use super::effect::{Effect, side_effects};
use super::{SubmittedForm, scope};
use crate::act::{WaitDeadline, perform};
use crate::error::{ApiError, ErrorCause};
use crate::operations::{OperationRequest, OperationRoute};
use crate::pages::parts::format_count;
use crate::state::AdminState;

const REMEMBERED_ACTIONS_MAX: usize = 256;
/// No call starts while an action waits, so a longer wait needs a person's choice.
const FIRST_WAIT: Duration = Duration::from_secs(60);
/// After this, a pause is stored beside the running calls.
const PAUSE_WAIT: Duration = Duration::from_secs(1);

/// The address to which a form sends one new confirmation of an operation.
pub(crate) fn new_confirmation_url(operation: &str) -> String {
    confirmation_url(operation, new_action_id())
}

pub(super) fn confirmation_url(operation: &str, action_id: u64) -> String {
    format!("/act/{operation}?action={action_id}")
}

fn new_action_id() -> u64 {
    // An address from before a restart must not show the result of a later action.
    static NEXT_ID: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(wall().0.unsigned_abs() * 1_000));
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

#[derive(Clone)]
pub(super) struct ActionRequest {
    pub(super) route: &'static OperationRoute,
    pub(super) operation: OperationRequest,
    /// What it applies to.
    pub(super) subject: String,
    /// The page on which it began.
    pub(super) back: String,
    /// Whether it can succeed only once the running calls have ended.
    pub(super) waits_for_calls: bool,
    actor: String,
}

impl ActionRequest {
    pub(super) fn new(admin: &AdminState, form: SubmittedForm, actor: String) -> Result<Self, ApiError> {
        let SubmittedForm { route, request: operation, back, .. } = form;
        let subject = scope::describe(admin, route, &operation)?;
        let waits_for_calls = !matches!(
            (route.parse)(&operation)?,
            Operation::Pause { .. } | Operation::Resume { scope: OperationScope::Destination, .. }
        );
        Ok(Self { route, operation, subject, back, waits_for_calls, actor })
    }

    /// What the page that follows says about the API's `answer`.
    fn describe_result(&self, answer: &Value) -> Markup {
        let effect = Effect::of(&self.operation, answer);
        let refused_count = i64::try_from(answer["refused"].as_array().map_or(0, Vec::len)).unwrap_or(i64::MAX);
        let is_complete = !effect.is_empty && refused_count == 0;

        html! {
            div role="status" class=(if is_complete { "notice good" } else { "notice warn" }) {
                div {
                    strong { (effect.as_result()) } " This applied to " (self.subject) "."
                    @if answer["cancelled"] == false { " The event is due, the job has started, or it is cancelled already." }
                    @if refused_count > 0 { " To keep the order of each key, this left " (format_count(refused_count, "dead letter")) " open." }
                    @for sentence in side_effects(answer) { " " (sentence) }
                }
                @if let Some(event) = answer["link"].as_str() { a class="button" href=(event) { "View the event" } }
            }
        }
    }
}

pub(super) struct Action {
    pub(super) id: u64,
    pub(super) request: ActionRequest,
    pub(super) deadline: WaitDeadline,
    /// The notice of what was done, or the error. `None` until it has ended.
    pub(super) result: watch::Receiver<Option<Result<Markup, ApiError>>>,
}

impl Action {
    fn start(admin: &Arc<AdminState>, id: u64, request: ActionRequest, wait: Duration) -> Arc<Self> {
        let (result_sender, result) = watch::channel(None);
        let action = Arc::new(Self { id, request, deadline: WaitDeadline::after(wait), result });

        let (admin, running_action) = (Arc::clone(admin), Arc::clone(&action));
        tokio::spawn(async move {
            let Self { request, deadline, .. } = &*running_action;
            let operation =
                OperationRequest { deadline: Some(deadline.clone()), dry_run: false, ..request.operation.clone() };
            let answer = perform(&admin, request.route, operation, &request.actor).await;
            result_sender.send_replace(Some(answer.map(|answer| request.describe_result(&answer))));
        });
        action
    }

    /// Whether its deadline has passed before it got the lanes.
    pub(super) fn has_given_up(&self) -> bool {
        matches!(&*self.result.borrow(), Some(Err(error)) if error.cause == ErrorCause::LaneHeld)
    }
}

#[derive(Default)]
pub(crate) struct ActionLog(Mutex<RememberedActions>);

#[derive(Default)]
struct RememberedActions {
    by_id: BTreeMap<u64, Arc<Action>>,
    newest_forgotten_id: u64,
}

impl ActionLog {
    /// Starts the action, unless one with this id has been started.
    pub(super) fn start_once(
        &self,
        admin: &Arc<AdminState>,
        id: Option<u64>,
        request: ActionRequest,
    ) -> Result<Arc<Action>, ApiError> {
        let id = id.unwrap_or_else(new_action_id);
        let mut actions = self.0.lock();
        if let Some(action) = actions.by_id.get(&id) {
            return Ok(Arc::clone(action));
        }
        if id <= actions.newest_forgotten_id {
            return Err(expired_form_error());
        }

        if actions.by_id.len() == REMEMBERED_ACTIONS_MAX
            && let Some((oldest_id, _)) = actions.by_id.pop_first()
        {
            actions.newest_forgotten_id = oldest_id.max(actions.newest_forgotten_id);
        }
        let wait = if request.waits_for_calls { FIRST_WAIT } else { PAUSE_WAIT };
        Ok(Arc::clone(actions.by_id.entry(id).or_insert(Action::start(admin, id, request, wait))))
    }

    /// Lets an action wait for this long from now. One that has given up starts again.
    pub(super) fn extend(&self, admin: &Arc<AdminState>, id: u64, wait: Duration) -> Result<Arc<Action>, ApiError> {
        let mut actions = self.0.lock();
        let action = actions.by_id.get_mut(&id).ok_or_else(expired_form_error)?;
        action.deadline.set_remaining(wait);
        if action.has_given_up() && !wait.is_zero() {
            *action = Action::start(admin, id, action.request.clone(), wait);
        }
        Ok(Arc::clone(action))
    }

    pub(super) fn find(&self, id: u64) -> Option<Arc<Action>> {
        self.0.lock().by_id.get(&id).cloned()
    }

    /// What the action has done, if it has succeeded.
    pub(crate) fn notice(&self, id: u64) -> Option<Markup> {
        self.find(id)?.result.borrow().clone()?.ok()
    }
}

fn expired_form_error() -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        "this form is too old, and may have been sent before",
        "go back and check the result",
    )
}
