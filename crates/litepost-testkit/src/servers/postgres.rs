//! A PostgreSQL of the test's own, from the machine's binaries.
//!
//! Called by tests that need a real PostgreSQL. Invariant: it listens on loopback only, trusts everybody
//! there, and its durability settings are PostgreSQL's defaults, so that measurements mean something.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{PgBouncer, Supervised, is_root, new_folder_in_memory, on_free_port, run, template, wait_until};
use crate::tls::Certificate;

/// A running PostgreSQL; it stops when this is dropped or the process ends.
#[derive(Debug)]
pub struct Postgres {
    port: u16,
    bin: PathBuf,
    pooler: Option<PgBouncer>,
    server: Supervised,
}

controls!(Postgres, "INT");

impl Postgres {
    /// Starts a new, empty server with the given `name=value` settings.
    ///
    /// # Panics
    /// When PostgreSQL is not installed or does not start: a test must not pass without its server.
    pub fn start_with(settings: &[&str]) -> Self {
        let bin = binaries();
        on_free_port(|port| Self::try_start(&bin, port, settings, None, None))
    }

    /// Starts PostgreSQL 18, which `cargo xtask setup` installs, for features that Debian's version lacks.
    ///
    /// # Panics
    /// As [`Postgres::start_with`].
    pub fn start_version_18() -> Self {
        let test_program = std::env::current_exe().expect("the test's path");
        let mut folders = test_program.ancestors().map(|folder| folder.join("conda-postgresql-18/bin"));
        let bin = folders.find(|bin| bin.exists()).expect("PostgreSQL 18 is not installed: run `cargo xtask setup`");

        on_free_port(|port| Self::try_start(&bin, port, &["fsync=off"], None, None))
    }

    /// Starts a server that speaks TLS with this certificate, and nothing else.
    ///
    /// # Panics
    /// As [`Postgres::start_with`].
    pub fn start_tls(certificate: &Certificate) -> Self {
        let bin = binaries();
        on_free_port(|port| Self::try_start(&bin, port, &[], Some(certificate), None))
    }

    /// Starts a new, empty server with PostgreSQL's own settings.
    ///
    /// # Panics
    /// As [`Postgres::start_with`].
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server with a busy PgBouncer in front of it. Only [`Postgres::url`] leads through the pooler.
    ///
    /// # Panics
    /// As [`Postgres::start_with`] and [`PgBouncer::start`].
    pub fn start_pooled() -> Self {
        let mut server = Self::start();
        server.pooler = Some(PgBouncer::start_busy(&server));
        server
    }

    /// Starts a streaming standby of this server from a base backup, with the given settings.
    ///
    /// # Panics
    /// As [`Postgres::start_with`].
    #[must_use]
    pub fn start_standby(&self, settings: &[&str]) -> Self {
        on_free_port(|port| Self::try_start(&self.bin, port, settings, None, Some(self)))
    }

    /// Disconnects this standby from its primary, so that it falls behind.
    ///
    /// # Panics
    /// When psql fails.
    pub fn stop_streaming(&self) {
        self.psql("ALTER SYSTEM SET primary_conninfo = ''");
        self.psql("SELECT pg_reload_conf()");
        crate::patience::until("the standby stops streaming", || {
            self.psql("SELECT count(*) FROM pg_stat_wal_receiver") == "0"
        });
    }

