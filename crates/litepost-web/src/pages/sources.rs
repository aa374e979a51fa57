//! The totals of each replica that has many source files. The overview lists such a file only if it needs attention.

use std::collections::BTreeMap;

use litepost_relay::replica::ReplicaProgress;
use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, number};
use crate::state::OutboxStatus;

const TOTALS: HtmlTable<8> = HtmlTable(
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
    sources: i64,
    following: i64,
    troubled: i64,
    progress: ReplicaProgress,
}

/// By the replica's name.
pub(super) struct ReplicaTotals<'a>(BTreeMap<&'a str, ReplicaTotal>);

/// Whether a file cannot be read, or its `replica` has a problem.
pub(super) fn needs_attention(file: &OutboxStatus, replica: &str, freshness_ms: i64) -> bool {
    let mut own = file.destinations().filter(|found| found.destination == replica);
    file.error.is_some() || own.any(|found| !file.findings(found, freshness_ms).is_empty())
}

impl<'a> ReplicaTotals<'a> {
    pub(super) fn of(files: &'a [OutboxStatus], freshness_ms: i64) -> Self {
        let mut totals = BTreeMap::<&str, ReplicaTotal>::new();
        for (file, name) in files.iter().flat_map(|file| file.replicated_by.iter().map(move |name| (file, name))) {
            let (total, is_troubled) = (totals.entry(name).or_default(), needs_attention(file, name, freshness_ms));
            total.sources += 1;
            total.troubled += i64::from(is_troubled);
            if let Some(replica) = file.replicas.iter().find(|replica| replica.progress.destination == *name) {
                total.following += i64::from(!is_troubled && !replica.progress.copying);
                total.progress.add(&replica.progress);
            }
        }
        totals.retain(|_, total| total.sources > 1);
        Self(totals)
    }

    /// Whether `destination` is one of these replicas.
    pub(super) fn has(&self, destination: &str) -> bool {
        self.0.contains_key(destination)
    }

    pub(super) fn section(&self) -> Markup {
        html! {
            div id="sources" data-live {
                @if !self.0.is_empty() { h2 { "Sources" } (TOTALS.render(&html! { @for (name, total) in &self.0 { (row(name, total)) } })) }
            }
        }
    }
}

fn row(name: &str, ReplicaTotal { sources, following, troubled, progress }: &ReplicaTotal) -> Markup {
    let count = |value: u64| number(i64::try_from(value).unwrap_or(i64::MAX));
    let cells = [
        name.to_owned(),
        number(*sources),
        number(*following),
        number(sources - following - troubled),
        number(*troubled),
        count(progress.rows_copied),
        count(progress.pending_changes),
        age(progress.lag_ms),
    ];
    html! { tr { (TOTALS.cells(cells.map(|text| html! { (text) }))) } }
}
