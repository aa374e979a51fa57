//! An app whose `database` is a PostgreSQL URL.
//!
//! Called by `resolve.rs`. Invariant: after [`take_url`], the app's `database` holds only the outbox's name, see [`crate::stores`].

use std::collections::HashMap;
use std::path::Path;

use super::keys::ConfiguredValue;
use super::problem::ConfigProblem;
use super::spec::AppSpec;
use super::values::TimeOrNever;
use crate::stores::PostgresUrl;

impl AppSpec {
    /// `database`, unless it is in PostgreSQL.
    pub(super) fn database_file(&self) -> Option<&ConfiguredValue<String>> {
        self.keys.database.as_ref().filter(|_| self.postgres.is_none())
    }
}

/// Moves a PostgreSQL URL from `database` to [`AppSpec::postgres`], together with the setting `sleep`: how long the
/// relay may stay disconnected from an idle outbox.
pub(super) fn take_url(app: &mut AppSpec, folder: &Path, problems: &mut Vec<ConfigProblem>) {
    replace_url_with_name(app, folder, problems);

    let Some(sleep) = &app.server.sleep else { return };
    let TimeOrNever(Some(sleep_ms)) = sleep.value else { return };
    if let Some(url) = &mut app.postgres {
        url.sleep_ms = Some(sleep_ms);
    } else if app.keys.db_dir.is_some() {
        problems.push(sleep.error(format!("{} does not apply to a db_dir", sleep.key)).hint("remove it"));
    }
}

/// If `database` is a PostgreSQL URL, stores it parsed and leaves only the outbox's name, which has no password.
fn replace_url_with_name(app: &mut AppSpec, folder: &Path, problems: &mut Vec<ConfigProblem>) {
    let Some(database) = &mut app.keys.database else { return };
    match PostgresUrl::parse(&database.value, folder) {
        None => {}
        Some(Ok(url)) => {
            url.name().clone_into(&mut database.value);
            app.postgres = Some(url);
        }
        Some(Err(reason)) => {
            // The URL may contain a password, so the problem has no span and the value is overwritten with its key.
            problems.push(ConfigProblem::error(&database.key, format!("{}: {reason}", database.key)));
            database.value.clone_from(&database.key);
        }
    }
}

/// Reports apps that share an outbox.
pub(super) fn check(apps: &[AppSpec], problems: &mut Vec<ConfigProblem>) {
    let mut app_by_outbox = HashMap::new();
    for (app, url) in apps.iter().filter_map(|app| Some((app, app.postgres.as_ref()?))) {
        if let Some(other_app) = app_by_outbox.insert(url.name(), &app.path) {
            let message = format!("{other_app} and {} use the same outbox location", app.path);
            let hint = "merge them into one app with several destinations, or give each a schema of its own";
            problems.push(ConfigProblem::error(format!("{}.database", app.path), message).hint(hint));
        }
    }
}