    /// Copies the database of `source` into this server with `pg_dump` and `pg_restore`. Its roles must exist here.
    ///
    /// # Panics
    /// When either program fails.
    pub fn restore_dump_of(&self, source: &Self) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let dump = folder.path().join("dump").display().to_string();
        run(&[
            source.program("pg_dump"),
            "-Fc".into(),
            "--no-sync".into(),
            "-f".into(),
            dump.clone(),
            source.direct_url(),
        ]);
        run(&[self.program("pg_restore"), "--exit-on-error".into(), "-d".into(), self.direct_url(), dump]);
    }

    /// The server's major version, such as 15.
    ///
    /// # Panics
    /// When psql fails.
    pub fn major_version(&self) -> u32 {
        self.psql("SELECT current_setting('server_version_num')::int / 10000").parse().expect("a version number")
    }

    /// The pooler of [`Postgres::start_pooled`].
    pub fn pooler(&self) -> Option<&PgBouncer> {
        self.pooler.as_ref()
    }

    /// A URL of the database `postgres` as the superuser.
    pub fn url(&self) -> String {
        self.pooler.as_ref().map_or_else(|| self.direct_url(), PgBouncer::url)
    }

    fn direct_url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// The path of one of PostgreSQL's programs.
    pub(super) fn program(&self, name: &str) -> String {
        self.bin.join(name).display().to_string()
    }

    /// Runs SQL through psql and returns its unaligned output.
    ///
    /// # Panics
    /// When psql fails.
    pub fn psql(&self, sql: &str) -> String {
        let psql = self.bin.join("psql").display().to_string();
        let output = run(&[
            psql,
            "-XAtq".into(),
            "-v".into(),
            "ON_ERROR_STOP=1".into(),
            "-d".into(),
            self.direct_url(),
            "-c".into(),
            sql.into(),
        ]);
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn try_start(
        bin: &Path,
        port: u16,
        settings: &[&str],
        certificate: Option<&Certificate>,
        primary: Option<&Self>,
    ) -> Option<Self> {
        let folder = new_folder_in_memory("litepost-pg-");
        let data = folder.join("data").display().to_string();
        let root = is_root();
        if root {
            run(&["chown".into(), "postgres".into(), folder.display().to_string()]);
        }
        if let Some(primary) = primary {
            let how =
                ["-d", &primary.direct_url(), "-D", &data, "--write-recovery-conf", "--checkpoint=fast", "--no-sync"];
            run(&as_server(root, bin, "pg_basebackup", &how));
        } else {
            template::copy(&bin.join("postgres").display().to_string(), "postgres", Path::new(&data), |data| {
                let data = data.display().to_string();
                let how = ["-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale", "C", "--no-sync", "-D", &data];
                run(&as_server(root, bin, "initdb", &how));
            });
        }
        let socket = folder.display().to_string();
        let number = port.to_string();
        let mut arguments = vec!["-D", &data, "-p", &number, "-k", &socket, "-h", "127.0.0.1"];
        // The default of every version after 13.
        arguments.extend(["-c", "password_encryption=scram-sha-256"]);
        for setting in settings {
            arguments.extend(["-c", setting]);
        }
        let tls = certificate.map(|certificate| {
            let [cert, key] = certificate.copy_for(&folder, "postgres");
            // Whoever comes without TLS is turned away.
            let hba = "local all all trust\nhostssl all all 127.0.0.1/32 trust\n";
            std::fs::write(folder.join("data/pg_hba.conf"), hba).expect("a file of rules");
            ["ssl=on".into(), format!("ssl_cert_file={cert}"), format!("ssl_key_file={key}")]
        });
        for setting in tls.iter().flatten() {
            arguments.extend(["-c", setting]);
        }
        let server = Supervised::start("QUIT", &folder, &as_server(root, bin, "postgres", &arguments));
        let started = Self { port, bin: bin.to_owned(), pooler: None, server };
        started.is_up().then_some(started)
    }

    fn is_up(&self) -> bool {
        let (ready, number) = (self.bin.join("pg_isready"), self.port.to_string());
        wait_until(&self.server, || {
            self.server.listens(self.port)
                && Command::new(&ready)
                    .args(["-q", "-h", "127.0.0.1", "-p", &number])
                    .stdout(Stdio::null())
                    .status()
                    .is_ok_and(|status| status.success())
        })
    }
}

/// The command line that runs a server program, as the user `postgres` when the test is root.
fn as_server(root: bool, bin: &Path, program: &str, arguments: &[&str]) -> Vec<String> {
    let mut command: Vec<String> = Vec::new();
    if root {
        command.extend(expose_installation(bin));
        command.extend(["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"].map(String::from));
    }
    command.push(bin.join(program).display().to_string());
    command.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    command
}

/// A command prefix for an installation below a directory that only root can enter, such as its home. conda's build cannot be moved.
/// In a private mount namespace, that directory then holds only the installation.
fn expose_installation(bin: &Path) -> Vec<String> {
    const SCRIPT: &str = r#"cd "$1" && mount -t tmpfs -o mode=755 tmpfs "$2" && mkdir -p "$1" &&
        mount --no-canonicalize --bind . "$1" && cd / && shift 2 && exec "$@""#;

    let is_private =
        |folder: &&Path| folder.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o001 == 0);
    let Some((installation, private)) = bin.parent().zip(bin.ancestors().skip(2).filter(is_private).last()) else {
        return Vec::new();
    };

    let command = ["unshare", "--mount", "sh", "-c", SCRIPT, "sh"].map(String::from);
    command.into_iter().chain([installation, private].map(|path| path.display().to_string())).collect()
}

/// The folder with `initdb` and `postgres`: `LITEPOST_TEST_PG_BIN`, or the newest of Debian's folders.
fn binaries() -> PathBuf {
    if let Some(folder) = std::env::var_os("LITEPOST_TEST_PG_BIN") {
        return PathBuf::from(folder);
    }
    let mut found: Vec<PathBuf> = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path().join("bin"))
        .filter(|bin| bin.join("initdb").exists())
        .collect();
    found.sort();
    found.pop().expect("PostgreSQL is not installed: apt install postgresql, or set LITEPOST_TEST_PG_BIN")
}
