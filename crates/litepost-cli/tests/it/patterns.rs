//! Operator commands on the files of a pattern.

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

const ADOPT: [&str; 3] = ["adopt", "--database", "tenants/*.db"];

/// Tenants that a relay has delivered from. Each has a pending event, whose id is its name.
fn tenants(names: &[&str]) -> Project {
    let project = Project::new();
    std::fs::create_dir(project.path("tenants")).unwrap();
    let sink = "[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'events.jsonl'";
    project.configure(&format!("[app.shop]\ndatabase = 'tenants/*.db'\n{sink}"));
    for name in names {
        project.good(&["migrate", "--database", &file(name)]);
    }
    project.good(&["run", "--until-idle"]);
    for name in names {
        project.good(&["enqueue", "--database", &file(name), "--topic", "t", "--id", name, "--payload", "{}"]);
    }
    project
}

fn file(name: &str) -> String {
    format!("tenants/{name}.db")
}

/// Makes `to` a copy of `from`, which may be the same tenant.
fn copy(project: &Project, from: &str, to: &str) {
    project.good(&["backup", "--database", &file(from), "copy.db"]);
    std::fs::rename(project.path("copy.db"), project.path(&file(to))).unwrap();
}

fn delivered(project: &Project) -> Vec<String> {
    project.litepost(&["run", "--until-idle"]);
    let id = |event: &Value| event["id"].as_str().unwrap().to_owned();
    let mut ids: Vec<String> = project.json_lines("events.jsonl").iter().map(id).collect();
    ids.sort();
    ids
}

#[test]
fn adopt_takes_each_copy_and_leaves_the_other_matches() {
    let project = tenants(&["a", "b", "original"]);
    copy(&project, "a", "a");
    copy(&project, "b", "b");
    project.write(&file("empty"), "");
    project.execute(&file("new"), "CREATE TABLE t (n)");
    let epoch =
        |name| project.column::<i64>(&file(name), "SELECT value + 0 FROM litepost_meta WHERE name = 'epoch'")[0];

    for several in [&["adopt"][..], &["adopt", "--database", "tenants"]] {
        assert!(project.bad(1, several).contains("`litepost adopt --database 'tenants/*.db'`"));
    }
    assert!(project.bad(1, &[&ADOPT[..], &["--in-place"]].concat()).contains("one file"));
    assert!(project.bad(1, &["adopt", "--database", "absent/*.db"]).contains("no file matches"));
    assert!(project.good(&[&ADOPT[..], &["--dry-run"]].concat()).contains("2 would be adopted"));
    assert_eq!(["a", "b", "original"].map(epoch), [1, 1, 1]);

    assert!(project.good(&ADOPT).ends_with("5 files: 2 adopted, 0 skipped, 3 not detected as a copy\n"));
    assert!(project.good(&ADOPT).contains("0 adopted"));
    assert_eq!(["a", "b", "original"].map(epoch), [2, 2, 1]);
    assert_eq!(delivered(&project), ["a", "b", "original"]);
}

#[test]
fn adopt_skips_a_copy_whose_origin_another_match_has_and_continues_after_an_error() {
    let project = tenants(&["kept", "moved", "z"]);
    for (from, to) in [("kept", "beside-kept"), ("moved", "beside-moved"), ("moved", "moved"), ("z", "z")] {
        copy(&project, from, to);
    }
    project.write(&file("damaged"), [b'x'; 4_096]);

    let answer = project.litepost(&[&ADOPT[..], &["--json"]].concat());
    let report = answer.json();
    assert_eq!(answer.code, 1);
    assert_eq!(report["skipped"], json!(["damaged", "beside-kept", "beside-moved", "moved"].map(file)));
    assert_eq!((&report["adopted"][0]["database"], &report["adopted"][1]), (&json!(file("z")), &Value::Null));
    for (copy, other) in [("beside-kept", "kept"), ("beside-moved", "moved"), ("moved", "beside-moved")] {
        assert!(answer.says(&format!("{} was not adopted, because {} has", file(copy), file(other))), "{answer:#?}");
    }
    assert_eq!(delivered(&project), ["kept", "z"]);

    for name in ["damaged", "beside-kept", "beside-moved"] {
        std::fs::remove_file(project.path(&file(name))).unwrap();
    }
    project.good(&ADOPT);
    assert_eq!(delivered(&project), ["kept", "moved", "z"]);
}
