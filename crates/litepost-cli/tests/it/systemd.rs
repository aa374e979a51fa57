//! sd_notify on a real socket: READY when delivery is under way, WATCHDOG while the lanes turn, STOPPING at the end.

use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::{Answer, Place, column};

struct Service {
    child: Child,
    socket: UnixDatagram,
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Service {
    fn start(place: &Place, failpoints: &str) -> Self {
        Self::with_variable(place, "LITEPOST_FAILPOINT", failpoints)
    }

    fn with_variable(place: &Place, name: &str, value: &str) -> Self {
        let path = place.path("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        // As systemd does it: the watchdog is for one process.
        let mut run = Command::new("sh");
        run.args(["-c", "WATCHDOG_PID=$$ exec \"$LITEPOST\" run"]).current_dir(place.folder()).env_clear();
        run.env("PATH", "/usr/bin:/bin").env("LITEPOST", env!("CARGO_BIN_EXE_litepost"));
        run.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "400000").env(name, value);
        run.stdout(Stdio::null()).stderr(std::fs::File::create(place.path("relay.log")).unwrap());
        Self { child: run.spawn().unwrap(), socket }
    }

    /// What comes next.
    fn told(&self) -> String {
        let mut buffer = [0; 1_024];
        let length = self.socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    /// What comes next beside signs of life, and how many of those came before it.
    fn told_after_signs(&self) -> (usize, String) {
        let mut signs = 0;
        loop {
            let told = self.told();
            if told.trim() != "WATCHDOG=1" {
                return (signs, told);
            }
            signs += 1;
        }
    }
}

fn shop(sink: &str) -> Place {
    let place = Place::new();
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.s]\n{sink}\n"));
    place.good(&["migrate", "--database", "shop.db"]);
    place
}

#[test]
fn ready_signs_of_life_and_the_end_are_told() {
    // A destination that is down is no reason to start the relay anew.
    let place = shop("type = 'http'\nconnection = { url = 'http://127.0.0.1:1', allow_private_addresses = true }");
    place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "x"]);
    let service = Service::start(&place, "");
    let (_, ready) = service.told_after_signs();
    assert!(ready.starts_with("READY=1\nSTATUS=delivering"), "{ready}");
    let lanes = column(&place.path("shop.db"), "SELECT count(*) FROM litepost_cursor");
    assert_eq!(lanes, [1], "ready before the destination was registered");
    for _ in 0..5 {
        assert_eq!(service.told().trim(), "WATCHDOG=1");
    }
    rustix::process::kill_process(pid(&service), rustix::process::Signal::TERM).unwrap();
    let (_, stopping) = service.told_after_signs();
    assert!(stopping.starts_with("STOPPING=1\n"), "{stopping}");
}

fn pid(service: &Service) -> rustix::process::Pid {
    rustix::process::Pid::from_raw(i32::try_from(service.child.id()).unwrap()).unwrap()
}

#[test]
fn only_a_configured_service_manager_is_notified() {
    let place = shop("type = 'blackhole'");
    let warns = |socket: Option<&str>| {
        place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "x"]);
        let mut run = place.command(&["run", "--until-idle"]);
        let answer = Answer::of(run.envs(socket.map(|name| ("NOTIFY_SOCKET", place.path(name)))).output().unwrap());
        assert_eq!(answer.code, 0, "{answer:#?}");
        answer.stderr.contains("cannot notify the service manager")
    };
    assert!(!warns(None));
    assert!(warns(Some("missing")));
    assert_eq!(column(&place.path("shop.db"), "SELECT delivered FROM litepost_cursor"), [2]);
}

mod system {
    use super::*;

    #[cfg(feature = "failpoints")]
    #[test]
    fn a_stuck_lane_stops_the_watchdog_while_the_process_runs() {
        let place = shop("type = 'blackhole'\nlease = '1s'");
        // Each delay is 300 ms: the lane hangs for ten minutes in its first write, as on a disk that does not answer.
        let mut service = Service::start(&place, &"acquire.before-commit=delay;".repeat(2_000));
        service.socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        let mut buffer = [0; 1_024];
        litepost_testkit::until("the watchdog is silent about a stuck lane", || {
            service.socket.recv(&mut buffer).is_err() && crate::daemon::log_of(&place).contains("a lane is stuck")
        });
        assert_eq!(service.child.try_wait().unwrap(), None);
    }

    #[test]
    fn files_that_wait_for_their_turn_do_not_prevent_readiness() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connection =
            format!("{{ url = 'http://{}', allow_private_addresses = true }}", silent.local_addr().unwrap());
        let place = shop("type = 'stdout'");
        place.good(&["enqueue", "--topic", "t", "--payload", "x"]);
        let template = rusqlite::Connection::open(place.path("shop.db")).unwrap();
        let app = |n: i32| {
            template.execute("VACUUM INTO ?", [place.path(&format!("{n}.db")).to_str()]).unwrap();
            format!(
                "[app.a{n}]\ndatabase = '{n}.db'\nsink.s = {{ type = 'http', timeout = '1h', connection = {connection} }}\n"
            )
        };
        place.write("litepost.toml", (0..17).map(app).collect::<Vec<_>>().concat());
        let service = Service::with_variable(&place, "LITEPOST_SHORT_TIMERS", "1");
        litepost_testkit::until("the relay is ready", || service.told().trim() == "READY=1");
    }
}
