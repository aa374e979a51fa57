//! A MariaDB of the test's own, from the machine's binaries; or a MySQL, from those that `LITEPOST_TEST_MYSQL_BIN` names.
//!
//! Called by tests that need a real MySQL-like server; `cargo xtask mysql` runs them with the variable. Invariant: it
//! listens on loopback only, reads no configuration file of the machine and keeps its temporary tables in its own folder:
//! a server that starts removes every `#sql*` file of its `tmpdir`, so that with a shared one it takes away the tables that
//! others are working with.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Supervised, is_root, new_folder, on_free_port, run, template, wait_until};
use crate::tls::Certificate;

/// The database that a new server has for tests.
const DATABASE: &str = "litepost";

/// A running MariaDB, or MySQL; it stops when this is dropped or the process ends.
#[derive(Debug)]
pub struct MariaDb {
    port: u16,
    socket: PathBuf,
    server: Supervised,
    mysql: bool,
}

controls!(MariaDb, "TERM");

impl MariaDb {
    /// Starts a new server with one empty database.
    ///
    /// # Panics
    /// When MariaDB is not installed or does not start: a test must not pass without its server.
    pub fn start() -> Self {
        on_free_port(|port| Self::try_start(port, None, &Programs::find()))
    }

    /// Starts Oracle's MySQL: the one that `cargo xtask setup` installs, unless `LITEPOST_TEST_MYSQL_BIN` names another.
    ///
    /// # Panics
    /// As [`MariaDb::start`].
    pub fn start_mysql() -> Self {
        let installed = || {
            let own = std::env::current_exe().ok()?;
            own.ancestors().map(|folder| folder.join("conda-mysql-server-9.6.0/bin")).find(|bin| bin.exists())
        };
        let bin = chosen_mysql().or_else(installed).expect("MySQL is not installed: run `cargo xtask setup`");
        on_free_port(|port| Self::try_start(port, None, &Programs::of_mysql(&bin)))
    }

    /// Starts a server that speaks TLS with this certificate.
    ///
    /// # Panics
    /// As [`MariaDb::start`].
    pub fn start_tls(certificate: &Certificate) -> Self {
        on_free_port(|port| Self::try_start(port, Some(certificate), &Programs::find()))
    }

    /// Whether it is a MySQL, for the few tests whose answer is another one there.
    pub fn is_mysql(&self) -> bool {
        self.mysql
    }

    /// A URL of the empty database as a user who may do everything.
    pub fn url(&self) -> String {
        format!("mysql://litepost:litepost@127.0.0.1:{}/{DATABASE}", self.port)
    }

    /// Runs SQL as root; true when it succeeded.
    pub fn root(&self, sql: &str) -> bool {
        client(&self.socket, sql)
    }

    /// Runs SQL as root in the empty database and returns its rows: values parted by tabs, rows by line ends.
    ///
    /// # Panics
    /// When a statement fails.
    pub fn sql(&self, sql: &str) -> String {
        let socket = format!("--socket={}", self.socket.display());
        let mut command: Vec<String> =
            ["mariadb", "--no-defaults", "-u", "root", "-N", "-B", "-D", DATABASE].map(String::from).into();
        command.extend(["--default-character-set=utf8mb4".into(), socket, "-e".into(), sql.into()]);
        String::from_utf8_lossy(&run(&command).stdout).trim_end().to_owned()
    }

    /// Takes away the folder of the server's temporary files, without which MariaDB cannot read its `information_schema`.
    ///
    /// # Panics
    /// When it is not there.
    pub fn lose_temporary_folder(&self) {
        std::fs::rename(self.temporary(), self.temporary().with_extension("lost")).expect("the temporary folder");
    }

    /// Gives the folder back.
    ///
    /// # Panics
    /// When it was not taken away.
    pub fn find_temporary_folder(&self) {
        std::fs::rename(self.temporary().with_extension("lost"), self.temporary()).expect("the folder taken away");
    }

    fn temporary(&self) -> PathBuf {
        self.socket.with_file_name("tmp")
    }

