//! An application's database in a directory of its own, and litepost processes that run beside a test.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use litepost_testkit::servers::Postgres;
use litepost_testkit::until;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::Value;

use crate::support::Place;

/// Two tables with two rows each.
pub(crate) const SHOP: &str = "
    CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, password TEXT);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER REFERENCES users, total INTEGER);
    INSERT INTO users VALUES (1, 'ada', 'x'), (2, 'bob', 'y');
    INSERT INTO orders VALUES (10, 1, 4999), (11, 2, 120);";

/// A directory with `app.db` in WAL mode.
pub(crate) fn site(schema: &str) -> Place {
    let place = Place::new();
    execute(&place, "app.db", &format!("PRAGMA journal_mode = WAL; {schema}"));
    place
}

pub(crate) fn postgres() -> Postgres {
    Postgres::start_with(&["fsync=off"])
}

pub(crate) fn open(place: &Place, file: &str) -> Connection {
    let connection = Connection::open(place.path(file)).unwrap();
    connection.busy_timeout(std::time::Duration::from_secs(60)).unwrap();
    connection.execute_batch("PRAGMA synchronous = OFF").unwrap();
    connection
}

pub(crate) fn execute(place: &Place, file: &str, sql: &str) {
    open(place, file).execute_batch(sql).unwrap();
}

/// The rows as psql prints them, or the error.
pub(crate) fn query(place: &Place, file: &str, sql: &str) -> String {
    let text = |value: ValueRef<'_>| match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into_owned(),
    };
    let line = |row: &rusqlite::Row<'_>| {
        Ok((0..row.as_ref().column_count()).map(|at| text(row.get_ref_unwrap(at))).collect::<Vec<_>>().join("|"))
    };
    let read = |connection: Connection| -> rusqlite::Result<Vec<String>> {
        connection.prepare(sql)?.query_map([], line)?.collect()
    };
    read(open(place, file)).map_or_else(|error| error.to_string(), |lines| lines.join("\n"))
}

/// The number of triggers on the application's tables.
pub(crate) fn triggers(place: &Place) -> usize {
    let sql = "SELECT count(*) FROM sqlite_schema WHERE type = 'trigger' AND tbl_name NOT LIKE 'litepost%'";
    query(place, "app.db", sql).parse().unwrap()
}

pub(crate) fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// The destinations that `status` reports; none while the file has no outbox.
pub(crate) fn destinations(place: &Place) -> Vec<Value> {
    let answer = place.litepost(&["status", "--database", "app.db", "--json"]);
    if answer.code == 0 { json(&answer.stdout)["destinations"].as_array().unwrap().clone() } else { Vec::new() }
}

/// The Python that has Django, Alembic and psycopg.
pub(crate) fn python(place: &Place, script: &str, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let own = std::env::current_exe().unwrap();
    let python = own.ancestors().map(|folder| folder.join("venv-python-client/bin/python")).find(|path| path.exists());
    let mut command = Command::new(python.expect("there is no Python environment: run `cargo xtask setup`"));
    command.arg("-B").arg(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/system_replicate").join(script));
    let output = command.args(arguments).envs(variables.iter().copied()).current_dir(place.folder()).output().unwrap();
    assert!(output.status.success(), "{script} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A litepost process, which is killed when the test ends.
pub(crate) struct Running {
    child: Child,
    log: tempfile::NamedTempFile,
}

impl Running {
    pub(crate) fn start(place: &Place, arguments: &[&str]) -> Self {
        Self::of(place.command(arguments))
    }

    pub(crate) fn of(mut command: Command) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        let file = || log.as_file().try_clone().unwrap();
        Self { child: command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn().unwrap(), log }
    }

    /// What it has printed so far, on both streams.
    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap()).into_owned()
    }

    /// Waits for a condition; the process must not end meanwhile.
    #[track_caller]
    pub(crate) fn until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let patience = litepost_testkit::Patience::new();
        until(what, || {
            let ended = self.child.try_wait().unwrap();
            let holds = holds(self);
            assert!(holds || (ended.is_none() && patience.is_left()), "{what}: {ended:?}\n{}", self.output());
            holds
        });
    }

    #[track_caller]
    pub(crate) fn until_printed(&mut self, text: &str) {
        self.until(text, |process| process.output().contains(text));
    }

    pub(crate) fn signal(&self, signal: &str) {
        assert!(Command::new("kill").args([signal, &self.child.id().to_string()]).status().unwrap().success());
    }

    /// Sends a signal, and returns the exit status.
    pub(crate) fn stop(&mut self, signal: &str) -> Option<i32> {
        self.signal(signal);
        self.wait()
    }

    pub(crate) fn wait(&mut self) -> Option<i32> {
        until("the process ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code()
    }

    /// Requests a page of the admin listener, whose address is logged at the level `info`.
    pub(crate) fn get(&mut self, path: &str) -> String {
        self.until_printed("the dashboard is at");
        let output = self.output();
        let mut lines = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let address = lines.find_map(|line| line["address"].as_str().map(str::to_owned)).unwrap();
        let (mut socket, mut answer) = (TcpStream::connect(&address).unwrap(), String::new());
        write!(socket, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
        socket.read_to_string(&mut answer).unwrap();
        answer
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Asserts that `text` has each of `parts`.
#[track_caller]
pub(crate) fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}
