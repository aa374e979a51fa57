//! Selects the part of an invalid configuration that can still be inspected.
//!
//! Invariant: no destination remains whose section, or whose app's own settings, have an error. A misspelled setting could have
//! protected its connection.

use super::problem::{ConfigProblem, Severity};
use super::resolve::App;
use super::spec::AppSpec;

/// Removes the apps and destinations that have an error among `problems`.
pub(super) fn retain_valid(apps: &mut Vec<App>, specs: &[AppSpec], problems: &[ConfigProblem]) {
    for ConfigProblem { key, .. } in problems.iter().filter(|problem| problem.severity == Severity::Error) {
        let Some(spec) = specs.iter().find(|spec| is_in_section(key, &spec.path)) else { continue };
        let Some(target) = spec.targets.iter().find(|target| is_in_section(key, &target.path)) else {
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
