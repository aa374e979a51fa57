//! `heartbeat_url`: requested while the relay is ready, without a listener, and never shown.

use std::process::{Child, Stdio};

use litepost_testkit::cli::Project;
use litepost_testkit::until;

use crate::daemon::{Daemon, log_of};
use crate::receiver::Receiver;

const FILE: &str = "type = 'file'\nconnection.path = 'events.jsonl'";

struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn configure(project: &Project, url: Option<&str>, sink: &str) {
    let admin = url.map(|url| format!("[admin]\nheartbeat_url = '{url}'\nheartbeat_interval = '100ms'\n"));
    let app = format!("[app.shop]\ndatabase = 'shop.db'\nfreshness = '1ms'\n[app.shop.sink.out]\n{sink}\n");
    project.write("litepost.toml", admin.unwrap_or_default() + &app);
}

fn start(project: &Project) -> Relay {
    project.good(&["migrate"]);
    let log = std::fs::File::create(project.path("relay.log")).unwrap();
    let relay = Relay(project.command(&["run"]).stdout(Stdio::null()).stderr(log).spawn().unwrap());
    until("the relay delivers", || log_of(project).contains("\"delivering\""));
    relay
}

#[test]
fn the_heartbeat_stops_while_the_relay_is_not_ready() {
    let project = Project::new();
    let server = Receiver::start(|head| (if head.starts_with("GET") { 200 } else { 503 }, String::new()));
    let url = format!("http://{}/ping", server.address);
    let failing = format!("type = 'http'\nconnection = {{ url = '{url}', allow_private_addresses = true }}");
    configure(&project, Some(&url), &failing);
    let _relay = start(&project);
    until("it is repeated", || server.count("GET /ping") >= 2);

    let suspensions = || log_of(&project).matches("the heartbeat is suspended").count();
    let earlier = suspensions();
    project.good(&["enqueue", "--topic", "t", "--payload", "1"]);
    until("it is suspended", || suspensions() > earlier);
    let log = log_of(&project);
    let line = log.lines().rfind(|line| line.contains("the heartbeat is suspended")).unwrap();
    assert!(line.contains("the oldest event has waited") && !line.contains("503 "), "{line}");
    let (sent, attempts) = (server.count("GET"), server.count("POST"));
    until("the destination is tried again", || server.count("POST") > attempts);
    assert_eq!(server.count("GET"), sent);

    configure(&project, Some(&url), FILE);
    project.good(&["reload"]);
    until("it resumes", || server.count("GET") > sent);
}

#[test]
fn a_reload_adds_and_changes_the_heartbeat() {
    let (project, server) = (Project::new(), Receiver::start(|_| (200, String::new())));
    configure(&project, None, FILE);
    let _relay = start(&project);
    for path in ["/one", "/two"] {
        configure(&project, Some(&format!("http://{}{path}", server.address)), FILE);
        project.good(&["reload"]);
        until("the new URL is requested", || server.count(&format!("GET {path}")) >= 2);
    }
    let log = log_of(&project);
    assert!(!log.contains("restart the relay") && !log.contains("no listen address"), "{log}");
}

#[test]
fn a_failing_heartbeat_is_logged_once_and_its_url_is_shown_nowhere() {
    let (project, server) = (Project::new(), Receiver::start(|head| (404, head.to_owned())));
    configure(&project, Some(&format!("http://{}/zq7X", server.address)), FILE);
    project.good(&["migrate"]);
    let daemon = Daemon::start(&project, &["--admin", "127.0.0.1:0"], &[("RUST_LOG", "trace")], None);
    until("it is repeated", || server.count("GET") >= 3);
    let log = log_of(&project);
    assert_eq!(log.matches("the request to heartbeat_url failed").count(), 1);
    assert!(!log.contains("zq7X") && !daemon.get("/api/config").contains("zq7X"));

    configure(&project, Some("example.org/zq7X"), FILE);
    let refusal = project.bad(1, &["check"]);
    assert!(refusal.contains("expected an http:// or https:// URL") && !refusal.contains("zq7X"), "{refusal}");
}
