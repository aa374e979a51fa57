//! The table of replicas: how far the copy is, and how far each lags.

use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, badge, destination_link, number};
use crate::state::ReplicaStatus;

const REPLICAS: HtmlTable<6> = HtmlTable(
    "Replicas",
    [
        ("Replica", ""),
        ("Phase", ""),
        ("Tables", "number"),
        ("Rows copied", "number"),
        ("Pending changes", "number"),
        ("Lag", "number"),
    ],
);

/// A section for these replicas, each with the index of its outbox file; empty if there are none.
pub(super) fn section<'a>(replicas: impl Iterator<Item = (usize, &'a ReplicaStatus)>) -> Markup {
    let rows: Vec<Markup> = replicas.map(|(file, replica)| row(file, replica)).collect();
    html! {
        div id="replicas" data-live {
            @if !rows.is_empty() { h2 { "Replication" } (REPLICAS.render(&html! { @for row in &rows { (row) } })) }
        }
    }
}

fn row(file: usize, ReplicaStatus { progress: replica, phase, .. }: &ReplicaStatus) -> Markup {
    let count = |value: u64| number(i64::try_from(value).unwrap_or(i64::MAX));
    let of = |done: u64, total: u64| html! { @if replica.copying { (count(done)) " of " } (count(total)) };
    let cells = [
        html! { a href=(destination_link(file, &replica.destination)) { (replica.destination) } },
        badge("", phase),
        of(replica.tables_copied as u64, replica.tables as u64),
        of(replica.rows_copied, replica.rows_total),
        html! { (count(replica.pending_changes)) },
        html! { (age(replica.lag_ms)) },
    ];
    html! { tr { (REPLICAS.cells(cells)) } }
}
