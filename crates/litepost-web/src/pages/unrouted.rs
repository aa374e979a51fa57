//! The overview's table of events that no destination takes.
//!
//! Invariant: it is absent when there are none; topics are escaped like all text from events.

use maud::{Markup, html};

use super::age;
use crate::state::{Looked, wall};

pub(super) fn section(files: &[Looked]) -> Markup {
    let summaries = || files.iter().filter_map(|file| Some((file, file.set_aside.as_ref()?)));
    let now = wall();
    html! {
        @if summaries().any(|(_, summary)| !summary.unrouted.is_empty()) {
            h2 { "Unrouted events" }
            p class="warn" { "No destination takes these events. Add their topics to a destination to deliver them." }
            div class="scroll" tabindex="0" role="region" aria-label="Unrouted events" {
                table id="unrouted" {
                    thead { tr {
                        th scope="col" { "Topic" } th scope="col" { "Outbox" } th scope="col" class="number" { "Events" }
                        th scope="col" { "First deleted" }
                    } }
                    tbody { @for (file, summary) in summaries() { @for topic in &summary.unrouted { tr {
                        th scope="row" { (topic.topic) } td { code { (file.database) } } td class="number" { (topic.events) }
                        td {
                            @if summary.needs_migration { "never; they stop pruning until " code { "litepost migrate" } " is run" }
                            @else if let Some(at) = topic.expires_at { "in " (age(at.since(now).max(0))) }
                            @else { "never" }
                        }
                    } } } }
                }
            }
        }
    }
}
