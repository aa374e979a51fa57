//! Places the warnings that a destination's type, or an outbox's URL, has about its connection.

use std::time::Duration;

use litepost_engine::warning::ConnectionWarning;

use super::Finding;
use crate::config::connection::place_of;
use crate::config::problem::{ConfigProblem, Span};
use crate::config::resolve::Destination;
use crate::config::spec::{AppSpec, TargetSpec};
use crate::stores::PostgresUrl;

pub(super) fn destination_advice(target: &TargetSpec, destination: &Destination) -> Vec<ConfigProblem> {
    let timeout = Duration::from_millis(destination.longest_timeout_ms().unsigned_abs());
    let applies = |warning: &&ConnectionWarning| warning.needed_timeout.is_none_or(|needed| needed > timeout);

    let to_advice = |warning: &ConnectionWarning| {
        // A quoted `path` is not masked, and its options may hold a secret.
        let span = place_of(&target.connection, &warning.key).filter(|_| warning.key != "path");
        advice(warning, &format!("{}.connection.{}", target.path, warning.key), span)
    };
    destination.factory.capabilities().warnings.iter().filter(applies).map(to_advice).collect()
}

pub(super) fn outbox_advice(spec: &AppSpec) -> Vec<ConfigProblem> {
    let key = format!("{}.database", spec.path);
    // Without a span: the quoted line could show a password.
    spec.postgres.iter().flat_map(PostgresUrl::warnings).map(|warning| advice(&warning, &key, None)).collect()
}

fn advice(warning: &ConnectionWarning, key: &str, span: Option<Span>) -> ConfigProblem {
    if warning.fails_strict_check {
        return ConfigProblem::warning(key, format!("{key} {}", warning.predicate)).at(span).hint(&warning.hint);
    }
    Finding::new(&warning.predicate, &warning.hint).at(key, span)
}
