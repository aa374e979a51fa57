//! `litepost torture --postgres-outbox`.

use litepost_testkit::cli::Project;
use serde_json::Value;

use crate::support::{FILE, PASSWORD, Shop};

const TORTURE: [&str; 6] = ["torture", "--postgres-outbox", "--folder", "run", "--shrink", "0"];

fn assert_delivered(verdict: &Value) {
    for destination in ["file", "sqlite", "postgres", "webhook"] {
        assert!(verdict["delivered"][destination].as_u64().unwrap() > 0, "{verdict:#}");
    }
}

#[test]
fn a_seeded_run_on_its_own_server_loses_nothing() {
    let project = Project::new();
    let flags = ["--own-postgres", "--relays", "3", "--minutes", "0.2", "--seed", "195"];
    let verdict = project.json(&[&TORTURE[..], &flags].concat());
    let text = verdict.to_string();

    assert_delivered(&verdict);
    assert!(verdict["network"]["server_kills"].as_u64().unwrap() > 0, "{text}");
    assert!(text.contains("not done: this fault applies only to an outbox in SQLite"), "{text}");
    assert!(!project.path(verdict["folder"].as_str().unwrap()).join("outbox.db").exists());
}

#[test]
fn a_run_in_a_given_database_leaves_its_outbox_alone_and_keeps_the_password_in_one_file() {
    let shop = Shop::start(FILE);
    shop.server.psql("GRANT CREATE ON DATABASE postgres TO shop");
    shop.enqueue(1..=3);
    let faults = r#"{"at_ms": 1000, "deed": "lose-replies", "link": "postgres", "ms": 700},
        {"at_ms": 2000, "deed": "lock-outbox", "ms": 300}, {"at_ms": 2500, "deed": "kill-relay", "relay": 0}"#;
    shop.write("plan.json", format!(r#"{{"seed": 1, "producers": 2, "relays": 2, "ms": 4000, "faults": [{faults}]}}"#));
    let url = format!("{}?options=-c%20search_path%3Dshop", shop.url());
    let verdict = shop.json(&[&TORTURE[..], &["--plan", "plan.json", "--postgres", &url]].concat());
    assert_delivered(&verdict);

    assert_eq!(shop.sql("SELECT count(*), (SELECT count(*) FROM litepost_cursor) FROM litepost_outbox"), "3|0");
    let files = std::fs::read_dir(shop.path(verdict["folder"].as_str().unwrap())).unwrap().map(Result::unwrap);
    let secret = files.filter(|file| String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).contains(PASSWORD));
    assert_eq!(secret.map(|file| file.file_name()).collect::<Vec<_>>(), ["litepost.toml"]);

    let keywords = format!("host=127.0.0.1 port={} user=shop password={PASSWORD} dbname=postgres", shop.server.port());
    assert!(shop.bad(1, &[&TORTURE[..], &["--postgres", &keywords]].concat()).contains("is not a URL"));
}
