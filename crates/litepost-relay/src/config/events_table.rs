//! Checks the keys of a SQL destination that stores events as rows.
//!
//! Invariant: a destination either executes statements or stores events, and one that stores events keeps a ledger.

use super::problem::{ConfigProblem, Span};
use super::spec::TargetSpec;
use super::words::Dedupe;

/// Reports the keys that conflict with `events_table`, and an unusable name.
pub(super) fn check(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    let Some(events_table) = &target.events.events_table else { return };
    let mut report_conflict = |key: &str, span: Option<Span>, hint: &str| {
        problems.push(
            events_table
                .error(format!("{} cannot have both events_table and {key}", target.path))
                .label("stores events as rows")
                .also(span, "conflicts with this")
                .hint(hint),
        );
    };

    if let Some(first_table) = target.tables.first() {
        report_conflict(
            "tables",
            first_table.span.clone(),
            "use one destination for statements and another for events",
        );
    }
    if let Some(writer_class) = &target.writer_class {
        report_conflict(
            "writer_class",
            writer_class.span.clone(),
            "use a built-in type such as \"sqlite\" or \"postgres\"",
        );
    }

    let delivery_keys = &target.level.delivery;
    let hint = "remove it; the ledger stores each event exactly once";
    if let Some(dedupe) = delivery_keys.dedupe.as_ref().filter(|dedupe| dedupe.value != Dedupe::Ledger) {
        report_conflict("dedupe", dedupe.span.clone(), hint);
    }
    if let Some(inject) = &delivery_keys.inject_outbox_seq {
        report_conflict("inject_outbox_seq", inject.span.clone(), hint);
    }

    if events_table.value.split('.').count() > 2 || events_table.value.split('.').any(str::is_empty) {
        let message = format!("{}: expected \"table\" or \"schema.table\"", events_table.key);
        problems.push(events_table.error(message).label("this name"));
    }
}
