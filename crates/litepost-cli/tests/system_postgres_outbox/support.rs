//! A PostgreSQL server with an outbox, a directory with its configuration, and relays.
//!
//! Invariant: every output that these helpers read is checked for the password.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use litepost_testkit::servers::Postgres;
use litepost_testkit::until;
use serde_json::Value;

/// Part of every password in these tests.
pub(crate) const PASSWORD: &str = "hunter2";

/// A file destination `shop.file` for all topics, which [`Shop::delivered`] reads.
pub(crate) const FILE: &str = "[app.shop.sink.file]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";

#[track_caller]
fn without_password(text: String) -> String {
    assert!(!text.contains(PASSWORD), "the password is shown: {text}");
    text
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// The app `shop`. Its tables are in the schema `shop` of the role `shop`, which has a password and no special rights.
pub(crate) struct Shop {
    pub(crate) server: Postgres,
    /// The value of `DATABASE_URL` for commands.
    pub(crate) url: String,
    directory: tempfile::TempDir,
}

impl Shop {
    /// A migrated outbox. `config` follows the `database` line of `[app.shop]`.
    pub(crate) fn start(config: &str) -> Self {
        let shop = Self::on(Postgres::start_with(&["fsync=off"]), config);
        shop.good(&["migrate"]);
        shop
    }

    /// An outbox that is not migrated yet.
    pub(crate) fn on(server: Postgres, config: &str) -> Self {
        let rules = server.psql("SHOW hba_file");
        let others = std::fs::read_to_string(&rules).unwrap();
        // SCRAM is slow in a debug build.
        std::fs::write(rules, format!("host all shop 127.0.0.1/32 password\n{others}")).unwrap();
        server.psql(&format!(
            "SELECT pg_reload_conf(); CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA AUTHORIZATION shop"
        ));
        let url = format!("postgres://shop:{PASSWORD}@127.0.0.1:{}/postgres", server.port());
        let shop = Self { server, url, directory: tempfile::tempdir().unwrap() };
        shop.configure(config);
        shop
    }

    /// How messages name the outbox.
    pub(crate) fn name(&self) -> String {
        format!("postgres://shop@127.0.0.1:{}/postgres", self.server.port())
    }

    pub(crate) fn configure(&self, config: &str) {
        self.write("litepost.toml", &format!("[app.shop]\ndatabase = '${{DATABASE_URL}}'\n{config}"));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Runs SQL in one transaction as the application.
    pub(crate) fn sql(&self, sql: &str) -> String {
        self.server.psql(&format!("SET ROLE shop; {sql}"))
    }

    /// Commits an event of the topic `orders` for each number, which is its payload. Its key is the number modulo 10.
    pub(crate) fn enqueue(&self, numbers: std::ops::RangeInclusive<i64>) {
        self.sql(&format!(
            "INSERT INTO litepost_outbox (topic, key, type, payload) \
             SELECT 'orders', (n % 10)::text, 'Created', n::text AS payload FROM generate_series({}, {}) n ORDER BY n",
            numbers.start(),
            numbers.end()
        ));
    }

    /// The complete lines of the [`FILE`] destination.
    pub(crate) fn delivered(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(self.path("events.jsonl")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_litepost"));
        command.args(arguments).current_dir(self.directory.path());
        command.env_clear().env("PATH", "/usr/bin:/bin").env("DATABASE_URL", &self.url);
        command.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src"));
        command
    }

    #[track_caller]
    pub(crate) fn litepost(&self, arguments: &[&str]) -> Answer {
        let output = self.command(arguments).output().unwrap();
        assert!(!self.path("postgres:").exists(), "{arguments:?} took the URL for a path");
        let (stdout, stderr) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
        Answer {
            code: output.status.code().unwrap_or(-1),
            stdout: without_password(stdout),
            stderr: without_password(stderr),
        }
    }

    /// The standard output of a command that must succeed.
    #[track_caller]
    pub(crate) fn good(&self, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        assert_eq!(answer.code, 0, "{arguments:?}: {answer:#?}");
        answer.stdout
    }

    /// Both outputs of a command that must fail.
    #[track_caller]
    pub(crate) fn bad(&self, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        assert!(matches!(answer.code, 1 | 2), "{arguments:?}: {answer:#?}");
        answer.stdout + &answer.stderr
    }

    /// The answer of a command that must succeed, with `--json`.
    #[track_caller]
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.good(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// The row of the destination `shop.NAME` in `litepost status`.
    #[track_caller]
    pub(crate) fn status(&self, name: &str) -> Value {
        let status = self.json(&["status"]);
        status["destinations"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap().clone()
    }

    /// Starts a relay with an admin listener, which logs to `NAME.log`.
    pub(crate) fn relay(&self, name: &str) -> Relay {
        self.relay_with(name, &[])
    }

    /// The same with environment variables.
    pub(crate) fn relay_with(&self, name: &str, variables: &[(&str, &str)]) -> Relay {
        let log = self.path(&format!("{name}.log"));
        let mut command = self.command(&["run", "--admin", "127.0.0.1:0"]);
        command.envs(variables.iter().copied());
        command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
        let mut relay = Relay { child: command.spawn().unwrap(), address: String::new(), log };
        until("the relay listens", || {
            assert!(relay.child.try_wait().unwrap().is_none(), "it ended: {}", relay.log());
            let lines: Vec<Value> = relay.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            lines.iter().find_map(|line| line["address"].as_str()).unwrap_or_default().clone_into(&mut relay.address);
            !relay.address.is_empty()
        });
        relay
    }
}

/// A running `litepost run`, which is killed when dropped.
pub(crate) struct Relay {
    pub(crate) child: Child,
    address: String,
    log: PathBuf,
}

impl Relay {
    pub(crate) fn log(&self) -> String {
        without_password(String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned())
    }

    /// Sends a signal, such as `STOP`.
    pub(crate) fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([format!("-{name}"), self.child.id().to_string()]).status();
        assert!(sent.unwrap().success());
    }

    /// The status and body of the response to a GET request.
    pub(crate) fn get(&self, path: &str) -> (u16, String) {
        self.request("GET", path, "")
    }

    pub(crate) fn request(&self, method: &str, path: &str, json: &str) -> (u16, String) {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        let head =
            format!("Host: {}\r\nContent-Type: application/json\r\nContent-Length: {}", self.address, json.len());
        write!(socket, "{method} {path} HTTP/1.0\r\n{head}\r\n\r\n{json}").unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        let response = without_password(response);
        (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let _ = std::io::stderr().write_all(&std::fs::read(&self.log).unwrap_or_default());
        }
    }
}

/// The field `name` of each event.
pub(crate) fn each(events: &[Value], name: &str) -> Value {
    events.iter().map(|event| event[name].clone()).collect()
}

/// A SQL destination `shop.NAME` for `tables`, in the schema `public` of the outbox's server.
pub(crate) fn warehouse(shop: &Shop, name: &str, tables: &str) -> String {
    format!(
        "[app.shop.db.{name}]\ntype = 'postgres'\ntables = [{tables}]\nconnection = {{ url = '{}' }}\n",
        shop.server.url()
    )
}

/// Commits a statement event for each number, which inserts it into `table`. Its key is the number modulo 10.
pub(crate) fn enqueue_statements(shop: &Shop, table: &str, numbers: std::ops::RangeInclusive<i64>) {
    shop.sql(&format!(
        "INSERT INTO litepost_outbox (topic, key, type, payload) SELECT '{table}', (n % 10)::text, 'sql', \
         json_build_object('sql', 'INSERT INTO {table} (n) VALUES (?)', 'args', json_build_array(n))::text \
         FROM generate_series({}, {}) n ORDER BY n",
        numbers.start(),
        numbers.end()
    ));
}
