//! A process in the background, usually `litepost run`: its log, its signals and its admin listener.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};

use serde_json::Value;

use crate::Patience;

/// A running process, which is killed when dropped. Its log is printed if the test fails.
#[derive(Debug)]
pub struct Relay {
    child: Child,
    log: tempfile::NamedTempFile,
    leads_group: bool,
    /// What neither its log nor a response may show.
    pub(super) secret: Option<&'static str>,
}

impl Relay {
    /// Starts `command`. Both of its outputs go to the log.
    pub fn spawn(mut command: Command) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        let log_file = || log.as_file().try_clone().unwrap();
        let child = command.stdin(Stdio::null()).stdout(log_file()).stderr(log_file()).spawn().unwrap();
        Self { child, log, leads_group: false, secret: None }
    }

    /// Starts `command` in a process group of its own, as a shell would. The whole group is killed at the end.
    pub fn spawn_group(mut command: Command) -> Self {
        command.process_group(0);
        let mut relay = Self::spawn(command);
        relay.leads_group = true;
        relay
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// What the process has printed so far.
    pub fn log(&self) -> String {
        let log = String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap()).into_owned();
        self.assert_no_secret(&log);
        log
    }

    fn assert_no_secret(&self, text: &str) {
        assert!(!self.secret.is_some_and(|secret| text.contains(secret)), "the secret is shown: {text}");
    }

    /// The lines of the log that are JSON.
    pub fn records(&self) -> Vec<Value> {
        self.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Whether the process has not ended.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until `holds`. Fails with `what` if the process ends first, or after two minutes.
    #[track_caller]
    pub fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        let patience = Patience::new();
        loop {
            // Read first, because the process may fulfil the condition as it ends.
            let exit_status = self.child.try_wait().unwrap();
            if holds(self) {
                return;
            }

            assert!(exit_status.is_none(), "the process ended ({exit_status:?}) before this happened: {what}");
            assert!(patience.is_left(), "never happened: {what}");
            std::thread::sleep(patience.pause());
        }
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub fn until_logged(&mut self, text: &str) {
        self.until(&format!("the log has {text:?}"), |relay| relay.log().contains(text));
    }

    /// Sends a signal, such as `TERM`, to the process.
    #[track_caller]
    pub fn signal(&self, name: &str) {
        assert!(send(name, &self.id().to_string()), "{name} was not sent");
    }

    /// Sends a signal to its [process group](Relay::spawn_group), as Ctrl-C does.
    #[track_caller]
    pub fn signal_group(&self, name: &str) {
        assert!(self.leads_group && send(name, &format!("-{}", self.id())), "{name} was not sent to the group");
    }

    /// Waits until the process has ended.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        crate::until("the process ends", || !self.is_running());
        self.child.wait().unwrap()
    }

    /// Sends a signal, and returns the exit status, which is `None` if the signal ended the process.
    #[track_caller]
    pub fn stop(&mut self, signal: &str) -> Option<i32> {
        self.signal(signal);
        self.wait().code()
    }

    /// Stops it with SIGTERM once it handles that signal, which a relay does a moment after it listens.
    #[track_caller]
    pub fn terminate(&mut self) -> Option<i32> {
        self.until("the process handles SIGTERM", |relay| handles_sigterm(relay.id()));
        self.stop("TERM")
    }

    /// Returns it once its admin listener has an [address](Relay::address).
    #[must_use]
    #[track_caller]
    pub fn listening(mut self) -> Self {
        self.address();
        self
    }

    /// The host and port of the admin listener. Waits until they are logged, which needs the level `info`.
    #[track_caller]
    pub fn address(&mut self) -> String {
        let mut address = None;
        self.until("the relay listens", |relay| {
            address = relay.records().iter().find_map(|record| record["address"].as_str().map(str::to_owned));
            address.is_some()
        });
        address.unwrap()
    }

    /// The status and body of the admin listener's response to a GET request.
    #[track_caller]
    pub fn get(&mut self, path: &str) -> (u16, String) {
        self.request("GET", path, "")
    }

    /// The status and body of its response to a request with a JSON body.
    #[track_caller]
    pub fn request(&mut self, method: &str, path: &str, json: &str) -> (u16, String) {
        let host = format!("Host: {}", self.address());
        let (status, _, body) = self.exchange(method, path, &host, json);
        (status, body)
    }

    /// As [`Relay::request`], with these header lines, which include `Host`. Also returns the response's headers.
    #[track_caller]
    pub fn exchange(&mut self, method: &str, path: &str, headers: &str, json: &str) -> (u16, String, String) {
        let mut socket = TcpStream::connect(self.address()).unwrap();
        let headers = format!("{headers}\r\nContent-Type: application/json\r\nContent-Length: {}", json.len());
        write!(socket, "{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{json}").unwrap();

        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        self.assert_no_secret(&response);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), head.to_owned(), body.to_owned())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Once the leader has been reaped, its id may belong to another group.
        if self.leads_group && matches!(self.child.try_wait(), Ok(None)) {
            send("KILL", &format!("-{}", self.id()));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();

        if std::thread::panicking() {
            let _ = std::io::stderr().write_all(&std::fs::read(self.log.path()).unwrap_or_default());
        }
    }
}

fn handles_sigterm(process_id: u32) -> bool {
    const SIGTERM_BIT: u64 = 1 << 14;
    let status = std::fs::read_to_string(format!("/proc/{process_id}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    caught.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).unwrap() & SIGTERM_BIT != 0)
}

fn send(signal: &str, target: &str) -> bool {
    Command::new("kill").args(["-s", signal, "--", target]).status().is_ok_and(|status| status.success())
}
