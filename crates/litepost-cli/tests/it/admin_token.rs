//! The token that the admin listener generates if none is configured.

use std::os::unix::fs::PermissionsExt as _;

use litepost_testkit::cli::{Project, Relay};

const TOKEN_FILE: &str = "home/.local/state/litepost/admin-token";
const CONFIGURED_TOKEN: &str = "0123456789abcdef0123";

/// Its destination rejects a statement, with an error that quotes the payload.
fn project_with(admin_section: &str) -> Project {
    let mut project = Project::with_config(&format!(
        "{admin_section}\n[app.a]\ndatabase = 'a.db'\n[app.a.db.d]\ntype = 'sqlite'\ntables = ['t']\nfreshness = '1ms'\n\
         connection.path = 'copy.db'"
    ));
    project.set_variable("LITEPOST_ADMIN_AUTH", "");
    project.set_variable("HOME", project.path("home"));
    project.execute("copy.db", "CREATE TABLE t (value)");
    project.good(&["migrate"]);

    let payload = r#"{"sql": "INSERT INTO t VALUES (json_extract('{}', ?))", "args": ["confidential"]}"#;
    project.good(&["enqueue", "--topic", "t", "--type", "sql", "--payload", payload]);
    project
}

/// The status and body of a GET request through a proxy, with one more header.
fn get_with(relay: &mut Relay, path: &str, header: &str) -> (u16, String) {
    let (status, _, body) = relay.exchange("GET", path, &format!("Host: proxy.example\r\n{header}"), "");
    (status, body)
}

fn mode(project: &Project, file: &str) -> u32 {
    project.path(file).metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn only_the_probes_answer_without_the_token_and_they_quote_nothing() {
    let project = project_with("");
    let mut relay = project.relay();
    let token = project.read(TOKEN_FILE).trim().to_owned();
    let bearer = format!("Authorization: Bearer {token}");
    relay.until("the error is shown", |relay| get_with(relay, "/ready", &bearer).1.contains("confidential"));

    for (path, expected_status) in [("/live", 200), ("/ready", 503), ("/metrics", 200)] {
        let (status, body) = relay.get(path);
        assert!(status == expected_status && !body.contains("confidential"), "{path}: {body}");
    }
    assert_eq!(get_with(&mut relay, "/metrics", "Accept: */*").0, 403);

    for path in ["/", "/?token=wrong", "/blocked", "/api/status", "/api/stream", "/api/events/0/1"] {
        let (status, body) = relay.get(path);
        assert!(status == 401 && body.contains(TOKEN_FILE) && !body.contains(&token), "{path}: {body}");
    }
    assert_eq!(relay.request("POST", "/api/destinations/pause", r#"{"destination": "a.d"}"#).0, 401);

    assert_eq!(mode(&project, TOKEN_FILE), 0o600);
    assert!(relay.log().contains(TOKEN_FILE) && !relay.log().contains(&token));
}

#[test]
fn the_link_on_a_terminal_signs_a_browser_in_across_restarts() {
    const ON_TERMINAL: &str = "import os, pty, sys; pty.spawn([os.environ['LITEPOST'], *sys.argv[1:]])";
    let project = project_with("");
    let terminal = project.script(&format!("python3 -c \"{ON_TERMINAL}\" run --until-idle --admin 127.0.0.1:0"));
    let token = terminal.stdout.split_once("/?token=").unwrap().1.split_whitespace().next().unwrap();

    let mut relay = project.relay();
    let (status, head, _) = relay.exchange("GET", &format!("/?token={token}"), "Host: localhost", "");
    assert!(status == 303 && head.contains("location: ./\r") && head.contains("; HttpOnly; SameSite=Strict"), "{head}");

    let cookie = head.split_once("set-cookie: ").unwrap().1.split_once(';').unwrap().0;
    assert_eq!(get_with(&mut relay, "/", &format!("Cookie: other=1; {cookie}")).0, 200);
    assert_eq!(get_with(&mut relay, "/", &format!("Cookie: {cookie}x")).0, 401);
    assert_eq!(get_with(&mut relay, "/", &format!("Cookie: {cookie}\r\nOrigin: http://localhost:1")).0, 403);
}

#[test]
fn the_token_is_kept_where_only_its_owner_reads_it_or_else_in_memory() {
    let project = project_with("");
    let state_directory = project.path("state").display().to_string();
    drop(project.relay_with(&[("STATE_DIRECTORY", &format!("{state_directory}:/other"))]));
    assert!(mode(&project, "state/admin-token") == 0o600 && !project.path("home").exists());

    let exposed_token = project.read("state/admin-token");
    std::fs::set_permissions(project.path("state/admin-token"), std::fs::Permissions::from_mode(0o644)).unwrap();
    drop(project.relay_with(&[("STATE_DIRECTORY", &state_directory)]));
    assert!(mode(&project, "state/admin-token") == 0o600 && project.read("state/admin-token") != exposed_token);

    project.write("home", "a file");
    let mut relay = project.relay();
    assert_eq!((relay.get("/").0, relay.get("/metrics").0), (401, 200));
    assert!(relay.log().contains("cannot be stored"));
}

#[test]
fn none_opens_only_a_loopback_listener_without_a_configured_token() {
    let project = project_with("[admin]\nauth = 'none'");
    project.good(&["check", "--strict"]);
    assert_eq!(project.relay().get("/").0, 200);
    assert!(!project.path("home").exists());
    assert_eq!(project.relay_with(&[("LITEPOST_ADMIN_AUTH", "token")]).get("/").0, 401);

    let mut relay = project.relay_with(&[("LITEPOST_ADMIN_TOKEN", CONFIGURED_TOKEN)]);
    for path in ["/", "/ready", "/metrics", &format!("/?token={CONFIGURED_TOKEN}")] {
        assert_eq!(relay.get(path).0, 401, "{path}");
    }

    for (auth, expected) in
        [("none", "no token is configured"), ("token", "no token is configured"), ("off", "unknown value")]
    {
        let answer = project.script(&format!("LITEPOST_ADMIN_AUTH={auth} litepost run --admin 0.0.0.0:0"));
        assert!(answer.code == 1 && answer.says(expected), "{answer:#?}");
    }
}
