//! `heartbeat_url`: requested while the relay is ready, without a listener, and never shown.

use litepost_testkit::cli::{Project, Relay};

use crate::receiver::Receiver;

const FILE: &str = "type = 'file'\nconnection.path = 'events.jsonl'";

fn configure(project: &Project, url: Option<&str>, sink: &str) {
    let admin = url.map(|url| format!("[admin]\nheartbeat_url = '{url}'\nheartbeat_interval = '100ms'\n"));
    let app = format!("[app.shop]\ndatabase = 'shop.db'\nfreshness = '1ms'\n[app.shop.sink.out]\n{sink}\n");
    project.configure(&(admin.unwrap_or_default() + &app));
}

fn start(project: &Project) -> Relay {
    project.good(&["migrate"]);
    let mut relay = project.start(&["run"]);
    relay.until_logged("\"delivering\"");
    relay
}

#[test]
fn the_heartbeat_stops_while_the_relay_is_not_ready() {
    let project = Project::new();
    let server = Receiver::start(|head| (if head.starts_with("GET") { 200 } else { 503 }, String::new()));
    let url = format!("http://{}/ping", server.address);
    let failing = format!("type = 'http'\nconnection = {{ url = '{url}', allow_private_addresses = true }}");
    configure(&project, Some(&url), &failing);
    let mut relay = start(&project);
    relay.until("it is repeated", |_| server.count("GET /ping") >= 2);

    let suspensions = |relay: &Relay| relay.log().matches("the heartbeat is suspended").count();
    let earlier = suspensions(&relay);
    project.good(&["enqueue", "--topic", "t", "--payload", "1"]);
    relay.until("it is suspended", |relay| suspensions(relay) > earlier);
    let log = relay.log();
    let line = log.lines().rfind(|line| line.contains("the heartbeat is suspended")).unwrap();
    assert!(line.contains("the oldest event has waited") && !line.contains("503 "), "{line}");
    let (sent, attempts) = (server.count("GET"), server.count("POST"));
    relay.until("the destination is tried again", |_| server.count("POST") > attempts);
    assert_eq!(server.count("GET"), sent);

    configure(&project, Some(&url), FILE);
    project.good(&["reload"]);
    relay.until("it resumes", |_| server.count("GET") > sent);
}

#[test]
fn a_reload_adds_and_changes_the_heartbeat() {
    let (project, server) = (Project::new(), Receiver::start(|_| (200, String::new())));
    configure(&project, None, FILE);
    let mut relay = start(&project);
    for path in ["/one", "/two"] {
        configure(&project, Some(&format!("http://{}{path}", server.address)), FILE);
        project.good(&["reload"]);
        relay.until("the new URL is requested", |_| server.count(&format!("GET {path}")) >= 2);
    }
    let log = relay.log();
    assert!(!log.contains("restart the relay") && !log.contains("no listen address"), "{log}");
}

#[test]
fn a_failing_heartbeat_is_logged_once_and_its_url_is_shown_nowhere() {
    let (mut project, server) = (Project::new(), Receiver::start(|head| (404, head.to_owned())));
    // This covers the headers of the response too.
    project.forbid_in_output("zq7X");
    configure(&project, Some(&format!("http://{}/zq7X", server.address)), FILE);
    project.good(&["migrate"]);
    let mut relay = project.relay_with(&[("RUST_LOG", "trace")]);
    relay.until("it is repeated", |_| server.count("GET") >= 3);
    let log = relay.log();
    assert_eq!(log.matches("the request to heartbeat_url failed").count(), 1);
    assert!(!log.contains("zq7X") && !relay.get("/api/config").1.contains("zq7X"));

    configure(&project, Some("example.org/zq7X"), FILE);
    let refusal = project.bad(1, &["check"]);
    assert!(refusal.contains("expected an http:// or https:// URL") && !refusal.contains("zq7X"), "{refusal}");
}
