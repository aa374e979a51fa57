//! Selects the part of an invalid configuration that can still be inspected.
//!
//! Invariant: no destination remains to which an error could belong. A misspelled setting could have protected its connection.

use super::problem::{ConfigProblem, Severity};
use super::resolve::App;
use super::spec::AppSpec;

/// Removes the apps and destinations that an error among `problems` could concern.
pub(super) fn retain_valid(apps: &mut Vec<App>, specs: &[AppSpec], problems: &[ConfigProblem]) {
    let errors = problems.iter().filter(|problem| problem.severity == Severity::Error);
    for ConfigProblem { key, .. } in errors.filter(|error| !is_in_section(&error.key, "admin")) {
        // A section without an outbox, or without a type, may be a misspelled part of another one.
        let mut placed_specs = specs.iter().filter(|spec| spec.keys.database.is_some() || spec.keys.db_dir.is_some());
        let Some(spec) = placed_specs.find(|spec| is_in_section(key, &spec.path)) else { return apps.clear() };
        let mut typed_targets = spec.targets.iter().filter(|target| target.kind.is_some());
        let Some(target) = typed_targets.find(|target| is_in_section(key, &target.path)) else {
            apps.retain(|app| app.name != spec.name);
            continue;
        };

        let full_name = format!("{}.{}", spec.name, target.name);
        for app in &mut *apps {
            app.destinations.retain(|destination| *destination.name != full_name);
            app.replicas.retain(|replica| *replica.name != full_name);
        }
    }
}

fn is_in_section(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
