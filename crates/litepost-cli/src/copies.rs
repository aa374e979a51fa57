//! Warns when a command changes an outbox that is a copy, from which nothing may ever be delivered.

use litepost_relay::config::OnCopy;
use litepost_relay::stores::OutboxLocation;

use crate::output::harmless;
use crate::report;

/// Warns that a change to this outbox has no effect on delivery, if it is a copy that no relay will adopt.
pub(crate) fn warn_if_copy(outbox: &OutboxLocation, on_copy: impl FnOnce() -> OnCopy) {
    if !outbox.store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false) {
        return;
    }

    let (consequence, hint) = match on_copy() {
        OnCopy::Continue => return,
        OnCopy::New => (
            "with on_copy = \"new\" the relay skips the events that it holds by then",
            "start the relay before anything writes events to this copy",
        ),
        _ => (
            "no relay delivers from it",
            "select the live outbox instead; to deliver from this copy, see `litepost adopt --help`",
        ),
    };
    let name = harmless(&outbox.to_string());
    report::say(&format!("warning: {name} is a copy, such as a backup, and {consequence}\n  hint: {hint}"));
}
