//! The page that shows what an operation will do: a sentence, a short table, and the form that confirms it.

use std::sync::Arc;

use litepost_core::Seq;
use litepost_store::dead::ReplayPreview;
use litepost_store::operations::SkipTiming;
use litepost_store::{Snapshot, search};
use maud::{Markup, html};
use serde_json::{Value, json};
use similar::{ChangeTag, TextDiff};

use super::effect::{Effect, side_effects};
use super::fields::{FormFields, only_what_was_shown};
use super::{SubmittedForm, new_confirmation_url, refusals, scope};
use crate::act::perform;
use crate::auth::csrf;
use crate::error::ApiError;
use crate::events::{compact, position, pretty};
use crate::operations::OperationRequest;
use crate::pages::page;
use crate::pages::parts::{HtmlTable, clip, format_count, format_number, notices, relative_time, text_or_dash};
use crate::state::AdminState;

/// Rows of a table.
const ROWS_MAX: usize = 10;
/// Enough of a payload for a table's cell.
const PAYLOAD_BYTES_MAX: usize = 2_000;

const LETTERS_TABLE: HtmlTable<4> =
    HtmlTable("Dead letters", [("Topic", "text"), ("Reason", ""), ("Types", "wide"), ("Dead letters", "number")]);
const EVENTS_TABLE: HtmlTable<5> =
    HtmlTable("Events", [("Event", ""), ("Type", "text"), ("Key", "text"), ("Payload", "wide"), ("Due", "")]);
/// Has no payload, because a payload from the configuration can contain secrets.
const OCCURRENCE_TABLE: HtmlTable<3> = HtmlTable("Occurrence", [("Name", "text"), ("Topic", "text"), ("Type", "wide")]);

pub(super) async fn render(admin: &Arc<AdminState>, form: SubmittedForm) -> Result<Markup, ApiError> {
    let SubmittedForm { route, ref request, ref back, .. } = form;
    let subject = scope::describe(admin, route, request)?;
    let answer = dry_run(admin, &form, request.timing).await?;
    let effect = Effect::of(request, &answer);
    let warnings: Vec<String> = serde_json::from_value(answer["warnings"].clone()).unwrap_or_default();

    let mut fields = form.fields.clone();
    fields.push(("back".into(), back.clone()));
    let mut confirmed_fields = only_what_was_shown(route, fields.clone(), &answer);
    confirmed_fields.extend(request.timing.map(timing_field));

    let body = html! {
        p class="lead" { (route.summary) "." }
        p role="status" { strong { (effect.as_plan()) } " This applies to " (subject) "." }
        (notices(&warnings))
        (render_table(admin, request, &answer).await?)
        @if let Some(diff) = answer["diff"].as_object() { @for (name, both) in diff { (difference(name, both)) } }
        (notices(&side_effects(&answer)))
        (refusals::render(route, &fields, &answer))
        (offer_scheduled(admin, &form, &fields).await?)
        @if effect.is_empty { p { a class="button" href=(back) { "Go back" } } } @else {
            form method="post" action=(new_confirmation_url(route.name)) {
                (hidden_fields(&confirmed_fields))
                input type="hidden" name="confirmed" value="yes";
                label class="wide" { "Reason (for the audit log) " input type="text" name="reason" maxlength="500"; }
                button type="submit" class="go" { "Confirm" }
                a class="button" href=(back) { "Go back" }
            }
        }
    };
    Ok(page("", "Preview", &body))
}

async fn dry_run(admin: &Arc<AdminState>, form: &SubmittedForm, timing: Option<SkipTiming>) -> Result<Value, ApiError> {
    perform(admin, form.route, OperationRequest { dry_run: true, timing, ..form.request.clone() }, /* actor */ "").await
}

/// The fields of a form that continues another.
pub(super) fn hidden_fields(fields: &FormFields) -> Markup {
    html! {
        input type="hidden" name="csrf" value=(csrf());
        @for (name, value) in fields.iter().filter(|(name, _)| name != "reason") { input type="hidden" name=(name) value=(value); }
    }
}

fn timing_field(timing: SkipTiming) -> (String, String) {
    ("timing".into(), json!(timing).to_string())
}

/// If a skip of the due events leaves scheduled ones, offers a preview of those.
async fn offer_scheduled(
    admin: &Arc<AdminState>,
    form: &SubmittedForm,
    fields: &FormFields,
) -> Result<Markup, ApiError> {
    let Some(SkipTiming::DueBy(time)) = form.request.timing else { return Ok(html! {}) };
    let timing = SkipTiming::ScheduledAfter(time);
    let scheduled_count = skipped_seqs(&dry_run(admin, form, Some(timing)).await?).len();
    let events = format_count(i64::try_from(scheduled_count).unwrap_or(i64::MAX), "scheduled event");

    Ok(html! { @if scheduled_count > 0 {
        div class="notice warn" {
            div { "This leaves " (events) " alone." }
            form method="post" action={ "/act/" (form.route.name) } {
                (hidden_fields(&[&fields[..], &[timing_field(timing)]].concat()))
                button type="submit" { "Skip the " (events) " instead…" }
            }
        }
    } })
}

