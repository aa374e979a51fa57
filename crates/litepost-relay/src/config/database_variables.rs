//! Finds the variables that an application needs, so that it writes to the database that the relay reads.
//!
//! Invariant: only variables that `database` or `db_dir` refers to are returned, and no secret's command is run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::handler::FRAMEWORK_FILES;
use super::load::read_file;
use super::problem::{ConfigError, folder_of};
use super::variables::VariableSources;

/// The variables of `.env` and Doppler that locate a configuration's outboxes.
#[doc(hidden)]
#[derive(Default)]
pub struct DatabaseVariables {
    pub values: BTreeMap<String, String>,
    /// Those to which one of the application's own files gives another value, with that file.
    pub withheld: BTreeMap<String, &'static str>,
}

impl std::fmt::Debug for DatabaseVariables {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.values.keys()).finish()
    }
}

impl DatabaseVariables {
    /// Reads the configuration file at `path`. One that is not TOML has none.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut variables = VariableSources::from_process();
        let configuration: toml::Table = read_file(path, &variables)?.parse().unwrap_or_default();
        let folder = folder_of(path);
        variables.read_dotenv(&folder)?;

        let apps = || entries(configuration.get("app"));
        let locations = apps().flat_map(|app| ["database", "db_dir"].map(|key| app.get(key)?.as_str())).flatten();
        let names: BTreeSet<&str> = locations.flat_map(referenced_names).collect();
        for name in &names {
            variables.lookup(name)?;
        }

        let mut found = Self { values: variables.additions(), ..Self::default() };
        found.values.retain(|name, _| names.contains(name.as_str()));

        let sinks = apps().flat_map(|app| entries(app.get("sink")));
        let handler_directories = sinks.filter_map(|sink| sink.get("connection")?.get("cwd")?.as_str());
        for directory in handler_directories.chain([""]).map(|cwd| folder.join(cwd)).chain([".".into()]) {
            for file in FRAMEWORK_FILES {
                for name in variables.overridden_by_dotenv(&directory.join(file)) {
                    found.withheld.extend(found.values.remove(&name).map(|_| (name, file)));
                }
            }
        }
        Ok(found)
    }
}

fn entries(table: Option<&toml::Value>) -> impl Iterator<Item = &toml::Value> {
    table.and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::values)
}

/// The names in `${NAME}` and `${NAME:-…}`, including those within a default.
fn referenced_names(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices("${").filter(|(start, _)| !text[..*start].ends_with('$')).filter_map(|(start, _)| {
        let rest = &text[start + 2..];
        let (name, after_name) =
            rest.split_at(rest.find(|character: char| !character.is_ascii_alphanumeric() && character != '_')?);
        (after_name.starts_with('}') || after_name.starts_with(":-")).then_some(name)
    })
}
