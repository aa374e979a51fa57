//! Classifies the client's errors.

use lapin::ErrorKind;
use litepost_core::{Unavailable, UnavailableKind};

use super::Settings;

/// An error of the connection as a whole.
pub(super) fn unavailable(settings: &Settings, error: &lapin::Error) -> Unavailable {
    let kind = match error.kind() {
        // ACCESS_REFUSED and NOT_ALLOWED: user, password, virtual host or permissions.
        ErrorKind::ProtocolError(e) if matches!(e.get_id(), 403 | 530) => UnavailableKind::Denied,
        ErrorKind::ProtocolError(_) => UnavailableKind::Server,
        ErrorKind::MissingHeartbeatError => UnavailableKind::Timeout,
        _ => UnavailableKind::Connect,
    };
    Unavailable::new(kind, describe(settings, error))
}

/// A resource alarm, with the broker's `reason` for it.
pub(super) fn blocked(settings: &Settings, reason: &str) -> Unavailable {
    let message = format!(
        "{}: publishing is blocked by a resource alarm ({reason}); free that resource on the broker, or change its limit",
        settings.shown
    );
    Unavailable::new(UnavailableKind::Busy, message)
}

/// The broker's address and the error's message.
pub(super) fn describe(settings: &Settings, error: &lapin::Error) -> String {
    let text = match error.kind() {
        ErrorKind::ProtocolError(e) => format!("{} {}", e.get_id(), e.get_message()),
        _ => error.to_string(),
    };
    format!("{}: {text}", settings.shown)
}

/// The broker's code; 0 when the error is the client's own.
pub(super) fn code(error: &lapin::Error) -> u16 {
    match error.kind() {
        ErrorKind::ProtocolError(e) => e.get_id(),
        _ => 0,
    }
}
