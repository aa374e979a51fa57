//! Released `--json` fields remain.

use std::collections::BTreeSet;

use litepost_testkit::cli::{Answer, Project};
use litepost_testkit::release::{assert_kept, path};

use super::{fields, scenarios};

/// Runs the steps of a scenario, and adds the fields that they print.
pub(super) fn json_fields(project: &Project, steps: &[String], names: &mut BTreeSet<String>) {
    for step in steps {
        let (label, script) = step.split_once(": ").unwrap();
        let answer = Answer::of(project.shell(script).env("RELEASE", path("tests/release")).output().unwrap());
        // Status 1 is a finding, which several steps provoke.
        assert!(answer.code <= 1 && !answer.stdout.is_empty(), "{step}: {answer:#?}");
        for value in serde_json::Deserializer::from_str(&answer.stdout).into_iter() {
            let value = value.unwrap_or_else(|error| panic!("{step}: {error}: {answer:#?}"));
            fields(&value, &format!("{label} "), names);
        }
    }
}

mod system {
    use super::*;

    #[test]
    fn released_json_fields_remain() {
        let mut names = BTreeSet::new();
        for scenario in scenarios("json-commands.txt") {
            json_fields(&scenario.project(), &scenario.steps, &mut names);
        }
        assert_kept("json", &names);
    }
}
