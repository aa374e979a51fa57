//! A handler that is any program which speaks the exec protocol.

use litepost_testkit::cli::Project;

/// Records each call, and acts on the event's type.
const WORKER: &str = r"
import json, os, sys, time
assert json.loads(sys.stdin.readline())['hello']['options'] == {}
print(json.dumps({'ready': {'protocol': 1}}), flush=True)
for call in map(json.loads, sys.stdin):
    [event] = call['events']
    with open('calls', 'a') as calls:
        print(event['type'], call['attempt'], file=calls)
    if event['type'] == 'crash':
        os._exit(255)
    if event['type'] == 'hang':
        print(os.getpid(), end='', file=open('hanging', 'w'), flush=True)
        time.sleep(600)
    outcome = {'rejected': 'refused', 'code': 'connect_failed'} if event['type'] == 'refused' else {'ok': True}
    print(json.dumps({'batch': call['batch'], 'outcomes': [outcome]}), flush=True)
";

fn project_with_jobs(settings: &str, jobs: &[&str]) -> Project {
    let project = Project::new();
    let sink = "type = 'handler'\nordering = 'keyed'\nconnection.command = ['python3', 'worker.py']";
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.jobs]\n{sink}\n{settings}"));
    project.write("worker.py", WORKER);
    project.good(&["migrate", "--database", "shop.db"]);
    for job in jobs {
        project.good(&["enqueue", "--database", "shop.db", "--topic", "jobs", "--type", job, "--payload", "{}"]);
    }
    project
}

fn calls(project: &Project) -> Vec<String> {
    let mut calls: Vec<_> = project.read("calls").lines().map(str::to_owned).collect();
    calls.sort();
    calls
}

#[test]
fn an_exit_or_a_timeout_costs_only_its_own_event_an_attempt() {
    let settings = "concurrency = 2\ntimeout = '3s'\nretry = { first = '1ms', max_attempts = 2 }";
    let project = project_with_jobs(settings, &["hang", "a", "crash", "b"]);
    let dead =
        || project.column::<i64>("shop.db", "SELECT seq FROM litepost_dead WHERE error_code IN ('timeout', 'exited')");
    litepost_testkit::until("both jobs are dead letters", || {
        project.litepost(&["run", "--until-idle"]);
        dead().len() == 2
    });
    assert_eq!(calls(&project), ["a 1", "b 1", "crash 1", "crash 2", "hang 1", "hang 2"]);
}

#[test]
fn a_failed_connection_uses_an_attempt_only_if_the_retries_are_configured() {
    for (settings, attempts) in [("", 0), ("retry = { first = '10m' }", 1)] {
        let project = project_with_jobs(settings, &["refused"]);
        project.litepost(&["run", "--until-idle"]);
        assert_eq!(project.column::<i64>("shop.db", "SELECT attempts FROM litepost_blocked"), [attempts]);
    }
}

#[test]
fn the_keys_of_functions_are_refused() {
    for (key, value) in [("interpreter", "['ruby']"), ("processes", "1"), ("batch", "true"), ("python", "'a:b'")] {
        let said = project_with_jobs(&format!("connection.{key} = {value}"), &[]).bad(1, &["check"]);
        assert!(said.contains("command") && said.contains(key), "{said}");
    }
}

#[test]
fn a_crash_of_the_relay_ends_the_running_call() {
    let project = project_with_jobs("", &["hang"]);
    let mut relay = project.relay();
    let is_running = || {
        let id = project.read("hanging");
        std::fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|line| !id.is_empty() && !line.is_empty())
    };
    relay.until("the call has begun", |_| is_running());
    drop(relay);
    litepost_testkit::until("its process has ended", || !is_running());
}

#[test]
fn a_plain_script_is_told_to_speak_the_protocol() {
    for (script, has_hint) in [("pass", true), ("print('backing up')", true), ("print({})", true), ("exit(1)", false)] {
        let project = project_with_jobs("", &["backup"]);
        project.write("worker.py", script);
        let answer = project.litepost(&["run", "--until-idle"]);
        let hint = "must speak the exec protocol, and will be started again";
        assert_eq!((answer.code, answer.says(hint)), (1, has_hint), "{answer:#?}");
    }
}

#[test]
fn a_slow_start_names_the_timeout() {
    for database in ["shop.db", "sho*.db"] {
        let project = project_with_jobs("timeout = '200ms'", &["a"]);
        project.write("worker.py", "import time; time.sleep(600)");
        project.configure(&project.read("litepost.toml").replace("shop.db", database));
        let answer = project.litepost(&["run", "--until-idle"]);
        assert!(answer.says("did not start within 200ms; raise `timeout`"), "{answer:#?}");
    }
}

#[test]
fn check_advises_freshness_for_a_long_timeout() {
    let project = project_with_jobs("", &[]);
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    for (app, sink, is_advised) in [
        ("", "timeout = '301s'", true),
        ("timeout = '1h'", "", true),
        ("timeout = '1h'", "timeout = '5m'", false),
        ("", "timeout = '1h'\nfreshness = '1m'", false),
        ("freshness = '2h'", "timeout = '1h'", false),
        ("", "timeout = '1h'\n[admin]\nlisten = '127.0.0.1:0'\nfreshness = '2h'", false),
    ] {
        let handler = "[app.shop.sink.jobs]\ntype = 'handler'\nconnection.command = ['true']";
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{app}\n{handler}\n{sink}"));
        let answer = project.litepost(&["check", "--strict"]);
        assert_eq!((answer.code, answer.says("set `freshness`")), (0, is_advised), "{answer:#?}");
    }
}
