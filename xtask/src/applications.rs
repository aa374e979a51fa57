//! `cargo xtask applications`: moves other projects' applications from SQLite to PostgreSQL, and uses them there.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::shell::{command, root, run as sh};
use crate::summary::Summary;
use crate::{blocks, setup};

const NAMES: [&str; 4] = ["gitea", "prefect", "synapse", "wagtail"];

/// Options of `cargo xtask applications`.
#[derive(clap::Args)]
pub struct Args {
    /// The applications to move [default: all]
    #[arg(value_parser = NAMES)]
    names: Vec<String>,
}

/// Installs and moves the chosen applications.
pub fn run(args: &Args) -> Result<()> {
    setup::everything()?;
    let mut summary = Summary::default();
    test(&mut summary, &args.names);
    summary.close()
}

/// Moves the named applications, or all of them, as steps of `summary`.
pub fn test(summary: &mut Summary, names: &[String]) {
    for name in NAMES.into_iter().filter(|name| names.is_empty() || names.iter().any(|chosen| chosen == name)) {
        summary.step(name, || move_one(name));
    }
}

fn move_one(name: &str) -> Result<()> {
    let mut python = command("python3", &["-B", "tests/applications/move.py"]);
    sh(python.arg(blocks::litepost()?).arg(name).arg(programs(name)?).current_dir(root()))
}

fn programs(name: &str) -> Result<PathBuf> {
    if name != "gitea" {
        return setup::venv(name);
    }
    let gitea = setup::conda_file("gitea", "1.25.5", "bin/gitea").context("installing Gitea needs micromamba")?;
    Ok(gitea.with_file_name(""))
}