    fn try_start(port: u16, certificate: Option<&Certificate>, programs: &Programs) -> Option<Self> {
        let folder = new_folder("litepost-mariadb-");
        let root = is_root();
        let temporary = folder.join("tmp");
        std::fs::create_dir(&temporary).expect("a folder for temporary tables");
        if root {
            run(&["chown".into(), "-R".into(), "mysql".into(), folder.display().to_string()]);
        }
        let [data, temporary] =
            [("datadir", folder.join("data")), ("tmpdir", temporary)].map(|(o, f)| format!("--{o}={}", f.display()));
        template::copy(&programs.server, "mysql", &folder.join("data"), |data| {
            let arguments = programs.installing(&format!("--datadir={}", data.display()), &temporary);
            run(&programs.command(root, &programs.install, &arguments));
        });
        let socket = folder.join("mysqld.sock");
        let mut arguments = server_arguments(&data, &temporary, &socket, port).to_vec();
        arguments.extend_from_slice(&programs.own);
        if let Some(certificate) = certificate {
            let [cert, key] = certificate.copy_for(&folder, "mysql");
            arguments.extend([
                format!("--ssl-cert={cert}"),
                format!("--ssl-key={key}"),
                "--require-secure-transport=on".into(),
            ]);
        }
        let server = Supervised::start("TERM", &folder, &programs.command(root, &programs.server, &arguments));
        let started = Self { port, socket, server, mysql: programs.mysql };
        if !started.is_up() {
            return None;
        }
        let grants = format!(
            "CREATE DATABASE {DATABASE} CHARACTER SET utf8mb4;
             CREATE USER 'litepost'@'127.0.0.1' IDENTIFIED BY 'litepost';
             GRANT ALL ON *.* TO 'litepost'@'127.0.0.1' WITH GRANT OPTION;"
        );
        assert!(client(&started.socket, &grants), "the server refused its first statements: {}", started.server.log());
        if started.mysql {
            started.tell_the_password();
        }
        Some(started)
    }

    /// MySQL wants to be told a password once, encrypted, before a digest of it will do; sqlx can encrypt only with a feature
    /// more.
    fn tell_the_password(&self) {
        let mut command: Vec<String> =
            ["mariadb", "--no-defaults", "-ulitepost", "-plitepost", "-h127.0.0.1"].map(String::from).into();
        command.extend(["--ssl", "--skip-ssl-verify-server-cert", "-eDO 0"].map(String::from));
        command.push(format!("--port={}", self.port));
        run(&command);
    }

    fn is_up(&self) -> bool {
        wait_until(&self.server, || self.server.listens(self.port) && client(&self.socket, "SELECT 1"))
    }
}

fn chosen_mysql() -> Option<PathBuf> {
    std::env::var_os("LITEPOST_TEST_MYSQL_BIN").map(PathBuf::from)
}

/// What makes a server's files, what serves them, and what only that server wants to be told.
struct Programs {
    mysql: bool,
    install: String,
    server: String,
    own: Vec<String>,
}

impl Programs {
    /// MariaDB's; or MySQL's, from the folder that `LITEPOST_TEST_MYSQL_BIN` names.
    fn find() -> Self {
        let Some(bin) = chosen_mysql() else {
            return Self {
                mysql: false,
                install: "mariadb-install-db".into(),
                server: "mariadbd".into(),
                own: Vec::new(),
            };
        };
        Self::of_mysql(&bin)
    }

    fn of_mysql(bin: &Path) -> Self {
        let server = bin.join("mysqld").display().to_string();
        // It listens for another protocol as well, on a port of its own. And not every build finds its messages by itself.
        let messages = bin.with_file_name("share").join("mysql");
        let own = vec!["--mysqlx=OFF".into(), format!("--lc-messages-dir={}", messages.display())];
        Self { mysql: true, install: server.clone(), server, own }
    }

    /// MySQL's programs are in the build directory, which the user `mysql` may not be able to read.
    fn command(&self, root: bool, program: &str, arguments: &[String]) -> Vec<String> {
        let mut command = as_server(root && !self.mysql, program, arguments);
        command.extend((root && self.mysql).then(|| "--user=root".to_owned()));
        command
    }

    /// The arguments with which the files are made, root without a password.
    fn installing(&self, data: &str, temporary: &str) -> Vec<String> {
        let how: &[&str] = if self.mysql {
            &["--initialize-insecure"]
        } else {
            &["--auth-root-authentication-method=normal", "--skip-test-db"]
        };
        ["--no-defaults", data, temporary].iter().chain(how).map(|word| (*word).to_owned()).collect()
    }
}

/// The server's command line without its program.
fn server_arguments(data: &str, temporary: &str, socket: &Path, port: u16) -> [String; 8] {
    [
        "--no-defaults".to_owned(),
        data.to_owned(),
        temporary.to_owned(),
        format!("--socket={}", socket.display()),
        format!("--port={port}"),
        "--bind-address=127.0.0.1".to_owned(),
        "--skip-name-resolve".to_owned(),
        "--max-connections=300".to_owned(),
    ]
}

/// Runs SQL as root over the socket; true when it succeeded.
fn client(socket: &Path, sql: &str) -> bool {
    Command::new("mariadb")
        .args(["--no-defaults", "-u", "root", "-e", sql])
        .arg(format!("--socket={}", socket.display()))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// The command line that runs a server program, as the user `mysql` when the test is root.
fn as_server(root: bool, program: &str, arguments: &[String]) -> Vec<String> {
    let mut command: Vec<String> = Vec::new();
    if root {
        command.extend(["setpriv", "--reuid=mysql", "--regid=mysql", "--clear-groups"].map(String::from));
    }
    command.push(program.to_owned());
    command.extend_from_slice(arguments);
    command
}
