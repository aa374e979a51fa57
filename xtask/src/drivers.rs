//! `cargo xtask drivers`: applications on older SQLite drivers can depend on an adapter and enqueue.
//!
//! Also a part of `release`. Each application has its own lock file, so a conflict over `links = "sqlite3"` fails here.

use std::process::Command;

use anyhow::Result;

use crate::runners::adapters_target;
use crate::shell::{cargo, tee};
use crate::summary::Summary;
use crate::{blocks, quickstart};

/// The applications' manifests, in the order of `PROGRAMS`.
pub const MANIFESTS: [&str; 2] =
    ["examples/quickstart/rusqlite-0.32/Cargo.toml", "examples/quickstart/sqlx-0.8/Cargo.toml"];
const PROGRAMS: [&str; 2] = ["quickstart-rusqlite", "quickstart-sqlx"];

/// Runs only these tests.
pub fn run() -> Result<()> {
    let mut summary = Summary::default();
    test(&mut summary);
    summary.close()
}

/// Runs the adapter's tests in each application, then the application itself with a relay.
pub fn test(summary: &mut Summary) {
    for (manifest, program) in MANIFESTS.into_iter().zip(PROGRAMS) {
        summary.tests(program, || {
            // Cargo builds a package's binary along with its integration tests.
            let tested = tee(&mut cargo_test(manifest))?;
            let binary = adapters_target().join("debug").join(program);
            println!("delivered: {}", quickstart::one(&blocks::litepost()?, || Command::new(binary))?);
            Ok(tested)
        });
    }
}

fn cargo_test(manifest: &str) -> Command {
    let mut test = cargo(&["test", "--manifest-path", manifest, "--tests", "--all-features"]);
    test.env("CARGO_TARGET_DIR", adapters_target());
    test
}
