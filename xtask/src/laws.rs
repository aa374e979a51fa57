//! Who may link what: the dependency graph as cargo resolves it, against the design.
//!
//! Called by `ci`. Invariant: every law is checked on the graph with all features on, since a law that holds
//! only for the default features does not hold.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::Finding;
use crate::runners::{ADAPTERS, Build};
use crate::shell::{cargo, read, root};

/// Packages that a crate must never link, directly or through others.
const NEVER: &[(&str, &[&str])] = &[
    ("litepost-core", &["tokio", "rusqlite", "libsqlite3-sys", "litepost", "litepost-relay", "reqwest"]),
    ("litepost-store", &["tokio", "rusqlite", "libsqlite3-sys", "tokio-postgres", "litepost"]),
    ("litepost", &["tokio", "litepost-relay", "reqwest"]),
    ("litepost-engine", &["rusqlite", "tokio-postgres", "reqwest", "litepost", "litepost-sinks"]),
    ("litepost-connect", &["rusqlite", "litepost-sql", "litepost-sinks"]),
    ("litepost-sql", &["litepost-sinks", "litepost-replicate"]),
    ("litepost-sinks", &["litepost-replicate", "litepost-relay"]),
    ("litepost-postgres", &["rusqlite", "libsqlite3-sys", "litepost-engine", "litepost-sinks", "reqwest"]),
    ("litepost-replicate", &["litepost-sinks", "litepost-relay"]),
    ("litepost-inbox", &["litepost", "litepost-core", "litepost-relay"]),
    ("litepost-relay", &["litepost-cli", "litepost-web", "axum"]),
    ("litepost-web", &["litepost-cli"]),
    ("litepost-torture", &["litepost-relay", "litepost-cli", "litepost-web"]),
];
/// Packages of the workspace that no user runs.
const NOT_PRODUCTION: &[&str] =
    &["litepost-testkit", "xtask", "embedded", "quickstart", "outbox-to-inbox", "workspace-hack"];
/// Packages that must be nowhere: a second TLS provider makes rustls panic.
const NOWHERE: &[&str] = &["aws-lc-sys", "aws-lc-rs"];
/// Packages of which there must be exactly one version: two SQLite libraries corrupt one file. Without `openssl-src`,
/// librdkafka would link the system's OpenSSL.
const ONE_VERSION: &[&str] = &["libsqlite3-sys", "rusqlite", "rustls", "openssl-src"];
/// Packages that the base tier must not build.
const NOT_IN_BASE: &[&str] = &[
    "async-nats",
    "lapin",
    "object_store",
    "openssl-sys",
    "opentelemetry-otlp",
    "opentelemetry-proto",
    "rdkafka",
    "redis",
    "rumqttc-v4-next",
    "rumqttc-v5-next",
];

/// Checks every law; prints what is broken.
pub fn check() -> Result<()> {
    let mut broken = Vec::new();
    let members = members()?;
    for (member, never) in NEVER {
        let graph = tree(&["--package", member, "--edges", "normal"])?;
        let linked = names(&graph);
        broken.extend(never.iter().filter(|name| linked.contains(**name)).map(|name| format!("{member} links {name}")));
    }
    for member in members.iter().filter(|name| !NOT_PRODUCTION.contains(&name.as_str())) {
        let graph = tree(&["--package", member, "--edges", "normal,build"])?;
        let linked = names(&graph);
        if linked.contains("litepost-testkit") {
            broken.push(format!("{member} links litepost-testkit outside its tests"));
        }
    }
    let everything = tree(&["--workspace", "--edges", "normal,build,dev", "--target", "all"])?;
    let all = names(&everything);
    broken.extend(NOWHERE.iter().filter(|name| all.contains(**name)).map(|name| format!("{name} is in the graph")));
    broken.extend(ONE_VERSION.iter().filter_map(|name| several(&everything, name)));
    broken.extend(base_build(&features(Build::Base)?, &features(Build::Usual)?));
    if root().join(ADAPTERS).is_file() {
        let adapters = read(&mut cargo(&[
            "tree",
            "--manifest-path",
            ADAPTERS,
            "--workspace",
            "--all-features",
            "--prefix",
            "none",
            "--edges",
            "normal,build,dev",
        ]))?;
        broken.extend(several(&adapters, "libsqlite3-sys").map(|law| format!("adapters: {law}")));
        let sqlx =
            tree(&["--manifest-path", ADAPTERS, "--package", "litepost-sqlx", "--package", "litepost-inbox-sqlx"])?;
        if names(&sqlx).contains("rusqlite") {
            broken.push("adapters: rusqlite is in the graph, beside the driver's own SQLite".into());
        }
    }
    for law in &broken {
        println!("{law}");
    }
    if broken.is_empty() {
        println!("{} packages in the graph of {} members, no law broken", all.len(), members.len());
        return Ok(());
    }
    Err(Finding(format!("{} link laws broken", broken.len())).into())
}

