//! Released HTTP routes and the fields of their responses remain.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::release::assert_kept;
use serde_json::Value;

use super::{fields, scenarios};

/// A relay that has delivered what it can. The blocked key was tried again and is still refused.
fn relay(project: &Project) -> Relay {
    let config = project.read("litepost.toml");
    // Neither pruning nor a further attempt falls into the test.
    let config = config.replace("retain_log_days", "retain = \"1d\"\nretain_log_days");
    project.configure(&config.replace("first = \"2m\"", "first = \"300d\", cap = \"300d\""));
    let mut relay = project.relay();
    let number = |sql| project.column::<i64>("shop.db", sql)[0];
    relay.until("the pending events are delivered", |_| {
        number("SELECT sum(delivered) FROM litepost_cursor") == 10
            && number("SELECT max(attempts) FROM litepost_blocked") == 2
    });
    relay
}

/// A relay on an installation that has nothing left to deliver.
fn idle_relay(project: &Project) -> Relay {
    assert!(project.litepost(&["run", "--until-idle"]).code <= 1);
    project.relay()
}

/// The status of a stream, which never ends, and its first event.
fn first_event(relay: &mut Relay, path: &str) -> (u16, String) {
    let address = relay.address();
    let mut socket = TcpStream::connect(&address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    write!(socket, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();

    let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    (status, lines.find(|line| line.starts_with("data:")).unwrap_or_default())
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

mod system {
    use super::*;

    #[test]
    fn released_routes_remain() {
        let mut names = BTreeSet::new();
        for scenario in scenarios("http-requests.txt") {
            let project = scenario.project();
            let mut relay = if scenario.fixture.is_none() { relay(&project) } else { idle_relay(&project) };
            for step in scenario.steps {
                let words: Vec<&str> = step.splitn(4, ' ').collect();
                let (expected, method, path) = (words[0], words[1], words[2]);
                let (mut status, mut body) = (0, String::new());
                relay.until(&step, |relay| {
                    (status, body) = match (method, path) {
                        ("GET", "/api/stream") => first_event(relay, path),
                        ("GET", _) => relay.get(path),
                        _ => relay.request(method, path, words[3]),
                    };
                    // The history gets its first point after some seconds.
                    !body.contains(r#""points":[]"#)
                });
                assert!(expected.split('|').any(|code| code == status.to_string()), "{step}: {status} {body}");

                let route = format!("{method} {}", path.split('?').next().unwrap());
                match serde_json::from_str::<Value>(&body) {
                    Ok(document) if path == "/api/openapi.json" => parameters(&document, &mut names),
                    Ok(body) => fields(&body, &format!("{route} "), &mut names),
                    Err(_) => {}
                }
                names.insert(route);
            }
        }
        assert_kept("http", &names);
    }
}
