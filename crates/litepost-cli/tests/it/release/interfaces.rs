//! Released configuration keys and `--json` fields remain.

use std::collections::BTreeSet;

use litepost_testkit::cli::{Answer, Project};
use litepost_testkit::release::{assert_kept, path};
use serde_json::Value;

use super::{fields, scenarios};

/// Adds every key and enumerated value of a JSON Schema, such as `.app.*.sink.*(file).connection.path`.
fn keys(root: &Value, schema: &Value, path: &str, names: &mut BTreeSet<String>) {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    for value in list("enum").chain(schema.get("const")) {
        names.insert(format!("{path} = {value}"));
    }
    for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
        names.insert(format!("{path}.{name}"));
        keys(root, inner, &format!("{path}.{name}"), names);
    }
    for inner in ["allOf", "anyOf", "oneOf"].into_iter().flat_map(list) {
        keys(root, inner, path, names);
    }
    if let Some(pointer) = schema["$ref"].as_str() {
        keys(root, root.pointer(&pointer[1..]).unwrap(), path, names);
    }
    let kind = schema["if"]["properties"]["type"]["const"].as_str().unwrap_or_default();
    for (keyword, step) in [("additionalProperties", ".*"), ("items", "[]"), ("then", &format!("({kind})"))] {
        if let Some(inner) = schema.get(keyword) {
            keys(root, inner, &format!("{path}{step}"), names);
        }
    }
}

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

    /// Needs `--all-features`, since the list includes every destination.
    #[test]
    fn released_configuration_keys_remain() {
        let schema = litepost_relay::config::json_schema();
        let mut names = BTreeSet::new();
        keys(&schema, &schema, "", &mut names);
        assert_kept("configuration", &names);
    }

    #[test]
    fn released_json_fields_remain() {
        let mut names = BTreeSet::new();
        for scenario in scenarios("json-commands.txt") {
            json_fields(&scenario.project(), &scenario.steps, &mut names);
        }
        assert_kept("json", &names);
    }
}
