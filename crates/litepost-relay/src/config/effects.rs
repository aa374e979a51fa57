//! Warns of valid keys that have no effect, or not the one that their name promises.
//!
//! An inherited key reaches the routes below its level, and is reported if it has an effect on none of them. A key that a
//! nearer level replaces is a default, and is not reported. Invariant: every finding is advice, so `check --strict` passes.

mod connections;
mod inherited;
mod own;
pub(super) mod shared_handlers;

use std::collections::HashSet;

use super::files::FilePolicies;
use super::keys::{ConfiguredValue, DeliveryKeys, KeyScope, RetryKeys};
use super::policy::{DeliveryPolicy, FilePolicy};
use super::problem::{ConfigProblem, Span, quoted};
use super::reader::nearest;
use super::resolve::{App, Destination};
use super::spec::{AppSpec, InheritableKeys, TableSpec, TargetSpec};
use super::values::InjectOutboxSeq;

/// The warnings for an app whose keys have no errors, and the errors that only its resolved destinations show.
pub(super) fn advice(spec: &AppSpec, app: &App) -> Vec<ConfigProblem> {
    let file_policies = FilePolicies::of(app);
    let mut problems = own::app_advice(spec);
    problems.extend(connections::outbox_advice(spec));
    let mut app_routes = Vec::new();

    for (target, destination) in spec.targets.iter().zip(&app.destinations) {
        let routes = Route::all(spec, app, &file_policies, target, destination);
        for route in &routes {
            problems
                .extend(route.table.iter().flat_map(|table| level_advice(&table.level, std::slice::from_ref(route))));
        }
        problems.extend(level_advice(&target.level, &routes));
        problems.extend(own::destination_advice(app, target, destination));
        problems.extend(connections::destination_advice(target, destination));
        app_routes.extend(routes);
    }

    problems.extend(level_advice(&spec.level, &app_routes));
    problems
}

/// What is wrong with a key, as the rest of a sentence that begins with the key.
struct Finding {
    predicate: String,
    hint: String,
}

impl Finding {
    fn new(predicate: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { predicate: predicate.into(), hint: hint.into() }
    }

    fn no_effect(reason: &str, hint: impl Into<String>) -> Self {
        Self::new(format!("has no effect: {reason}"), hint)
    }

    fn at(self, key: &str, span: Option<Span>) -> ConfigProblem {
        ConfigProblem::advice(key, format!("{key} {}", self.predicate)).at(span).hint(self.hint)
    }

    fn about<T>(self, setting: &ConfiguredValue<T>) -> ConfigProblem {
        self.at(&setting.key, setting.span.clone())
    }
}

/// The innermost level that inherits keys: a table of a destination, or a destination that has no tables.
struct Route<'a> {
    spec: &'a AppSpec,
    app: &'a App,
    file_policies: &'a FilePolicies<'a>,
    target: &'a TargetSpec,
    destination: &'a Destination,
    table: Option<&'a TableSpec>,
    /// Whether it shares its cursor and its file with the route before it, as the tables of a `database` do.
    shares_cursor: bool,
    /// The keys after inheritance.
    keys: DeliveryKeys,
    retry: RetryKeys,
    policy: &'a DeliveryPolicy,
}

impl<'a> Route<'a> {
    /// The routes of one destination.
    fn all(
        spec: &'a AppSpec,
        app: &'a App,
        file_policies: &'a FilePolicies<'a>,
        target: &'a TargetSpec,
        destination: &'a Destination,
    ) -> Vec<Self> {
        let keys = target.level.delivery.clone().or(&spec.level.delivery);
        let retry = target.level.retry.clone().or(&spec.level.retry);
        let route = |table: Option<&'a TableSpec>, policy: &'a DeliveryPolicy, shares_cursor: bool| Self {
            spec,
            app,
            file_policies,
            target,
            destination,
            table,
            shares_cursor,
            keys: table.map_or_default(|table| table.level.delivery.clone()).or(&keys),
            retry: table.map_or_default(|table| table.level.retry.clone()).or(&retry),
            policy,
        };
        if !target.takes_statements() {
            return vec![route(None, &destination.policy, false)];
        }

        let tables = target.tables.iter().zip(destination.tables.iter()).enumerate();
        let is_one_file = spec.keys.db_dir.is_none();
        tables
            .map(|(index, (table, resolved))| route(Some(table), &resolved.policy, is_one_file && index > 0))
            .collect()
    }

