//! `litepost run -- COMMAND`: the application's signals and exit status, and the delivery of its last events.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use litepost_testkit::cli::{Answer, Project, Relay};
use litepost_testkit::until;
use rustix::process::{Pid, Signal, kill_process};

const LITEPOST: &str = env!("CARGO_BIN_EXE_litepost");
const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n\
    [app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";
/// The end of a script that runs until a signal arrives.
const SERVE: &str = "touch started; while :; do sleep 0.02; done";

/// A configuration without its database, and `script` as the application `app.sh`.
fn project_with_application(script: &str) -> Project {
    let project = Project::with_config(CONFIG);
    let functions =
        format!("litepost() {{ '{LITEPOST}' \"$@\"; }}\nemit() {{ litepost enqueue --topic t --payload \"$1\" >&2; }}");
    project.write("app.sh", format!("{functions}\n{script}\n"));
    project
}

fn migrated(script: &str) -> Project {
    let project = project_with_application(script);
    project.good(&["migrate"]);
    project
}

const RUN: [&str; 4] = ["run", "--", "sh", "app.sh"];

fn delivered(project: &Project) -> Vec<i64> {
    project.json_lines("events.jsonl").iter().filter_map(|event| event["payload"].as_i64()).collect()
}

/// Starts the supervisor, and waits until its application has started.
fn supervise(project: &Project, command: Command) -> Relay {
    let mut supervisor = Relay::spawn_group(command);
    supervisor.until("the application starts", |_| project.path("started").exists());
    supervisor
}

fn children(supervisor: &Relay) -> Vec<Pid> {
    let ids = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", supervisor.id())).unwrap();
    ids.split_whitespace().map(|id| Pid::from_raw(id.parse().unwrap()).unwrap()).collect()
}

/// The relay is the first child.
fn relay_of(supervisor: &Relay) -> Pid {
    children(supervisor)[0]
}

#[test]
fn an_application_that_creates_its_database_gets_its_last_event_delivered_and_its_status_returned() {
    let project = project_with_application("litepost migrate >&2; emit 1; cat; exit 7");
    let input = std::fs::File::open(project.write("input", "typed")).unwrap();
    let answer = Answer::of(project.command(&RUN).stdin(input).output().unwrap());
    assert_eq!((answer.code, answer.stdout.as_str(), delivered(&project)), (7, "typed", vec![1]), "{answer:#?}");
    assert!(!answer.says("incomplete"), "{answer:#?}");
}

#[test]
fn an_application_that_a_signal_ends_is_not_reported_as_a_success() {
    let project = migrated("kill -$1 $$");
    let status = |signal| project.command(&RUN).arg(signal).output().unwrap().status;
    assert_eq!(status("TERM").signal(), Some(15));
    assert_eq!(status("KILL").code(), Some(137));
}

#[test]
fn under_nohup_the_application_ignores_a_hangup() {
    let project = migrated("kill -HUP $PPID $$; exit 4");
    let output = Command::new("nohup").arg(LITEPOST).args(RUN).current_dir(project.folder()).output().unwrap();
    assert_eq!(output.status.code(), Some(4), "{output:?}");
}

/// Presses Ctrl-C in a terminal. The supervisor is suspended until the application has handled it, so that a forwarded copy cannot merge
/// with the original. SIGUSR1 would follow that copy.
const TERMINAL: &str = r#"
import os, pty, signal, sys, time
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
def wait_for(name):
    for _ in range(6000):
        if os.path.exists(name):
            return
        time.sleep(0.02)
    os.killpg(pid, signal.SIGKILL)
    sys.exit(f"no {name}")
wait_for("started")
os.kill(pid, signal.SIGSTOP)
os.waitpid(pid, os.WUNTRACED)
os.write(terminal, b"\x03")
wait_for("signals")
os.kill(pid, signal.SIGCONT)
wait_for("events.jsonl")
os.kill(pid, signal.SIGUSR1)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"#;

#[test]
fn ctrl_c_reaches_the_application_once_and_the_relay_keeps_delivering() {
    let project = migrated(&format!("trap 'echo INT >> signals; emit 1' INT; trap 'exit 5' USR1; {SERVE}"));
    let mut terminal = Command::new("python3");
    terminal.args(["-c", TERMINAL, LITEPOST]).args(RUN).current_dir(project.folder()).env("LOG_LEVEL", "error");
    let answer = Answer::of(terminal.output().unwrap());
    assert_eq!(
        (answer.code, project.read("signals").as_str(), delivered(&project)),
        (5, "INT\n", vec![1]),
        "{answer:?}"
    );
}

#[test]
fn a_relay_that_fails_stops_the_application_and_the_status_is_2() {
    let project = migrated(&format!("trap 'emit 1; exit 0' TERM; {SERVE}"));
    let mut supervisor = supervise(&project, project.command(&RUN));
    kill_process(relay_of(&supervisor), Signal::KILL).unwrap();
    assert_eq!((supervisor.wait().code(), delivered(&project)), (Some(2), vec![1]), "{}", supervisor.log());
    assert!(supervisor.log().contains("the relay has failed"));
}

#[test]
fn a_relay_that_cannot_start_keeps_the_application_from_starting() {
    let project = project_with_application("touch started");
    project.configure(&CONFIG.replace("'file'", "'fiel'"));
    let stderr = project.bad(1, &RUN);
    assert!(stderr.contains("fiel") && stderr.contains("the application was not started"), "{stderr}");
    for flag in ["--until-idle", "--json", "--timeout=1"] {
        assert!(project.bad(1, &["run", flag, "--", "sh", "app.sh"]).contains("cannot be used with"), "{flag}");
    }
    assert!(!project.path("started").exists());
}

#[test]
fn a_command_that_cannot_start_has_the_status_that_a_shell_gives_it() {
    let project = migrated("");
    assert!(project.bad(127, &["run", "--", "./missing"]).contains("./missing cannot be started"));
    assert!(project.bad(126, &["run", "--", "./app.sh"]).contains("Permission denied"));
}

#[test]
fn a_killed_supervisor_leaves_no_relay() {
    let project = migrated("touch started; while test -e started; do sleep 0.02; done");
    let supervisor = supervise(&project, project.command(&RUN));
    let stat = format!("/proc/{}/stat", relay_of(&supervisor).as_raw_pid());
    supervisor.signal("KILL");
    until("the relay exits", || std::fs::read_to_string(&stat).map_or(true, |stat| stat.contains(") Z ")));
}

#[test]
fn an_incomplete_drain_is_reported_and_keeps_the_events_and_the_status() {
    let project = migrated("litepost pause shop.audit >&2; emit 1");
    let answer = project.litepost(&RUN);
    assert_eq!((answer.code, delivered(&project)), (0, vec![]), "{answer:#?}");
    assert!(answer.says("paused by an operator") && answer.says("the drain is incomplete"), "{answer:#?}");
    project.good(&["resume", "shop.audit"]);
    project.good(&["run", "--", "true"]);
    assert_eq!(delivered(&project), [1]);
}

#[test]
fn a_paused_destination_without_events_is_no_incomplete_drain() {
    let project = migrated("litepost pause shop.audit >&2");
    let answer = project.litepost(&RUN);
    assert!(answer.code == 0 && !answer.says("incomplete"), "{answer:#?}");
}

/// The lease and the timeout are so long that a drain which waits for either fails the test.
#[test]
fn the_drain_skips_a_destination_that_another_relay_serves_under_any_name() {
    let project = migrated("emit 2; touch started");
    let config = format!("{CONFIG}lease = '1h'\n");
    project.configure(&config);
    project.good(&["enqueue", "--topic", "t", "--payload", "1"]);
    let mut other = project.relay();
    other.until("the other relay delivers", |_| delivered(&project) == [1]);
    for (name, events) in [("audit", 2), ("renamed", 3)] {
        project.write("second.toml", config.replace("audit", name));
        let arguments = ["run", "-c", "second.toml", "--drain-timeout", "7200", "--", "sh", "app.sh"];
        let mut second = Relay::spawn_group(project.command(&arguments));
        assert_eq!(second.wait().code(), Some(0));
        assert!(!second.log().contains("incomplete"), "{}", second.log());
        other.until("the other relay delivers", |_| delivered(&project).len() == events);
    }
}

#[test]
fn a_repeated_signal_ends_a_shutdown_that_hangs() {
    let project = migrated("touch started; while test ! -e hung; do sleep 0.02; done; exit 6");
    let mut supervisor = supervise(&project, project.command(&RUN));
    kill_process(relay_of(&supervisor), Signal::STOP).unwrap();
    project.write("hung", "");
    supervisor.until("the application exits", |supervisor| children(supervisor).len() == 1);
    until("the supervisor exits", || {
        supervisor.signal("TERM");
        !supervisor.is_running()
    });
    assert_eq!(supervisor.wait().code(), Some(6));
    assert!(supervisor.log().contains("the drain is incomplete"));
}

mod system {
    use super::*;

    #[test]
    fn as_process_1_it_reaps_orphans_and_returns_128_plus_the_signal() {
        let project = migrated(
            "test $PPID = 1 || exit 3\n\
         orphan=$(sh -c 'sleep 0.05 >&2 & echo $!')\n\
         for _ in $(seq 3000); do test -e /proc/$orphan || break; sleep 0.02; done\n\
         test -e /proc/$orphan && exit 4\n\
         emit 1; kill -TERM 1; exec sleep 60",
        );
        let mut container = Command::new("unshare");
        container.args(["--map-root-user", "--pid", "--fork", "--mount-proc", LITEPOST]).args(RUN);
        let answer = Answer::of(container.current_dir(project.folder()).output().unwrap());
        assert_eq!((answer.code, delivered(&project)), (143, vec![1]), "{answer:#?}");
    }

    #[test]
    fn signals_are_forwarded_and_events_of_the_shutdown_are_delivered() {
        let traps = "for name in HUP USR1 USR2 INT QUIT; do trap \"echo $name >> signals\" $name; done";
        let project = migrated(&format!("{traps}; trap 'emit 2; exit 0' TERM; emit 1; {SERVE}"));
        // The test runner may have been started with SIGHUP ignored.
        let mut command = Command::new("env");
        command.args(["--default-signal", LITEPOST]).args(RUN).current_dir(project.folder());
        let mut supervisor = supervise(&project, command);
        for (count, signal) in (1..).zip(["HUP", "USR1", "USR2", "INT", "QUIT"]) {
            supervisor.signal(signal);
            supervisor.until("the signal arrives", |_| project.read("signals").lines().count() == count);
        }
        supervisor.until("the relay delivers beside the application", |_| delivered(&project) == [1]);

        project.good(&["reload"]);
        let refusal = project.bad(1, &["reload", "--pid", &supervisor.id().to_string()]);
        assert!(refusal.contains("is not litepost's relay"), "{refusal}");
        supervisor.signal("TERM");
        assert_eq!((supervisor.wait().code(), delivered(&project)), (Some(0), vec![1, 2]), "{}", supervisor.log());
        assert_eq!(project.read("signals"), "HUP\nUSR1\nUSR2\nINT\nQUIT\n");
    }
}

#[test]
fn the_application_gets_only_the_variables_of_the_relays_database() {
    let project = Project::new();
    project.good(&["migrate", "--database", "live.db"]);
    let sink = "[app.a.sink.s]\ntype = 'file'\nconnection.path = '${SHOP_OUTPUT}'";
    project.configure(&format!("[app.a]\ndatabase = '${{SHOP_DATABASE:-${{SHOP_NAME}}.db}}'\n{sink}"));
    project.write(".env", "SHOP_NAME=live\nSHOP_OUTPUT=out.jsonl\n");
    let run = || project.litepost(&["run", "--", "sh", "-c", "env | grep ^SHOP_; true"]);

    assert_eq!(run().stdout, "SHOP_NAME=live\n");

    project.write(".env.local", "SHOP_NAME=local\n");
    let answer = run();
    assert!(answer.stdout.is_empty() && answer.says("SHOP_NAME from .env, but .env.local"), "{answer:?}");
}
