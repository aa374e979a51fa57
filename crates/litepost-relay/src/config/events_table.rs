//! Checks the keys of a SQL destination that stores events as rows.
//!
//! Invariant: a destination either executes statements or stores events, and one that stores events keeps a ledger.

use super::problem::{ConfigProblem, Span};
use super::spec::TargetSpec;
use super::words::Dedupe;

/// Reports the keys that conflict with `events_table`, and an unusable name.
pub(super) fn check(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    let Some(table) = &target.events.events_table else { return };
    let mut conflict = |key: &str, span: Option<Span>, hint: &str| {
        problems.push(
            table
                .error(format!("{} cannot have both events_table and {key}", target.path))
                .label("stores events as rows")
                .also(span, "conflicts with this")
                .hint(hint),
        );
    };
    if let Some(first) = target.tables.first() {
        conflict("tables", first.span.clone(), "use one destination for statements and another for events");
    }
    if let Some(class) = &target.writer_class {
        conflict("writer_class", class.span.clone(), "use a built-in type such as \"sqlite\" or \"postgres\"");
    }
    let (keys, hint) = (&target.level.delivery, "remove it; the ledger stores each event exactly once");
    if let Some(dedupe) = keys.dedupe.as_ref().filter(|dedupe| dedupe.value != Dedupe::Ledger) {
        conflict("dedupe", dedupe.span.clone(), hint);
    }
    if let Some(inject) = &keys.inject_outbox_seq {
        conflict("inject_outbox_seq", inject.span.clone(), hint);
    }
    if table.value.split('.').count() > 2 || table.value.split('.').any(str::is_empty) {
        let message = format!("{}: expected \"table\" or \"schema.table\"", table.key);
        problems.push(table.error(message).label("this name"));
    }
}
