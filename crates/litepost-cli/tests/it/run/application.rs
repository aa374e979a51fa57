//! `litepost run -- COMMAND`: the application's signals and exit status, and the delivery of its last events.

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};

use litepost_testkit::until;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::daemon::log_of;
use crate::support::{Answer, Place};

const LITEPOST: &str = env!("CARGO_BIN_EXE_litepost");
const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n\
    [app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";
/// The end of a script that runs until a signal arrives.
const SERVE: &str = "touch started; while :; do sleep 0.02; done";

/// A configuration without its database, and `script` as the application `app.sh`.
fn project(script: &str) -> Place {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    let functions =
        format!("litepost() {{ '{LITEPOST}' \"$@\"; }}\nemit() {{ litepost enqueue --topic t --payload \"$1\" >&2; }}");
    place.write("app.sh", format!("{functions}\n{script}\n"));
    place
}

fn migrated(script: &str) -> Place {
    let place = project(script);
    place.good(&["migrate"]);
    place
}

const RUN: [&str; 4] = ["run", "--", "sh", "app.sh"];

fn read(place: &Place, name: &str) -> String {
    std::fs::read_to_string(place.path(name)).unwrap_or_default()
}

fn delivered(place: &Place) -> Vec<i64> {
    let payload = |line| serde_json::from_str::<serde_json::Value>(line).ok()?["payload"].as_i64();
    read(place, "events.jsonl").lines().filter_map(payload).collect()
}

/// The supervisor, in a process group that is killed when the test ends.
struct Running(Child);

impl Running {
    fn start(place: &Place, mut command: Command) -> Self {
        let log = std::fs::File::create(place.path("relay.log")).unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        let mut running = Self(command.spawn().unwrap());
        until("the application starts", || {
            assert!(running.0.try_wait().unwrap().is_none(), "{}", log_of(place));
            place.path("started").exists()
        });
        running
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    fn send(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// The relay is the first child.
    fn relay(&self) -> Pid {
        let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id())).unwrap();
        Pid::from_raw(children.split(' ').next().unwrap().parse().unwrap()).unwrap()
    }

    fn wait(&mut self) -> ExitStatus {
        until("the supervisor exits", || self.0.try_wait().unwrap().is_some());
        self.0.wait().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let _ = kill_process_group(self.pid(), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

#[test]
fn an_application_that_creates_its_database_gets_its_last_event_delivered_and_its_status_returned() {
    let place = project("litepost migrate >&2; emit 1; cat; exit 7");
    let input = std::fs::File::open(place.write("input", "typed")).unwrap();
    let answer = Answer::of(place.command(&RUN).stdin(input).output().unwrap());
    assert_eq!((answer.code, answer.stdout.as_str(), delivered(&place)), (7, "typed", vec![1]), "{answer:#?}");
    assert!(!answer.says("incomplete"), "{answer:#?}");
}

#[test]
fn an_application_that_a_signal_ends_is_not_reported_as_a_success() {
    let place = migrated("kill -$1 $$");
    let status = |signal| place.command(&RUN).arg(signal).output().unwrap().status;
    assert_eq!(status("TERM").signal(), Some(15));
    assert_eq!(status("KILL").code(), Some(137));
}

#[test]
fn under_nohup_the_application_ignores_a_hangup() {
    let place = migrated("kill -HUP $PPID $$; exit 4");
    let output = Command::new("nohup").arg(LITEPOST).args(RUN).current_dir(place.folder()).output().unwrap();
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
    let place = migrated(&format!("trap 'echo INT >> signals; emit 1' INT; trap 'exit 5' USR1; {SERVE}"));
    let mut terminal = Command::new("python3");
    terminal.args(["-c", TERMINAL, LITEPOST]).args(RUN).current_dir(place.folder()).env("LOG_LEVEL", "error");
    let answer = Answer::of(terminal.output().unwrap());
    assert_eq!((answer.code, read(&place, "signals").as_str(), delivered(&place)), (5, "INT\n", vec![1]), "{answer:?}");
}

#[test]
fn a_relay_that_fails_stops_the_application_and_the_status_is_2() {
    let place = migrated(&format!("trap 'emit 1; exit 0' TERM; {SERVE}"));
    let mut running = Running::start(&place, place.command(&RUN));
    kill_process(running.relay(), Signal::KILL).unwrap();
    assert_eq!((running.wait().code(), delivered(&place)), (Some(2), vec![1]), "{}", log_of(&place));
    assert!(log_of(&place).contains("the relay has failed"));
}

#[test]
fn a_relay_that_cannot_start_keeps_the_application_from_starting() {
    let place = project("touch started");
    place.write("litepost.toml", CONFIG.replace("'file'", "'fiel'"));
    let stderr = place.bad(1, &RUN);
    assert!(stderr.contains("fiel") && stderr.contains("the application was not started"), "{stderr}");
    for flag in ["--until-idle", "--json", "--timeout=1"] {
        assert!(place.bad(1, &["run", flag, "--", "sh", "app.sh"]).contains("cannot be used with"), "{flag}");
    }
    assert!(!place.path("started").exists());
}

#[test]
fn a_command_that_cannot_start_has_the_status_that_a_shell_gives_it() {
    let place = migrated("");
    assert!(place.bad(127, &["run", "--", "./missing"]).contains("./missing cannot be started"));
    assert!(place.bad(126, &["run", "--", "./app.sh"]).contains("Permission denied"));
}

#[test]
fn a_killed_supervisor_leaves_no_relay() {
    let place = migrated("touch started; while test -e started; do sleep 0.02; done");
    let running = Running::start(&place, place.command(&RUN));
    let stat = format!("/proc/{}/stat", running.relay().as_raw_pid());
    running.send(Signal::KILL);
    until("the relay exits", || std::fs::read_to_string(&stat).map_or(true, |stat| stat.contains(") Z ")));
}

#[test]
fn an_incomplete_drain_is_reported_and_keeps_the_events_and_the_status() {
    let place = migrated("litepost pause shop.audit >&2; emit 1");
    let answer = place.litepost(&RUN);
    assert_eq!((answer.code, delivered(&place)), (0, vec![]), "{answer:#?}");
    assert!(answer.says("paused by an operator") && answer.says("the drain is incomplete"), "{answer:#?}");
    place.good(&["resume", "shop.audit"]);
    place.good(&["run", "--", "true"]);
    assert_eq!(delivered(&place), [1]);
}

#[test]
fn a_paused_destination_without_events_is_no_incomplete_drain() {
    let place = migrated("litepost pause shop.audit >&2");
    let answer = place.litepost(&RUN);
    assert!(answer.code == 0 && !answer.says("incomplete"), "{answer:#?}");
}

/// The lease and the timeout are so long that a drain which waits for either fails the test.
#[test]
fn the_drain_skips_a_destination_that_another_relay_serves_under_any_name() {
    let place = migrated("emit 2; touch started");
    let config = format!("{CONFIG}lease = '1h'\n");
    place.write("litepost.toml", &config);
    place.good(&["enqueue", "--topic", "t", "--payload", "1"]);
    let _other = crate::daemon::Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    until("the other relay delivers", || delivered(&place) == [1]);
    for (name, events) in [("audit", 2), ("renamed", 3)] {
        place.write("second.toml", config.replace("audit", name));
        let mut second = place.command(&["run", "-c", "second.toml", "--drain-timeout", "7200", "--", "sh", "app.sh"]);
        second.stderr(std::fs::File::create(place.path("second.log")).unwrap()).process_group(0);
        assert_eq!(Running(second.spawn().unwrap()).wait().code(), Some(0));
        assert!(!read(&place, "second.log").contains("incomplete"), "{}", read(&place, "second.log"));
        until("the other relay delivers", || delivered(&place).len() == events);
    }
}

#[test]
fn a_repeated_signal_ends_a_shutdown_that_hangs() {
    let place = migrated("touch started; while test ! -e hung; do sleep 0.02; done; exit 6");
    let mut running = Running::start(&place, place.command(&RUN));
    kill_process(running.relay(), Signal::STOP).unwrap();
    let children = format!("/proc/{0}/task/{0}/children", running.0.id());
    place.write("hung", "");
    until("the application exits", || std::fs::read_to_string(&children).unwrap().split_whitespace().count() == 1);
    until("the supervisor exits", || {
        running.send(Signal::TERM);
        running.0.try_wait().unwrap().is_some()
    });
    assert_eq!(running.wait().code(), Some(6));
    assert!(log_of(&place).contains("the drain is incomplete"));
}

mod system {
    use super::*;

    #[test]
    fn as_process_1_it_reaps_orphans_and_returns_128_plus_the_signal() {
        let place = migrated(
            "test $PPID = 1 || exit 3\n\
         orphan=$(sh -c 'sleep 0.05 >&2 & echo $!')\n\
         for _ in $(seq 3000); do test -e /proc/$orphan || break; sleep 0.02; done\n\
         test -e /proc/$orphan && exit 4\n\
         emit 1; kill -TERM 1; exec sleep 60",
        );
        let mut container = Command::new("unshare");
        container.args(["--map-root-user", "--pid", "--fork", "--mount-proc", LITEPOST]).args(RUN);
        let answer = Answer::of(container.current_dir(place.folder()).output().unwrap());
        assert_eq!((answer.code, delivered(&place)), (143, vec![1]), "{answer:#?}");
    }

    #[test]
    fn signals_are_forwarded_and_events_of_the_shutdown_are_delivered() {
        let traps = "for name in HUP USR1 USR2 INT QUIT; do trap \"echo $name >> signals\" $name; done";
        let place = migrated(&format!("{traps}; trap 'emit 2; exit 0' TERM; emit 1; {SERVE}"));
        // The test runner may have been started with SIGHUP ignored.
        let mut command = Command::new("env");
        command.args(["--default-signal", LITEPOST]).args(RUN).current_dir(place.folder());
        let mut running = Running::start(&place, command);
        for (count, signal) in (1..).zip([Signal::HUP, Signal::USR1, Signal::USR2, Signal::INT, Signal::QUIT]) {
            running.send(signal);
            until("the signal arrives", || read(&place, "signals").lines().count() == count);
        }
        until("the relay delivers beside the application", || delivered(&place) == [1]);

        place.good(&["reload"]);
        let refusal = place.bad(1, &["reload", "--pid", &running.0.id().to_string()]);
        assert!(refusal.contains("is not litepost's relay"), "{refusal}");
        running.send(Signal::TERM);
        assert_eq!((running.wait().code(), delivered(&place)), (Some(0), vec![1, 2]), "{}", log_of(&place));
        assert_eq!(read(&place, "signals"), "HUP\nUSR1\nUSR2\nINT\nQUIT\n");
    }
}