fn skipped_seqs(answer: &Value) -> Vec<Seq> {
    answer["skipped"].as_array().into_iter().flatten().filter_map(Value::as_i64).map(Seq).collect()
}

/// The dead letters or events that the operation takes, if it takes any.
async fn render_table(admin: &AdminState, request: &OperationRequest, answer: &Value) -> Result<Markup, ApiError> {
    if let Some(letters) = answer["replayed"].as_array().or(answer["discarded"].as_array()) {
        let ids = letters.iter().filter_map(|letter| letter["dead_id"].as_i64()).collect();
        return render_letters(admin, request.file, ids, /* is_replay */ answer["replayed"].is_array()).await;
    }
    if answer["enqueued"].is_object() {
        let occurrence = &request.occurrence;
        let cells = [&occurrence.name, &occurrence.topic, &occurrence.kind].map(|text| text_or_dash(Some(text)));
        return Ok(OCCURRENCE_TABLE.render(&html! { tr { (OCCURRENCE_TABLE.cells(cells)) } }));
    }

    let seqs = match request.id.clone().filter(|_| answer["cancelled"] == true) {
        // An id that is a number would be taken for a position, and a job's status can outlast its event.
        Some(id) if id.parse::<i64>().is_err() => Vec::from_iter(position(admin, request.file, id).await.map(Seq)),
        _ => skipped_seqs(answer),
    };
    render_events(admin, request.file, seqs).await
}

/// The dead letters by topic and reason.
async fn render_letters(admin: &AdminState, file: usize, ids: Vec<i64>, is_replay: bool) -> Result<Markup, ApiError> {
    let mut preview = ReplayPreview::default();
    let preview = admin.read(file, move |snapshot| preview.add(snapshot, ids).map(|()| preview)).await?;
    let groups = preview.groups();

    let rows = html! { @for group in groups.iter().take(ROWS_MAX) { tr { (LETTERS_TABLE.cells([
        text_or_dash(Some(&group.topic)),
        html! { (group.reason) },
        html! {
            (group.list_types().as_deref().unwrap_or("-"))
            @if group.not_due > 0 && is_replay { small { (group.not_due) " not due yet, and not sent before then" } }
        },
        html! { (format_number(group.events)) },
    ])) } } };
    Ok(html! { @if !groups.is_empty() { (LETTERS_TABLE.render(&rows)) (omitted_rows(groups.len(), "more group")) } })
}

async fn render_events(admin: &AdminState, file: usize, seqs: Vec<Seq>) -> Result<Markup, ApiError> {
    if seqs.is_empty() {
        return Ok(html! {});
    }

    let (outbox, event_count) = (admin.outbox(file), seqs.len());
    let read_bodies = move |snapshot: &dyn Snapshot| {
        seqs.iter()
            .take(ROWS_MAX)
            .map(|seq| search::body(snapshot, *seq, PAYLOAD_BYTES_MAX))
            .collect::<Result<Vec<_>, _>>()
    };
    let bodies = admin.read(file, read_bodies).await?;

    let rows = html! { @for body in bodies.iter().flatten() { tr { (EVENTS_TABLE.cells([
        outbox.event_link(body.event.seq),
        text_or_dash(Some(&body.event.kind)),
        text_or_dash(body.event.key.as_deref()),
        html! { (clip(&pretty(&body.payload))) },
        relative_time(body.deliver_after.unwrap_or(body.event.created_at).0),
    ])) } } };
    Ok(html! { (EVENTS_TABLE.render(&rows)) (omitted_rows(event_count, "more event")) })
}

fn omitted_rows(row_count: usize, noun: &str) -> Markup {
    let omitted_count = i64::try_from(row_count.saturating_sub(ROWS_MAX)).unwrap_or(i64::MAX);
    html! { @if omitted_count > 0 { p { "And " (format_count(omitted_count, noun)) "." } } }
}

/// The old and the new text of an edit, line by line.
fn difference(name: &str, both: &Value) -> Markup {
    let (old, new) = (both["old"].as_str().unwrap_or_default(), both["new"].as_str().unwrap_or_default());
    let broken = name == "payload" && compact(old).is_some() && compact(new).is_none();
    html! {
        h2 { "Changes to the " (name) }
        @if broken { p role="alert" class="bad" { "The old payload is JSON and the new one is not." } }
        pre class="diff" tabindex="0" { @for change in TextDiff::from_lines(old, new).iter_all_changes() {
            @let line = change.value().trim_end_matches('\n');
            @match change.tag() {
                ChangeTag::Delete => del { "- " (line) },
                ChangeTag::Insert => ins { "+ " (line) },
                ChangeTag::Equal => span { "  " (line) },
            }
        } }
    }
}
