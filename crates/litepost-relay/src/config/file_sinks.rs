//! Finds `file` destinations that write to one file. Only one can lock it, so the others never deliver.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::{Path, PathBuf};

use litepost::location::real;

use super::problem::{ConfigProblem, Span, quoted};
use super::reader::TomlValue;
use super::spec::{AppSpec, TargetSpec};

/// A chain of more links is taken for a loop.
const LINKS_MAX: usize = 40;

/// One error for each destination whose file an earlier one has, in any app.
pub(super) fn shared_path_errors(specs: &[AppSpec], folder: &Path) -> Vec<ConfigProblem> {
    let mut owners: HashMap<PathBuf, (&TargetSpec, Option<Span>)> = HashMap::new();
    let mut errors = Vec::new();

    for target in specs.iter().flat_map(|spec| &spec.targets) {
        let Some((path, span)) = configured_path(target) else { continue };
        match owners.entry(resolve(&folder.join(path))) {
            Entry::Vacant(entry) => drop(entry.insert((target, span))),
            Entry::Occupied(entry) => {
                let (owner, owner_span) = entry.get();
                let key = format!("{}.connection.path", target.path);
                let message = format!(
                    "{key}: {} is also the file of {}, and only one of them can deliver",
                    quoted(path),
                    owner.path
                );
                let error = ConfigProblem::error(key, message).at(span).label("the same file");
                errors.push(
                    error
                        .also(owner_span.clone(), "as this")
                        .hint("give each destination its own file, or list all topics in one destination"),
                );
            }
        }
    }
    errors
}

/// The `path` of a `file` destination, and its place in the configuration.
fn configured_path(target: &TargetSpec) -> Option<(&str, Option<Span>)> {
    target.kind.as_ref().filter(|kind| kind.value == "file")?;
    let node = target.connection.iter().find(|entry| entry.key == "path")?.node.as_ref()?;
    let TomlValue::Text(path) = &node.value else { return None };
    Some((path, node.span.clone()))
}

/// The file that opening `path` would use or create. Unlike [`real`], this follows a link to a file that does not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let follow_link = |link: &PathBuf| Some(real(&link.parent()?.join(link.read_link().ok()?)));
    std::iter::successors(Some(real(path)), follow_link).take(LINKS_MAX).last().unwrap_or_default()
}
