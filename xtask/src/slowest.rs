//! The slowest tests of a run, read from the output of nextest, pytest, Node.js's runner and the manual's examples.

use std::fmt::Write as _;
use std::sync::LazyLock;

use regex::Regex;

use crate::summary::without_colours;

const SHOWN: usize = 20;

/// How each runner reports a test's time, and how many of its units make a second.
static FORMATS: LazyLock<Vec<(Regex, f64)>> = LazyLock::new(|| {
    let formats = [
        (r"^ +(?:PASS|FAIL|LEAK|TIMEOUT|SIG\w+) \[ *(?<time>[\d.]+)s\] (?:\(.*?\) )?(?<name>.+)$", 1.0),
        (r"^(?<time>[\d.]+)s call +(?<name>.+)$", 1.0),
        (r"^(?:not )?ok \d+ - (?<name>.+)\n +---\n +duration_ms: (?<time>[\d.]+)$", 1000.0),
        (r"^(?<name>\S+\.md) \.\.\. (?<time>[\d.]+) s$", 1.0),
    ];
    formats
        .into_iter()
        .filter_map(|(format, units)| Some((Regex::new(&format!("(?m){format}")).ok()?, units)))
        .collect()
});

/// The seconds and names of the slowest tests so far, slowest first.
#[derive(Default)]
pub struct Slowest(Vec<(f64, String)>);

impl Slowest {
    /// Adds the tests in a runner's output.
    pub fn read(&mut self, output: &str) {
        let output = without_colours(output);
        for (format, units) in FORMATS.iter() {
            for test in format.captures_iter(&output) {
                self.0.extend(test["time"].parse().map(|time: f64| (time / units, test["name"].to_owned())));
            }
        }
        self.0.sort_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.cmp(&b.1)));
        // nextest lists a failure twice.
        self.0.dedup();
        self.0.truncate(SHOWN);
    }

    /// The list with a heading, or nothing if no test reported its time.
    pub fn table(&self) -> String {
        let mut table = String::from(if self.0.is_empty() { "" } else { "\nThe slowest tests, in seconds:\n" });
        for (seconds, name) in &self.0 {
            let _ = writeln!(table, "{seconds:>7.1}  {name}");
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_all_runners_are_merged() {
        let mut slowest = Slowest::default();
        assert_eq!(slowest.table(), "");
        let failed = "        FAIL [   2.000s] (   2/2567) cli::it b\n";
        slowest.read(&format!(
            "        SLOW [> 60.000s] (───) cli::it a\n        PASS [  61.500s] (1/2567) cli::it a\n{failed}{failed}"
        ));
        slowest.read("3.25s call     tests/test_c.py::test_c[x y]\n9.00s setup    tests/test_c.py::test_c\n");
        slowest.read("ok 1 - d\n  ---\n  duration_ms: 4100.2\n  ...\ndocs/e.md ... 1.5 s\n");
        let expected = "\nThe slowest tests, in seconds:\n   61.5  cli::it a\n    4.1  d\n    3.2  tests/test_c.py::test_c[x y]\n    \
                        2.0  cli::it b\n    1.5  docs/e.md\n";
        assert_eq!(slowest.table(), expected);
    }

    #[test]
    fn only_the_twenty_slowest_are_kept() {
        let mut slowest = Slowest::default();
        for seconds in 1..=30 {
            slowest.read(&format!("{seconds}.00s call     t{seconds}\n"));
        }
        assert_eq!(
            slowest.0.iter().map(|test| test.1.clone()).collect::<Vec<_>>(),
            (11..=30).rev().map(|n| format!("t{n}")).collect::<Vec<_>>()
        );
    }
}
