//! Reads the TOML files in this directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

/// By command, such as `dead replay` or `POST /api/dead/replay`.
pub(super) type Commands = BTreeMap<String, CommandEntry>;

/// How to try one command. Arguments are separated by spaces; a field of the API is written as `name=value`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CommandEntry {
    /// The ways to run the command. Each must have a result of its own.
    pub(super) modes: Vec<String>,
    /// Samples, each of which is added to every mode that lacks its option. It must be honoured in at least one.
    #[serde(default)]
    pub(super) options: Vec<String>,
    /// More samples, which need not be honoured in any mode.
    #[serde(default)]
    pub(super) refused: Vec<String>,
    #[serde(default)]
    pub(super) exceptions: Vec<Exception>,
}

/// Options that rightly change nothing in some modes, or a preview that rightly differs from the real run.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Exception {
    /// Names of options.
    pub(super) options: Vec<String>,
    /// The modes, each given by a part of its text.
    pub(super) beside: Vec<String>,
    /// For a preview, the JSON fields that may differ.
    #[serde(default)]
    pub(super) fields: Vec<String>,
    /// For a preview, whether the exit status may differ.
    #[serde(default)]
    pub(super) status: bool,
    pub(super) reason: String,
}

impl CommandEntry {
    pub(super) fn samples(&self) -> impl Iterator<Item = &String> {
        self.options.iter().chain(&self.refused)
    }
}

pub(super) fn read_file(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/system/options").join(name)).unwrap()
}

pub(super) fn read_commands(names: &[&str]) -> Commands {
    names.iter().flat_map(|name| toml::from_str::<Commands>(&read_file(name)).unwrap()).collect()
}

/// The exempt options, each after its command or `*`.
pub(super) fn read_exemptions() -> BTreeSet<(String, String)> {
    let by_reason: BTreeMap<String, BTreeMap<String, String>> = toml::from_str(&read_file("exempt.toml")).unwrap();
    let mut exemptions = BTreeSet::new();
    for (command, options) in by_reason.values().flatten() {
        exemptions.extend(options.split_whitespace().map(|option| (command.clone(), option.to_owned())));
    }
    exemptions
}
