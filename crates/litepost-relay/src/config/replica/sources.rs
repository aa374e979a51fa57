//! Checks which files a replica reads, and the keys that let many of them share its tables.

use litepost::location::PathPattern;
use litepost_replicate::destination::SourceTag;

use crate::config::build_context::BuildContext;
use crate::config::keys::{ConfiguredValue, ReplicaKeys, SourceKeys};
use crate::config::problem::ConfigProblem;
use crate::config::spec::{AppSpec, TargetSpec};

/// The app's `database`, and its pattern if it is one. `None` if there is none, or if the replica cannot read it, which
/// is reported.
pub(super) fn source_database<'a>(
    app: &'a AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<(&'a str, Option<PathPattern>)> {
    let hint = match (&app.keys.database, &app.keys.db_dir) {
        (Some(setting), _) if app.postgres.is_none() => {
            let pattern = PathPattern::new(context.folder, setting.value.as_ref());
            if pattern.is_none() || target.sources.source_column.is_some() {
                return Some((&setting.value, pattern));
            }
            "to replicate every matching file into the same PostgreSQL tables, set source_column = \"tenant\""
                .to_owned()
        }
        // The outbox is in PostgreSQL or a `db_dir`.
        (Some(setting), _) | (None, Some(setting)) => {
            format!("replace {} with the path of one file, in an app of its own", setting.key)
        }
        (None, None) => return None,
    };

    let message = format!("{}: a replica needs a single SQLite database as its source", target.path);
    problems.push(ConfigProblem::error(&target.path, message).at(target.span.clone()).label("this replica").hint(hint));
    None
}

/// What is wrong with `source_column` and `source`, for a replica of the type `kind`.
pub(super) fn check_source_keys(
    sources: &SourceKeys,
    keys: &ReplicaKeys,
    kind: &str,
    is_pattern: bool,
) -> Vec<ConfigProblem> {
    fn setting_error<T>(setting: &ConfiguredValue<T>, message: &str, hint: &str) -> ConfigProblem {
        setting.error(format!("{}: {message}", setting.key)).hint(hint)
    }

    let Some(column) = &sources.source_column else {
        let hint = "name the column for it with --source-column or `source_column`";
        return sources
            .source
            .iter()
            .map(|source_name| setting_error(source_name, "there is no source column", hint))
            .collect();
    };

    let column_error = SourceTag::check_column(&column.value).err();
    let mut problems = Vec::from_iter(column_error.map(|reason| setting_error(column, reason, "choose another name")));
    if kind != "postgres" {
        problems.push(setting_error(
            column,
            "many sources need a PostgreSQL target",
            "use PostgreSQL, or give each file a target of its own",
        ));
    }

    problems.extend(match (&sources.source, is_pattern) {
        (None, true) => None,
        (None, false) => Some(setting_error(
            column,
            "the source has no name",
            "name it with --source or `source`, or give a pattern such as 'tenants/*.db'",
        )),
        (Some(source_name), true) => {
            Some(setting_error(source_name, "the files of a pattern are named by their paths", "remove it"))
        }
        (Some(source_name), false) => SourceTag::check_name(&source_name.value)
            .err()
            .map(|reason| setting_error(source_name, reason, "choose another name")),
    });

    for setting in [&keys.overwrite, &keys.drop_removed].into_iter().flatten().filter(|setting| setting.value) {
        let hint = "remove it; --take-over replaces the rows of one source, and --remove-source deletes them";
        problems.push(setting_error(setting, "this could erase the data of other sources", hint));
    }
    problems
}
