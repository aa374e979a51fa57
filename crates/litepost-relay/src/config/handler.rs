//! The settings of a handler that come from outside its `connection`: its environment, workers, retry policy and ordering.
//!
//! Invariant: a warning names variables and files, and never a value.

use std::collections::BTreeSet;

use super::build_context::BuildContext;
use super::keys::RetryKeys;
use super::policy::DeliveryPolicy;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};
use super::variables::VariableSources;
use crate::sink::SinkSettings;

/// Frameworks prefer these files to `.env`, but the environment to all files. So exporting `.env` would override them.
pub(super) const FRAMEWORK_FILES: [&str; 3] = [".env.local", ".env.production", ".env.production.local"];

/// Adds the handler's options to `settings`, and names the variables of `.env` that it does not get.
pub(super) fn complete_settings(
    settings: &mut SinkSettings,
    app: &AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) {
    let export_dotenv = settings.connection.get("export_dotenv").and_then(toml::Value::as_bool);

    // The additions are the variables that a child process would not inherit.
    let environment = match export_dotenv {
        Some(false) => context.variables.without_dotenv().additions(),
        Some(true) => context.variables.additions(),
        None => {
            let mut environment = context.variables.additions();
            for (file, names) in overridden_variables(settings, context.variables) {
                environment.retain(|name, _| !names.contains(name));
                problems.push(withheld_advice(target, file, names));
            }
            environment
        }
    };
    settings.options.insert("environment".into(), environment.into());

    // `workers` is the most calls at once, over all lanes. The retry settings do not affect it.
    let delivery_keys = target.level.delivery.clone().or(&app.level.delivery);
    let uses_sqloutbox_retries = false;
    let policy = DeliveryPolicy::of(&delivery_keys, &RetryKeys::default(), uses_sqloutbox_retries);
    let lane_assignment = policy.split();
    let workers = i64::try_from(policy.concurrency).unwrap_or(1) * i64::from(lane_assignment.lanes);
    settings.options.insert("workers".into(), workers.into());

    // A handler's failure to connect counts as an outage, unless the user has chosen how to retry.
    let has_default_retry = [&target.level, &app.level].iter().all(|level| level.retry == RetryKeys::default());
    settings.options.insert("detect_outages".into(), has_default_retry.into());

    // A jobs object warns of the default ordering. Any explicit value shows that the user has chosen.
    let mut levels = target.tables.iter().map(|table| &table.level).chain([&target.level, &app.level]);
    let has_default_ordering = levels.all(|level| level.delivery.ordering.is_none());
    settings.options.insert("has_default_ordering".into(), has_default_ordering.into());

    if let Some(other_sink) = super::effects::shared_handlers::overlapping_sink(app, target) {
        settings.options.insert("overlapping_sink".into(), other_sink.into());
    }
}

/// The application's files that give variables of `.env` another value, each with the names of those variables.
fn overridden_variables(settings: &SinkSettings, variables: &VariableSources) -> Vec<(&'static str, BTreeSet<String>)> {
    let cwd = settings.connection.get("cwd").and_then(toml::Value::as_str).unwrap_or_default();
    let directories = BTreeSet::from([settings.base_dir.clone(), settings.base_dir.join(cwd)]);
    let is_set_in_connection =
        |name: &String| settings.connection.get("env").is_some_and(|env| env.get(name).is_some());

    let overridden_in = |file| {
        let names: BTreeSet<String> = directories
            .iter()
            .flat_map(|directory| variables.overridden_by_dotenv(&directory.join(file)))
            .filter(|name| !is_set_in_connection(name))
            .collect();
        (!names.is_empty()).then_some((file, names))
    };
    FRAMEWORK_FILES.into_iter().filter_map(overridden_in).collect()
}

fn withheld_advice(target: &TargetSpec, file: &str, names: BTreeSet<String>) -> ConfigProblem {
    let names = Vec::from_iter(names).join(", ");
    let message =
        format!("{}: the handler does not get {names} from .env, because {file} has another value", target.path);
    let hint = "set connection.export_dotenv = false if the handler loads the files itself, or true to give it the values of .env";
    ConfigProblem::advice(&target.path, message).at(target.span.clone()).hint(hint)
}
