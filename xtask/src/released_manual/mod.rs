//! `cargo xtask released-manual`: checks that a program which follows the last release's manual works with the current code.
//!
//! It takes the manual from git, runs its code blocks, and looks up the names that it shows. Invariant: every difference fails
//! the check, unless `tests/release/manual/breaks.txt` lists it with a reason.

mod breaks;
mod flags;
mod names;

use anyhow::{Result, ensure};

use crate::blocks::page::{self, Kind, Mark, Step};
use crate::blocks::{self, OutputCheck};
use crate::quickstart::Folder;
use crate::shell::{command, read, root};
use crate::summary::Summary;
use crate::tidy::Source;
use breaks::Breaks;

/// The commit of the last release.
const RELEASE: &str = "436cc925";

const MANUAL: [&str; 3] = ["README.md", "docs", "examples"];

/// The variables that the examples' configurations require.
const EXAMPLE_VARIABLES: &str = "WAREHOUSE_DB=warehouse.db";

/// Options of `cargo xtask released-manual`.
#[derive(clap::Args, Default)]
pub struct Args {
    /// Only run the blocks of pages whose name contains one of these
    pages: Vec<String>,
    /// Only look up the names
    #[arg(long, conflicts_with = "pages")]
    names: bool,
}

/// Runs the chosen checks.
pub fn run(args: &Args) -> Result<()> {
    let mut summary = Summary::default();
    test(&mut summary, args);
    summary.close()
}

/// The chosen checks, as steps of `summary`.
pub fn test(summary: &mut Summary, args: &Args) {
    if args.pages.is_empty() {
        summary.step("the released manual's names", check_names);
    }
    if !args.names {
        summary.tests("the released manual's examples", || run_blocks(&args.pages));
    }
}

fn check_names() -> Result<()> {
    let checkout = Folder::new()?;
    let archive = checkout.path().join("clients.tar");
    read(command("git", &["archive", RELEASE, "clients", "docs/schema", "--output"]).arg(&archive))?;
    read(command("tar", &["--extract", "--file"]).arg(&archive).current_dir(checkout.path()))?;

    names::check(&read_manual()?, checkout.path(), &Breaks::load()?.names)
}

fn run_blocks(name_parts: &[String]) -> Result<(bool, String)> {
    let mut pages = Vec::new();
    for source in read_manual()?.into_iter().filter_map(as_page) {
        let mut steps = page::steps(&source.text)?;
        mark_blocks_of_tests(&source.name, &mut steps);
        pages.push((source, steps));
    }
    Breaks::load()?.apply(&mut pages)?;

    pages.retain(|(source, steps)| !steps.is_empty() && blocks::is_selected(source, name_parts));
    ensure!(!pages.is_empty(), "no such page of {RELEASE} has a code block");
    Ok(blocks::walk(&pages, OutputCheck::Ignore)?.print())
}

/// The text files of the release's manual.
fn read_manual() -> Result<Vec<Source>> {
    let names = read(command("git", &["ls-tree", "-r", "--name-only", RELEASE]).args(MANUAL))?;
    let is_text = |name: &&str| !name.starts_with("docs/images/") && !name.starts_with("docs/schema/");

    let read_source = |name: &str| {
        let text = read(&mut command("git", &["show", &format!("{RELEASE}:{name}")]))?;
        Ok(Source { name: name.to_owned(), text })
    };
    names.lines().filter(is_text).map(read_source).collect()
}

/// A page, or an example's configuration as a page with that one block.
fn as_page(source: Source) -> Option<Source> {
    if source.is("md") {
        return Some(source);
    }

    let is_configuration = source.is("toml") && source.text.lines().any(|line| line.starts_with("[app."));
    let text = format!("<!-- run: export {EXAMPLE_VARIABLES} -->\n```toml litepost.toml\n{}```\n", source.text);
    is_configuration.then_some(Source { text, ..source })
}

/// A test that runs a block reads it from the current page, so it covers the released block only if that is unchanged.
fn mark_blocks_of_tests(page_name: &str, steps: &mut [Step]) {
    let current_page = std::fs::read_to_string(root().join(page_name)).unwrap_or_default();
    let current_steps = page::steps(&current_page).unwrap_or_default();
    let is_unchanged =
        |text: &str| current_steps.iter().any(|step| matches!(&step.kind, Kind::Block(block) if block.text == text));

    for step in steps {
        let Kind::Block(block) = &mut step.kind else { continue };
        for mark in &mut block.marks {
            if let Mark::RunBy(test) = mark {
                let text = if is_unchanged(&block.text) { "the same text" } else { "a text that has CHANGED" };
                *mark = Mark::NotRun(format!("{test} runs {text}"));
            }
        }
    }
}
