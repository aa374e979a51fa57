//! The totals of each replica that has many source files. The overview lists such a file only if it needs attention.

use std::collections::BTreeMap;

use litepost_relay::replica::ReplicaProgress;
use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, format_number};
use crate::state::OutboxStatus;

const TOTALS_TABLE: HtmlTable<8> = HtmlTable(
    "Sources",
    [
        ("Replica", ""),
        ("Sources", "number"),
        ("Following", "number"),
        ("To be copied", "number"),
        ("Need attention", "number"),
        ("Rows copied", "number"),
        ("Pending changes", "number"),
        ("Longest lag", "number"),
    ],
);

#[derive(Default)]
struct ReplicaTotal {
    source_count: i64,
    following_count: i64,
    unhealthy_count: i64,
    progress: ReplicaProgress,
}

/// By the replica's name.
pub(super) struct ReplicaTotals<'a> {
    by_name: BTreeMap<&'a str, ReplicaTotal>,
}

/// Whether a file cannot be read, or its `replica` has a problem.
pub(super) fn needs_attention(file: &OutboxStatus, replica: &str, freshness_ms: i64) -> bool {
    let mut replica_statuses = file.destinations().filter(|status| status.destination == replica);
    file.error.is_some() || replica_statuses.any(|status| !file.findings(status, freshness_ms).is_empty())
}

impl<'a> ReplicaTotals<'a> {
    /// Adds up each replica's progress over its source files. Replicas with a single source are left out.
    pub(super) fn of(files: &'a [OutboxStatus], freshness_ms: i64) -> Self {
        let mut totals = BTreeMap::<&str, ReplicaTotal>::new();
        for (file, name) in files.iter().flat_map(|file| file.replicated_by.iter().map(move |name| (file, name))) {
            let total = totals.entry(name).or_default();
            let is_unhealthy = needs_attention(file, name, freshness_ms);
            total.source_count += 1;
            total.unhealthy_count += i64::from(is_unhealthy);

            if let Some(replica) = file.replicas.iter().find(|replica| replica.progress.destination == *name) {
                total.following_count += i64::from(!is_unhealthy && !replica.progress.copying);
                total.progress.add(&replica.progress);
            }
        }

        totals.retain(|_, total| total.source_count > 1);
        Self { by_name: totals }
    }

    /// Whether `destination` is one of these replicas.
    pub(super) fn contains(&self, destination: &str) -> bool {
        self.by_name.contains_key(destination)
    }

    pub(super) fn render_section(&self) -> Markup {
        html! {
            div id="sources" data-live {
                @if !self.by_name.is_empty() {
                    h2 { "Sources" }
                    (TOTALS_TABLE.render(&html! {
                        @for (name, total) in &self.by_name { (render_total_row(name, total)) }
                    }))
                }
            }
        }
    }
}

fn render_total_row(name: &str, total: &ReplicaTotal) -> Markup {
    let ReplicaTotal { source_count, following_count, unhealthy_count, progress } = total;
    let uncopied_count = source_count - following_count - unhealthy_count;
    let format_u64 = |value: u64| format_number(i64::try_from(value).unwrap_or(i64::MAX));

    let cells = [
        name.to_owned(),
        format_number(*source_count),
        format_number(*following_count),
        format_number(uncopied_count),
        format_number(*unhealthy_count),
        format_u64(progress.rows_copied),
        format_u64(progress.pending_changes),
        age(progress.lag_ms),
    ];
    html! { tr { (TOTALS_TABLE.cells(cells.map(|text| html! { (text) }))) } }
}
