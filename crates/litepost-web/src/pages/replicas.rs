//! The table of replicas: how far the copy is, and how far each lags.

use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, badge, format_number};
use crate::named_outbox::NamedOutbox;
use crate::state::ReplicaStatus;

const REPLICAS_TABLE: HtmlTable<6> = HtmlTable(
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

/// A section for these replicas, each with its outbox; empty if there are none.
pub(super) fn render_section<'a>(replicas: impl Iterator<Item = (&'a NamedOutbox, &'a ReplicaStatus)>) -> Markup {
    let rows: Vec<Markup> = replicas.map(|(outbox, replica)| render_replica_row(outbox, replica)).collect();
    html! {
        div id="replicas" data-live {
            @if !rows.is_empty() { h2 { "Replication" } (REPLICAS_TABLE.render(&html! { @for row in &rows { (row) } })) }
        }
    }
}

fn render_replica_row(outbox: &NamedOutbox, ReplicaStatus { progress, phase, .. }: &ReplicaStatus) -> Markup {
    let format_u64 = |value: u64| format_number(i64::try_from(value).unwrap_or(i64::MAX));
    let copied_of_total =
        |copied: u64, total: u64| html! { @if progress.copying { (format_u64(copied)) " of " } (format_u64(total)) };

    let no_css_class = "";
    let cells = [
        outbox.destination_link(&progress.destination),
        badge(no_css_class, phase),
        copied_of_total(progress.tables_copied as u64, progress.tables as u64),
        copied_of_total(progress.rows_copied, progress.rows_total),
        html! { (format_u64(progress.pending_changes)) },
        html! { (age(progress.lag_ms)) },
    ];
    html! { tr { (REPLICAS_TABLE.cells(cells)) } }
}
