//! What lies in `contrib/`, judged by the tools that will read it: alert rules, the Dockerfile, the unit.
//!
//! Called by the system tier. Invariant: nothing is started and nothing is installed on the machine.

use anyhow::Result;

use crate::setup;
use crate::shell::{command, run};

/// What `systemd-analyze security` may say of the unit at most, in tenths: 0 is a program that can do nothing, 100 one that
/// can do everything.
const EXPOSURE_MAX: &str = "--threshold=20";

/// Has them all judged.
pub fn check() -> Result<()> {
    run(&mut command("promtool", &["check", "rules", "contrib/prometheus/litepost.rules.yml"]))?;
    run(&mut command("promtool", &["test", "rules", "contrib/prometheus/litepost.rules.test.yml"]))?;
    let hadolint = setup::venv("binaries")?.join("hadolint");
    run(&mut command(hadolint, &["contrib/Dockerfile"]))?;
    let judge = ["security", "--offline=true", "--no-pager", EXPOSURE_MAX, "contrib/systemd/litepost.service"];
    run(&mut command("systemd-analyze", &judge))
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    use crate::shell::{files, root};

    /// One line of `.dockerignore`. Docker anchors it at the root, and applies it to a path and to each of its parents.
    fn pattern(line: &str) -> Regex {
        assert!(!line.contains(['[', '\\']) && !line.contains("./"), "this test cannot read the pattern {line}");
        let mut expression = regex::escape(line.trim_matches('/'));
        for (glob, meaning) in [(r"\*\*/", "(.*/)?"), (r"\*\*", ".*"), (r"\*", "[^/]*"), (r"\?", "[^/]")] {
            expression = expression.replace(glob, meaning);
        }
        Regex::new(&format!("^{expression}(/|$)")).unwrap()
    }

    /// Those of `paths` that Docker leaves out. The last matching line decides, and `!` starts an exception.
    fn ignored<'a>(dockerignore: &str, paths: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        let lines = dockerignore.lines().filter(|line| !line.starts_with('#')).map(str::trim);
        let rules: Vec<(bool, Regex)> = lines
            .filter(|line| !line.is_empty())
            .map(|line| line.strip_prefix('!').map_or_else(|| (true, pattern(line)), |kept| (false, pattern(kept))))
            .collect();
        let is_ignored = |path: &&str| rules.iter().rfind(|rule| rule.1.is_match(path)).is_some_and(|rule| rule.0);
        paths.into_iter().filter(is_ignored).collect()
    }

    #[test]
    fn patterns_are_read_as_docker_reads_them() {
        let paths = ["target/a", "a/src/target/mod.rs", "a/target.rs", "a.db", "a/b.db", "kept.db"];
        assert_eq!(ignored("# a\n**/target\n*.db\n!kept.db", paths), ["target/a", "a/src/target/mod.rs", "a.db"]);
        assert_eq!(ignored("/target/", paths), ["target/a"]);
    }

    #[test]
    fn the_build_context_contains_every_source_file() {
        let (files, dockerignore) = (files().unwrap(), std::fs::read_to_string(root().join(".dockerignore")).unwrap());
        assert!(files.iter().any(|file| file == "Cargo.toml"));
        assert_eq!(ignored(&dockerignore, files.iter().map(String::as_str)), [""; 0]);
    }
}
