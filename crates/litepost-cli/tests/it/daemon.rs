//! A relay with its admin listener, as a process of its own; its whole log is kept in `relay.log` of its place.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use litepost_testkit::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::Place;

/// A relay that is stopped when the test ends.
pub(crate) struct Daemon {
    pub(crate) child: Child,
    pub(crate) address: String,
    token: Option<String>,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Daemon {
    /// Starts `litepost run` and waits until it listens.
    pub(crate) fn start(place: &Place, arguments: &[&str], variables: &[(&str, &str)], token: Option<&str>) -> Self {
        let mut command = place.command(&[&["run"][..], arguments].concat());
        command.envs(variables.iter().copied());
        Self::spawn(place, command, token)
    }

    /// As [`Daemon::start`], for a command that runs a relay in another way.
    pub(crate) fn spawn(place: &Place, mut command: std::process::Command, token: Option<&str>) -> Self {
        let log = std::fs::File::create(place.path("relay.log")).unwrap();
        command.stdout(Stdio::null()).stderr(log);
        let mut daemon =
            Self { child: command.spawn().unwrap(), address: String::new(), token: token.map(str::to_owned) };
        until("the relay listens", || {
            assert!(daemon.child.try_wait().unwrap().is_none(), "it ended: {}", log_of(place));
            // The last line may be half written.
            let log = log_of(place);
            let lines: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            let address = lines.iter().find_map(|line| line["address"].as_str());
            address.unwrap_or_default().clone_into(&mut daemon.address);
            !daemon.address.is_empty()
        });
        daemon
    }

    /// The whole answer, headers included; a stream is read for a moment.
    pub(crate) fn get(&self, path: &str) -> String {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        let token = self.token.as_ref().map_or_else(String::new, |token| format!("Authorization: Bearer {token}\r\n"));
        let address = &self.address;
        write!(socket, "GET {path} HTTP/1.1\r\nHost: {address}\r\n{token}Connection: close\r\n\r\n").unwrap();
        let (mut answer, mut buffer) = (String::new(), [0; 8_192]);
        // A stream goes on until its reader has had enough: a few events of it.
        while let Ok(length @ 1..) = socket.read(&mut buffer) {
            answer.push_str(&String::from_utf8_lossy(&buffer[..length]));
            if answer.split("\r\n\r\n").next().is_some_and(|head| head.contains("text/event-stream")) {
                match answer.matches("\ndata:").count() {
                    0 => {}
                    // Only a change sends a second one.
                    1 => socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap(),
                    _ => break,
                }
            }
        }
        answer
    }
}

/// Sends SIGTERM once the process handles it. Before that, the signal would kill it.
pub(crate) fn terminate(child: &Child) {
    until("the process handles SIGTERM", || handles_sigterm(child));
    rustix::process::kill_process(rustix::process::Pid::from_child(child), Signal::TERM).unwrap();
}

/// True once a relay has passed its startup checks.
pub(crate) fn handles_sigterm(child: &Child) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
}

/// What a relay has logged so far.
pub(crate) fn log_of(place: &Place) -> String {
    String::from_utf8_lossy(&std::fs::read(place.path("relay.log")).unwrap_or_default()).into_owned()
}
