//! Checks which files a replica reads, and the keys that let many of them share its tables.

use litepost::location::PathPattern;
use litepost_replicate::destination::SourceTag;

use crate::config::build_context::BuildContext;
use crate::config::keys::{ConfiguredValue, ReplicaKeys, SourceKeys};
use crate::config::problem::ConfigProblem;
use crate::config::spec::{AppSpec, TargetSpec};

/// The app's `database` and its pattern, if the replica can read that.
pub(super) fn database<'a>(
    app: &'a AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<(&'a str, Option<PathPattern>)> {
    let hint = match (&app.keys.database, &app.keys.db_dir) {
        (Some(given), _) if app.postgres.is_none() => {
            let pattern = PathPattern::new(context.folder, given.value.as_ref());
            if pattern.is_none() || target.sources.source_column.is_some() {
                return Some((&given.value, pattern));
            }
            "to replicate every matching file into the same PostgreSQL tables, set source_column = \"tenant\""
                .to_owned()
        }
        (Some(given), _) | (None, Some(given)) => {
            format!("replace {} with the path of one file, in an app of its own", given.key)
        }
        (None, None) => return None,
    };
    let message = format!("{}: a replica needs a single SQLite database as its source", target.path);
    problems.push(ConfigProblem::error(&target.path, message).at(target.span.clone()).label("this replica").hint(hint));
    None
}

/// What is wrong with `source_column` and `source`, for a replica of the type `kind`.
pub(super) fn problems(sources: &SourceKeys, keys: &ReplicaKeys, kind: &str, is_pattern: bool) -> Vec<ConfigProblem> {
    fn error<T>(given: &ConfiguredValue<T>, message: &str, hint: &str) -> ConfigProblem {
        given.error(format!("{}: {message}", given.key)).hint(hint)
    }
    let Some(column) = &sources.source_column else {
        let hint = "name the column for it with --source-column or `source_column`";
        return sources.source.iter().map(|name| error(name, "there is no source column", hint)).collect();
    };
    let mut found = Vec::from_iter(
        SourceTag::check_column(&column.value).err().map(|why| error(column, why, "choose another name")),
    );
    if kind != "postgres" {
        found.push(error(
            column,
            "many sources need a PostgreSQL target",
            "use PostgreSQL, or give each file a target of its own",
        ));
    }
    found.extend(match (&sources.source, is_pattern) {
        (None, true) => None,
        (None, false) => Some(error(
            column,
            "the source has no name",
            "name it with --source or `source`, or give a pattern such as 'tenants/*.db'",
        )),
        (Some(name), true) => Some(error(name, "the files of a pattern are named by their paths", "remove it")),
        (Some(name), false) => {
            SourceTag::check_name(&name.value).err().map(|why| error(name, why, "choose another name"))
        }
    });
    for given in [&keys.overwrite, &keys.drop_removed].into_iter().flatten().filter(|given| given.value) {
        let hint = "remove it; --take-over replaces the rows of one source, and --remove-source deletes them";
        found.push(error(given, "this could erase the data of other sources", hint));
    }
    found
}
