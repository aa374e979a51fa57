//! Released HTTP routes, the fields of their responses, and metrics with their labels remain.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use litepost_testkit::cli::Project;
use litepost_testkit::release::assert_kept;
use litepost_testkit::{Patience, until};
use serde_json::Value;

use super::{fields, format_1, installation, scenarios};
use crate::daemon::Daemon;
use crate::support::column;

/// A relay that has delivered what it can. The blocked key was tried again and is still refused.
fn relay(project: &Project) -> Daemon {
    let config = std::fs::read_to_string(project.path("litepost.toml")).unwrap();
    // No further attempt falls into the test, and a lost lease is noticed soon.
    let config = config.replace("first = \"2m\"", "first = \"300d\", cap = \"300d\"");
    project.write("litepost.toml", config.replace("[app.shop]\n", "[app.shop]\nlease = \"5s\"\n"));
    let daemon = Daemon::start(project, &["--admin", "127.0.0.1:0"], &[], None);
    let number = |sql| column(&project.path("shop.db"), sql)[0];
    until("the pending events are delivered", || {
        number("SELECT sum(delivered) FROM litepost_cursor") == 10
            && number("SELECT max(attempts) FROM litepost_blocked") == 2
    });
    daemon
}

/// A relay on an installation that has nothing left to deliver.
fn idle_relay(project: &Project) -> Daemon {
    assert!(project.litepost(&["run", "--until-idle"]).code <= 1);
    Daemon::start(project, &["--admin", "127.0.0.1:0"], &[], None)
}

fn post(daemon: &Daemon, path: &str, body: &str) -> String {
    let mut socket = TcpStream::connect(&daemon.address).unwrap();
    let (host, length) = (&daemon.address, body.len());
    let headers = format!("Host: {host}\r\nConnection: close\r\nContent-Type: application/json");
    write!(socket, "POST {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

/// Adds the query parameters and request fields that the OpenAPI document declares.
fn parameters(document: &Value, names: &mut BTreeSet<String>) {
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let query = operation["parameters"].as_array().into_iter().flatten().filter_map(|one| one["name"].as_str());
            let body = operation["requestBody"]["content"]["application/json"]["schema"]["properties"].as_object();
            for name in query.chain(body.into_iter().flatten().map(|(name, _)| name.as_str())) {
                names.insert(format!("{} {path} takes {name}", method.to_uppercase()));
            }
        }
    }
}

/// Adds the metrics that the relay serves now, and their labels.
fn metrics(daemon: &Daemon, names: &mut BTreeSet<String>) {
    let response = daemon.get("/metrics");
    let samples = response.split_once("\r\n\r\n").unwrap_or_default().1.lines();
    for sample in samples.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, labels) = sample.split_once(['{', ' ']).unwrap();
        let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
        names.extend(labels.map(|(label, _)| format!("{name} {label}")));
        names.insert(name.to_owned());
    }
}

mod system {
    use super::*;

    #[test]
    fn released_routes_remain() {
        let mut names = BTreeSet::new();
        for scenario in scenarios("http-requests.txt") {
            let project = scenario.project();
            let daemon = if scenario.fixture.is_none() { relay(&project) } else { idle_relay(&project) };
            for step in scenario.steps {
                let words: Vec<&str> = step.splitn(4, ' ').collect();
                let (status, method, path) = (words[0], words[1], words[2]);
                let mut response = String::new();
                until(&step, || {
                    response = if method == "GET" { daemon.get(path) } else { post(&daemon, path, words[3]) };
                    // The history gets its first point after some seconds.
                    !response.contains(r#""points":[]"#)
                });
                let expected = |code| response.starts_with(&format!("HTTP/1.1 {code} "));
                assert!(status.split('|').any(expected), "{step}: {response}");
                let route = format!("{method} {}", path.split('?').next().unwrap());
                match serde_json::from_str::<Value>(response.split_once("\r\n\r\n").unwrap().1) {
                    Ok(document) if path == "/api/openapi.json" => parameters(&document, &mut names),
                    Ok(body) => fields(&body, &format!("{route} "), &mut names),
                    Err(_) => {}
                }
                names.insert(route);
            }
        }
        assert_kept("http", &names);
    }

    #[test]
    fn released_metrics_remain() {
        let project = format_1();
        let daemon = relay(&project);
        // A new commit has to be synced before it is delivered, and then another relay takes the lanes over.
        project.good(&["enqueue", "--topic", "orders", "--payload", "{}"]);
        until("a sync is measured", || daemon.get("/metrics").contains("litepost_fsync_seconds_count"));
        crate::release::execute(&project, "shop.db", "UPDATE litepost_cursor SET token = token + 1, owner = 'another'");
        let (mut names, patience) = (BTreeSet::new(), Patience::new());
        while !names.contains("litepost_lease_takeovers_total") && patience.is_left() {
            std::thread::sleep(std::time::Duration::from_millis(100));
            metrics(&daemon, &mut names);
        }
        let replica = installation("0.1.1/replica");
        let daemon = idle_relay(&replica);
        until("the replica is measured", || {
            metrics(&daemon, &mut names);
            names.contains("litepost_replica_lag_seconds")
        });

        let recurring = installation("0.1.5/sqlite-wait-for");
        let daemon = idle_relay(&recurring);
        until("the recurring event is measured", || {
            metrics(&daemon, &mut names);
            names.contains("litepost_recurring_next_timestamp_seconds")
        });
        assert_kept("metrics", &names);
    }
}
