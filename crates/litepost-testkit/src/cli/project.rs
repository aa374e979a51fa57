//! A temporary folder with a configuration, in which commands run.

use std::ffi::OsString;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;

use super::Relay;

/// Names another binary to test, such as that of an earlier release.
const OTHER_BINARY: &str = "LITEPOST_TEST_BINARY";

/// A folder for one test. Its commands get no environment but `PATH` and what [`Project::set_variable`] adds.
#[derive(Debug)]
pub struct Project {
    folder: tempfile::TempDir,
    variables: Vec<(OsString, OsString)>,
    secret: Option<&'static str>,
}

/// The result of a command.
#[derive(Debug)]
pub struct Answer {
    /// The exit status, or -1 after a signal.
    pub code: i32,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl Project {
    /// An empty folder.
    #[allow(clippy::new_without_default, reason = "a new folder is no default")]
    pub fn new() -> Self {
        let close_idle = std::env::vars_os().filter(|(name, _)| name == "LITEPOST_CLOSE_IDLE");
        // A test of the generated token sets this variable to an empty value.
        let no_token = ("LITEPOST_ADMIN_AUTH".into(), "none".into());
        Self { folder: tempfile::tempdir().unwrap(), variables: close_idle.chain([no_token]).collect(), secret: None }
    }

    /// A folder whose `litepost.toml` is `config`.
    pub fn with_config(config: &str) -> Self {
        let project = Self::new();
        project.configure(config);
        project
    }

    /// Replaces `litepost.toml`.
    pub fn configure(&self, config: &str) {
        self.write("litepost.toml", config);
    }

    /// Adds a variable to the environment of all later commands.
    pub fn set_variable(&mut self, name: &str, value: impl Into<OsString>) {
        self.variables.push((name.into(), value.into()));
    }

    /// Fails the test if an [`Answer`] of this project shows `secret`, or a log or response that is read from its relays.
    pub fn forbid_in_output(&mut self, secret: &'static str) {
        self.secret = Some(secret);
    }

    /// The folder.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The absolute path of a file in the folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    /// Writes a file, creates its directories, and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path
    }

    /// The text of a file, which is empty if the file does not exist.
    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// The complete lines of a file of JSON lines, such as a file destination's.
    pub fn json_lines(&self, name: &str) -> Vec<Value> {
        let text = self.read(name);
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Opens a SQLite file as an application would. The connection waits for locks.
    pub fn database(&self, name: &str) -> rusqlite::Connection {
        let connection = rusqlite::Connection::open(self.path(name)).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        connection
    }

    /// Runs statements in a SQLite file.
    #[track_caller]
    pub fn execute(&self, database: &str, sql: &str) {
        self.database(database).execute_batch(sql).unwrap();
    }

    /// The first column of a query in a SQLite file.
    #[track_caller]
    pub fn column<T: rusqlite::types::FromSql>(&self, database: &str, sql: &str) -> Vec<T> {
        let connection = self.database(database);
        let mut statement = connection.prepare(sql).unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    /// `litepost ARGUMENTS` in this folder, not started yet.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.program(binary());
        command.args(arguments);
        command
    }

    /// A shell script in this folder, not started yet. It can call `litepost`, as a pasted hint does.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.program("bash".into());
        command.env("LITEPOST", binary());
        command.args(["-c", &format!("litepost() {{ \"$LITEPOST\" \"$@\"; }}; {script}")]);
        command
    }

    fn program(&self, program: PathBuf) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.folder()).env_clear().env("PATH", "/usr/bin:/bin").envs(self.variables.clone());
        command
    }

    #[track_caller]
    fn answer(&self, command: &mut Command) -> Answer {
        let answer = Answer::of(command.output().unwrap());
        assert!(!self.secret.is_some_and(|secret| answer.says(secret)), "the secret is shown: {answer:#?}");
        answer
    }

    /// Runs a command to its end.
    #[track_caller]
    pub fn litepost(&self, arguments: &[&str]) -> Answer {
        self.answer(&mut self.command(arguments))
    }

    /// Runs a [script](Project::shell) to its end.
    pub fn script(&self, script: &str) -> Answer {
        self.answer(&mut self.shell(script))
    }

    /// Runs a command as a user who is subject to file permissions: the current one, or `nobody` instead of root.
    pub fn unprivileged(&self, arguments: &[&str]) -> Answer {
        const NOBODY: u32 = 65_534;
        let is_root = self.folder().metadata().unwrap().uid() == 0;
        if !is_root {
            return self.litepost(arguments);
        }

        // That user may not be able to enter the directory of the build.
        std::fs::set_permissions(self.folder(), std::fs::Permissions::from_mode(0o777)).unwrap();
        let program = self.path("program");
        if !program.exists() {
            std::fs::hard_link(binary(), &program).or_else(|_| std::fs::copy(binary(), &program).map(drop)).unwrap();
        }

        self.answer(self.program(program).args(arguments).env_clear().uid(NOBODY).gid(NOBODY))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn good(&self, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        assert_eq!(answer.code, 0, "{arguments:?}: {answer:#?}");
        answer.stdout
    }

    /// Runs a command that must exit with `code`, and returns its standard error.
    #[track_caller]
    pub fn bad(&self, code: i32, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        assert_eq!(answer.code, code, "{arguments:?}: {answer:#?}");
        answer.stderr
    }

    /// Runs a command that must exit with `code`, and returns its standard output followed by its standard error.
    #[track_caller]
    pub fn output(&self, code: i32, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        assert_eq!(answer.code, code, "{arguments:?}: {answer:#?}");
        answer.stdout + &answer.stderr
    }

    /// Runs a command with `--json`. It must succeed.
    #[track_caller]
    pub fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.good(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// Starts a command in the background.
    pub fn start(&self, arguments: &[&str]) -> Relay {
        self.spawn(self.command(arguments))
    }

    fn spawn(&self, command: Command) -> Relay {
        let mut relay = Relay::spawn(command);
        relay.secret = self.secret;
        relay
    }

    /// Starts `litepost run` with an admin listener on a free port, and waits until it listens.
    #[track_caller]
    pub fn relay(&self) -> Relay {
        self.relay_with(&[])
    }

    /// As [`Project::relay`], with `variables` in the environment of this process only.
    #[track_caller]
    pub fn relay_with(&self, variables: &[(&str, &str)]) -> Relay {
        let mut command = self.command(&["run", "--admin", "127.0.0.1:0"]);
        command.envs(variables.iter().copied());
        self.spawn(command).listening()
    }
}

impl Answer {
    /// Converts the output of a finished process.
    pub fn of(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Whether standard output or standard error contains `text`.
    pub fn says(&self, text: &str) -> bool {
        self.stdout.contains(text) || self.stderr.contains(text)
    }

    /// The standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:#?}"))
    }
}

/// The binary that was built with this test program, which is in the directory `deps` beside it.
fn binary() -> PathBuf {
    let named = [OTHER_BINARY, "CARGO_BIN_EXE_litepost"].into_iter().find_map(std::env::var_os);
    named.map_or_else(|| std::env::current_exe().unwrap().parent().unwrap().with_file_name("litepost"), PathBuf::from)
}