    fn is_in_db_dir(&self) -> bool {
        self.spec.keys.db_dir.is_some()
    }

    /// Its levels, the nearest first.
    fn levels(&self) -> impl Iterator<Item = &'a InheritableKeys> {
        self.table.map(|table| &table.level).into_iter().chain([&self.target.level, &self.spec.level])
    }

    /// Whether the value at `path` is the one that this route inherits.
    fn inherits(&self, path: &str) -> bool {
        self.keys.given().into_iter().chain(self.retry.given()).any(|(_, _, inherited_path, _)| inherited_path == path)
    }

    /// The topics of its destination: patterns, or the names of tables.
    fn topics(&self) -> impl Iterator<Item = &'a str> {
        let table_names = self.destination.tables.iter().map(|table| table.name.as_str());
        self.destination.topics.iter().map(String::as_str).chain(table_names)
    }

    /// Whether its destination takes exactly one topic.
    fn has_one_topic(&self) -> bool {
        let mut topics = self.topics();
        topics.next().is_some_and(|topic| self.table.is_some() || !topic.contains('*')) && topics.next().is_none()
    }

    /// Whether `holds` for every outbox file that it delivers from.
    fn every_file(&self, holds: impl Fn(&FilePolicy) -> bool) -> bool {
        if !self.is_in_db_dir() {
            return holds(&self.file_policies.shared);
        }

        let holds_for_table = |table: &str| holds(&self.file_policies.of_table(table));
        if let Some(table) = self.table {
            return holds_for_table(&table.name);
        }
        // A pattern stands for those of its files that no destination lists as a table.
        let filter = self.destination.filter();
        self.topics().all(holds_for_table)
            && self.file_policies.listed_tables().filter(|table| filter.matches(table)).all(holds_for_table)
    }
}

/// A key as it is written at one level.
struct WrittenKey<'a> {
    name: &'static str,
    scope: KeyScope,
    path: &'a str,
}

/// The warnings for the keys of one level, which `routes` are below.
fn level_advice(level: &InheritableKeys, routes: &[Route<'_>]) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    // A shorthand such as `backoff_cap_minutes` also stands under the keys of `retry` that it sets.
    let mut seen_paths = HashSet::new();
    for (name, scope, path, span) in level.delivery.given().into_iter().chain(level.retry.given()) {
        if seen_paths.insert(path) {
            let finding = find_for_key(&WrittenKey { name, scope, path }, routes);
            problems.extend(finding.map(|finding| finding.at(path, span)));
        }
    }

    problems.extend(unknown_table_advice(&level.delivery, routes));
    problems
}

fn find_for_key(key: &WrittenKey<'_>, routes: &[Route<'_>]) -> Option<Finding> {
    let mut is_used = false;
    let mut reason_for_no_effect = None;

    for route in routes.iter().filter(|route| key.scope == KeyScope::Statements || !route.shares_cursor) {
        if !route.inherits(key.path) {
            is_used = true;
        } else if let Some(reason) = inherited::why_unused(key, route) {
            // A replica ignores most keys, so another destination's reason says more.
            if reason_for_no_effect.is_none() || !route.destination.is_replica() {
                reason_for_no_effect = Some(reason);
            }
        } else if let Some(surprise) = inherited::surprising_effect(key, route) {
            return Some(surprise);
        } else {
            is_used = true;
        }
    }
    reason_for_no_effect.filter(|_| !is_used)
}

/// Warns of the names in a list of `inject_outbox_seq` that are no table below its level.
fn unknown_table_advice(keys: &DeliveryKeys, routes: &[Route<'_>]) -> Option<ConfigProblem> {
    let setting = keys.inject_outbox_seq.as_ref()?;
    let InjectOutboxSeq::Tables(names) = &setting.value else { return None };

    let tables = || routes.iter().filter_map(|route| Some(route.table?.name.as_str()));
    let known_names: HashSet<&str> = tables().collect();
    let unknown_names: Vec<&String> = names.iter().filter(|name| !known_names.contains(name.as_str())).collect();
    // Without any table, the whole key has been reported.
    let first_name = unknown_names.first().filter(|_| !known_names.is_empty())?;

    let hint = nearest(first_name, tables()).map_or_else(
        || "list only tables that this level has; the others get no outbox_seq".to_owned(),
        |table| format!("did you mean {table}? A table that is not listed gets no outbox_seq"),
    );
    let list = unknown_names.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
    Some(Finding::new(format!("lists {list}, but applies to no such table"), hint).about(setting))
}
