//! No output lets an event, a destination or an argument control a terminal.

use std::process::{Command, Stdio};

use litepost_testkit::cli::Project;

use crate::receiver::Receiver;

/// Sets the window title, then has an 8-bit CSI and two bidirectional controls.
const HOSTILE: &str = "x\u{1b}]0;y\u{7}\u{9b}\u{202e}\u{2067}z";

#[track_caller]
fn assert_escaped(text: &str) {
    assert!(text.contains("202e"), "the text is missing: {text:?}");
    assert!(!text.contains(['\u{7}', '\u{9b}', '\u{202e}', '\u{2067}']) && !text.contains("\u{1b}]"), "{text:?}");
}

/// Both streams, as util-linux's `script` gets them on a terminal.
fn on_terminal(project: &Project, arguments: &str) -> String {
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &format!("{} {arguments}", env!("CARGO_BIN_EXE_litepost")), "/dev/null"]);
    script.current_dir(project.folder()).env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    String::from_utf8(script.output().unwrap().stdout).unwrap()
}

fn project_with_hostile_event(sink: &str) -> Project {
    let project = Project::with_config(&format!(
        "[app.shop]\ndatabase = 'shop.db'\nretain = '1d'\nmax_attempts = 1\n[app.shop.sink.out]\n{sink}\n"
    ));
    project.good(&["migrate"]);
    project.good(&["enqueue", "--topic", "t", "--key", HOSTILE, "--payload", "[\"\u{202e}\"]"]);
    project
}

#[test]
fn events_errors_and_arguments_are_escaped() {
    let server = Receiver::start(|_| (400, HOSTILE.to_owned()));
    let project = project_with_hostile_event(&format!(
        "type = 'http'\nconnection = {{ url = 'http://{}', allow_private_addresses = true }}",
        server.address
    ));
    project.litepost(&["run", "--until-idle"]);
    assert_eq!(server.count("POST"), 1);
    for arguments in
        [&["tail"][..], &["dead", "show", "1"], &["dead", "list", "--json"], &["status", "-d", HOSTILE], &[HOSTILE]]
    {
        let answer = project.litepost(arguments);
        assert_escaped(&(answer.stdout + &answer.stderr));
    }
    for arguments in ["tail --json", "dead export"] {
        assert_escaped(&on_terminal(&project, arguments));
    }
    assert!(project.good(&["tail", "--json"]).contains("[\"\u{202e}\"]"), "a pipe gets the payload unchanged");
}

#[test]
fn the_log_is_escaped_in_both_formats() {
    let project =
        project_with_hostile_event("type = 'exec'\nconnection.command = ['sh', '-c', 'cat words >&2; exit 3']");
    project.write("words", format!("{HOSTILE}\n"));
    assert_escaped(&on_terminal(&project, "run --until-idle"));
    assert_escaped(&project.litepost(&["run", "--until-idle"]).stderr);
}

#[test]
fn the_stdout_destination_is_escaped_on_a_terminal() {
    assert_escaped(&on_terminal(&project_with_hostile_event("type = 'stdout'"), "run --until-idle"));
}
