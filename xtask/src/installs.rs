//! Checks that the CLI can be installed on its own. A build of the workspace does not show that, because it loads development
//! dependencies and unifies the features of all packages.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::shell::{cargo, read, target};
use crate::{Finding, tidy};

const WITHOUT_FEATURES: &str = "cargo install --locked --path crates/litepost-cli --no-default-features";

/// Resolves each `cargo install` of the pages, and each feature alone. Nothing is compiled.
pub fn check() -> Result<()> {
    let sources = tidy::sources()?;
    let pages = sources.iter().filter(|source| source.is("md"));
    let mut lines: BTreeSet<String> = pages.flat_map(|page| commands_in(&page.text)).map(str::to_owned).collect();
    ensure!(!lines.is_empty(), "no page has a `cargo install` command");
    lines.extend(features()?.iter().map(|feature| format!("{WITHOUT_FEATURES} --features {feature}")));
    let problems: Vec<String> =
        lines.iter().filter_map(|line| resolve(line).err()).map(|error| error.to_string()).collect();
    println!("{} of {} install commands resolve", lines.len() - problems.len(), lines.len());
    if problems.is_empty() { Ok(()) } else { Err(Finding(problems.join("\n")).into()) }
}

/// The commands of a page that install from the checkout, in code blocks or inline.
fn commands_in(page: &str) -> impl Iterator<Item = &str> {
    let commands = page.match_indices("cargo install ").filter_map(|(at, _)| page[at..].split(['\n', '`', '#']).next());
    commands.map(str::trim_end).filter(|command| command.contains("--path"))
}

fn features() -> Result<Vec<String>> {
    let metadata: Value = serde_json::from_str(&read(&mut cargo(&["metadata", "--no-deps", "--format-version=1"]))?)?;
    let cli = metadata["packages"].as_array().into_iter().flatten().find(|package| package["name"] == "litepost-cli");
    Ok(cli.and_then(|cli| cli["features"].as_object()).context("the CLI has no features")?.keys().cloned().collect())
}

/// Cargo looks for the binary after it has resolved the dependencies, and before it compiles them.
fn resolve(line: &str) -> Result<()> {
    let (mut install, scratch) =
        (cargo(&line.split_whitespace().skip(1).collect::<Vec<_>>()), target().join("installs"));
    install.args(["--bin=absent", "--color=never", "--root"]).arg(&scratch).arg("--target-dir").arg(&scratch);
    let errors = String::from_utf8_lossy(&install.output()?.stderr).into_owned();
    ensure!(errors.contains("no bin target named `absent`"), "`{line}` does not resolve:\n{errors}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_in_blocks_and_inline() {
        let page = "```sh\nA=1 cargo install --path a  # slow\n```\nOr `cargo install --path b`, after `cargo install mdbook`.";
        assert_eq!(commands_in(page).collect::<Vec<_>>(), ["cargo install --path a", "cargo install --path b"]);
    }
}
