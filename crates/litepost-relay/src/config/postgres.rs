//! An app whose `database` is a PostgreSQL URL.
//!
//! Called by `resolve.rs`. Invariant: after [`take_url`], the app's `database` holds only the outbox's name, see [`crate::stores`].

use std::collections::HashMap;
use std::path::Path;

use super::keys::ConfiguredValue;
use super::problem::ConfigProblem;
use super::spec::AppSpec;
use crate::stores::PostgresUrl;

impl AppSpec {
    /// `database`, unless it is in PostgreSQL.
    pub(super) fn database_file(&self) -> Option<&ConfiguredValue<String>> {
        self.keys.database.as_ref().filter(|_| self.postgres.is_none())
    }
}

/// Moves a PostgreSQL URL from `database` to [`AppSpec::postgres`]. Problems have no span, since the line may show a password.
pub(super) fn take_url(spec: &mut AppSpec, folder: &Path, problems: &mut Vec<ConfigProblem>) {
    parse_url(spec, folder, problems);
    let Some(sleep) = spec.server.sleep.as_ref().filter(|sleep| sleep.value.0.is_some()) else { return };
    if let Some(url) = &mut spec.postgres {
        url.sleep_ms = sleep.value.0;
    } else if spec.keys.db_dir.is_some() {
        problems.push(sleep.error(format!("{} does not apply to a db_dir", sleep.key)).hint("remove it"));
    }
}

fn parse_url(spec: &mut AppSpec, folder: &Path, problems: &mut Vec<ConfigProblem>) {
    let Some(given) = &mut spec.keys.database else { return };
    match PostgresUrl::parse(&given.value, folder) {
        None => {}
        Some(Ok(url)) => {
            url.name().clone_into(&mut given.value);
            spec.postgres = Some(url);
        }
        Some(Err(why)) => {
            problems.push(ConfigProblem::error(&given.key, format!("{}: {why}", given.key)));
            given.value.clone_from(&given.key);
        }
    }
}

/// Reports apps that share an outbox.
pub(super) fn check(specs: &[AppSpec], problems: &mut Vec<ConfigProblem>) {
    let mut seen = HashMap::new();
    for (spec, url) in specs.iter().filter_map(|spec| Some((spec, spec.postgres.as_ref()?))) {
        if let Some(first) = seen.insert(url.name(), &spec.path) {
            let message = format!("{first} and {} use the same outbox location", spec.path);
            let hint = "merge them into one app with several destinations, or give each a schema of its own";
            problems.push(ConfigProblem::error(format!("{}.database", spec.path), message).hint(hint));
        }
    }
}