/// `name vVERSION …`, one package a line.
fn tree(args: &[&str]) -> Result<String> {
    let mut command = cargo(&["tree", "--locked", "--all-features", "--prefix", "none"]);
    read(command.args(args))
}

/// `name vVERSION FEATURES` for each package of a build's tests. The workspace's packages have their path too.
fn features(build: Build) -> Result<String> {
    let mut tree = build.cargo(&["tree", "--locked", "--prefix=none", "--edges=normal,build,dev", "--format={p} {f}"]);
    Ok(read(&mut tree)?.replace(" (*)", ""))
}

/// What is wrong with the base tier's dependencies, given those of the system tier.
fn base_build(base: &str, system: &str) -> Vec<String> {
    let built = names(base);
    let heavy =
        NOT_IN_BASE.iter().filter(|name| built.contains(**name)).map(|name| format!("the base tier builds {name}"));
    let (own, shared): (_, BTreeSet<&str>) = (root().display().to_string(), system.lines().collect());
    let different: BTreeSet<&str> =
        base.lines().filter(|line| !line.contains(&own) && !shared.contains(line)).collect();
    let twice = different.into_iter().map(|line| {
        format!(
            "`{line}` has more features in the system tier, which compiles it again; add them to xtask/workspace-hack"
        )
    });
    heavy.chain(twice).collect()
}

/// The workspace's packages.
fn members() -> Result<Vec<String>> {
    let list = tree(&["--workspace", "--depth", "0"])?;
    Ok(names(&list).into_iter().map(ToOwned::to_owned).collect())
}

fn names(tree: &str) -> BTreeSet<&str> {
    tree.lines().filter_map(|line| line.split_whitespace().next()).collect()
}

/// What to say when the graph does not hold exactly one version of a package.
fn several(tree: &str, name: &str) -> Option<String> {
    let packages = tree.lines().filter_map(|line| line.split_once(' '));
    let versions: BTreeSet<&str> = packages
        .filter(|(package, _)| *package == name)
        .map(|(_, rest)| rest.split(' ').next().unwrap_or_default())
        .collect();
    (versions.len() != 1).then(|| format!("{name} must be there once, found: {versions:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_tier_builds_no_broker_client_and_nothing_with_other_features() {
        let system = "bytes v1.0.0 serde,std\nredis v1.0.0 streams\n";
        let own = format!("bytes v1.0.0 serde,std\nlitepost v0.1.0 ({}/crates/litepost) few\n", root().display());
        assert_eq!(base_build(&own, system), [""; 0]);
        assert_eq!(base_build(system, system), ["the base tier builds redis"]);
        assert!(base_build("bytes v1.0.0 std\n", system)[0].starts_with("`bytes v1.0.0 std` has more features"));
    }

    #[test]
    fn versions_are_counted_once_each() {
        let tree = "a v1.0.0\nb v0.1.0 (/x/b)\n\na v1.0.0 (*)\n";
        assert_eq!(several(tree, "a"), None);
        assert_eq!(
            several("a v1.0.0\na v2.0.0\n", "a").unwrap(),
            "a must be there once, found: {\"v1.0.0\", \"v2.0.0\"}"
        );
        assert!(several(tree, "c").is_some());
        assert_eq!(names(tree).into_iter().collect::<Vec<_>>(), ["a", "b"]);
    }
}
