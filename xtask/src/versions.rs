//! The release parts `postgres-versions` and `rust-versions`: the promised versions that `.ci/run` does not use.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::runners::{Build, MANIFESTS};
use crate::shell::{cargo, read, run, target, tee};
use crate::summary::Summary;
use crate::toolchain::Toolchain;
use crate::{drivers, setup};

/// The oldest supported version, and the newest one.
const POSTGRES_VERSIONS: [&str; 2] = ["13", "18"];

/// The store's tests, with its conformance suite, and those of the SQL destination. The listed modules try every kind of
/// database in each test.
const POSTGRES_TESTS: &str = "package(litepost-postgres) | binary_id(litepost-relay::it) \
    & (test(postgres) | test(/^system::(deferred|dependent|in_turn|ledgers|records|renamed|restored)::/))";

/// Runs the tests of the PostgreSQL store and destination on each version.
pub fn test_postgres(summary: &mut Summary) {
    for version in POSTGRES_VERSIONS {
        summary.tests(&format!("PostgreSQL {version}"), || {
            let bin = setup::conda("postgresql", version, "initdb").with_context(|| {
                format!("PostgreSQL {version} is installed from conda-forge, which needs micromamba")
            })?;

            let mut tests = Build::Usual.nextest("system")?;
            tee(tests.args(["--filterset", POSTGRES_TESTS]).env("LITEPOST_TEST_PG_BIN", bin))
        });
    }
}

/// Type-checks each package, with all its features, on the `rust-version` that it declares.
pub fn check_rust(summary: &mut Summary) {
    // The adapter for sqlx 0.8 is in no workspace, so it is checked through its example.
    for manifest in MANIFESTS.into_iter().chain(drivers::MANIFESTS) {
        let workspace = manifest.rsplit('/').nth(1).unwrap_or("the workspace");

        match packages_by_rust_version(manifest) {
            Ok(groups) => {
                for (version, packages) in groups {
                    let name = format!("Rust {version}: {workspace}");
                    summary.step(&name, || check_packages(&version, manifest, &packages));
                }
            }
            Err(error) => summary.step(&format!("Rust versions: {workspace}"), || Err(error)),
        }
    }
}

/// A package that declares no version gets that of the main workspace.
fn packages_by_rust_version(manifest: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let output = read(&mut cargo(&["metadata", "--no-deps", "--format-version=1", "--manifest-path", manifest]))?;
    let metadata: Value = serde_json::from_str(&output)?;

    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in metadata["packages"].as_array().context("Cargo has listed no packages")? {
        let version = package["rust_version"].as_str().unwrap_or(env!("CARGO_PKG_RUST_VERSION"));
        let name = package["name"].as_str().context("a package has no name")?;
        groups.entry(version.to_owned()).or_default().push(name.to_owned());
    }

    Ok(groups)
}

fn check_packages(version: &str, manifest: &str, packages: &[String]) -> Result<()> {
    let toolchain = Toolchain::install(&format!("{version}.0"), &[])?;
    let target_directory = target().join(format!("rust-{version}"));

    // The README promises that the tests run with this version too.
    let mut check = toolchain.type_check("check", &toolchain.host_triple()?, &target_directory)?;
    check.args(["--manifest-path", manifest, "--all-features", "--all-targets"]);
    run(check.args(packages.iter().map(|package| format!("--package={package}"))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::root;

    #[test]
    fn the_documented_versions_are_the_tested_ones() {
        let promises = |page: &str, text: &str| std::fs::read_to_string(root().join(page)).unwrap().contains(text);

        let oldest_postgres = format!("PostgreSQL {} or later", POSTGRES_VERSIONS[0]);
        assert!(promises("docs/write-events/outbox-in-postgresql.md", &oldest_postgres));

        for manifest in MANIFESTS {
            for version in packages_by_rust_version(manifest).unwrap().keys() {
                assert!(promises("README.md", &format!("Rust {version} or later")), "{manifest}: {version}");
            }
        }
    }
}
