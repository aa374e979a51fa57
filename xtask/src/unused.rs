//! Finds dependencies that no source file of their package names.
//!
//! Called by `lint`. Only the dependencies of this machine's platform are checked.

use std::path::Path;

use anyhow::{Context as _, Result};
use regex::Regex;
use serde_json::Value;

use crate::Finding;
use crate::shell::{cargo, files, read, root};

/// Fails if a package of the main workspace has an unused dependency.
pub fn check() -> Result<()> {
    let arguments = ["metadata", "--format-version=1", "--locked", "--all-features", "--filter-platform=host-tuple"];
    let metadata: Value = serde_json::from_str(&read(&mut cargo(&arguments))?)?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let (nodes, files) = (list(&metadata["resolve"]["nodes"]), files()?);
    let is_checked = |package: &&Value| package["source"].is_null() && package["name"] != "workspace-hack";
    let mut unused = Vec::new();
    for package in list(&metadata["packages"]).iter().filter(is_checked) {
        let manifest = Path::new(package["manifest_path"].as_str().context("a package has no manifest")?);
        let directory = manifest.parent().context("a manifest in no directory")?;
        let sources = files.iter().map(|file| root().join(file));
        let sources =
            sources.filter(|file| file.starts_with(directory) && file.extension().is_some_and(|end| end == "rs"));
        let text = sources.map(std::fs::read_to_string).collect::<Result<String, _>>()?;
        let node = nodes.iter().find(|node| node["id"] == package["id"]).context("a package is not resolved")?;
        for name in list(&node["deps"]).iter().filter_map(|dependency| dependency["name"].as_str()) {
            if !is_named(name, &text)? {
                unused.push(format!("{} in {}", name, package["name"]));
            }
        }
    }
    if unused.is_empty() { Ok(()) } else { Err(Finding(format!("unused dependencies: {}", unused.join(", "))).into()) }
}

fn is_named(name: &str, source: &str) -> Result<bool> {
    Ok(Regex::new(&format!(r"(?-u)\b{name}::|use {name}\b"))?.is_match(source))
}

#[cfg(test)]
mod tests {
    use super::is_named;

    #[test]
    fn a_word_in_a_comment_or_in_a_longer_name_is_no_use() {
        for (source, is_used) in
            [("hex::encode(x)", true), ("use hex as h;", true), ("// in hex", false), ("unhex::x", false)]
        {
            assert_eq!(is_named("hex", source).unwrap(), is_used, "{source}");
        }
    }
}
