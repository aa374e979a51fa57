//! A PgBouncer in transaction mode in front of a test's PostgreSQL.
//!
//! Called by tests of connection pooling. Invariant: server connections are handed out in rotation and are never reset, so a
//! client that relies on session state fails, and state that it leaves behind stays visible.

use std::path::Path;

use super::{Postgres, Supervised, is_root, new_folder, on_free_port, run, wait_until};

/// Server connections of the pool.
const POOL_SIZE: usize = 4;

/// A running PgBouncer; it stops when this is dropped or the process ends.
#[derive(Debug)]
pub struct PgBouncer {
    port: u16,
    psql: String,
    traffic: Option<Supervised>,
    server: Supervised,
}

controls!(PgBouncer, "TERM");

impl PgBouncer {
    /// Starts a pooler that has no other clients.
    ///
    /// # Panics
    /// When PgBouncer is not installed or does not start.
    pub fn start(postgres: &Postgres) -> Self {
        on_free_port(|port| Self::try_start(postgres, port))
    }

    /// Starts a pooler that two other clients use all the time, also after a restart of the server.
    ///
    /// # Panics
    /// As [`PgBouncer::start`].
    pub fn start_busy(postgres: &Postgres) -> Self {
        const LOOP: &str = r#"while :; do "$0" -n -c 2 -R 40 -T 600 -f "$1" "$2"; sleep 0.2; done"#;
        let mut pooler = Self::start(postgres);
        let folder = new_folder("litepost-pgbench-");
        let script = folder.join("traffic.sql");
        std::fs::write(&script, "SELECT pg_sleep(0.02);\n").expect("a script");
        let command = ["sh", "-c", LOOP, &postgres.program("pgbench"), &script.display().to_string(), &pooler.url()];
        // The last pgbench ends when the pooler does.
        pooler.traffic = Some(Supervised::start("TERM", &folder, &command.map(str::to_owned)));
        // Two server connections at least, so that consecutive transactions get different ones.
        wait_until(&pooler.server, || pooler.on_each_connection("SELECT pg_backend_pid()").len() > 1);
        pooler
    }

    /// A URL of the database `postgres` as the superuser.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Prepared statements, settings, temporary objects, cursors and advisory locks that clients have left in the pool.
    ///
    /// # Panics
    /// When psql fails.
    pub fn session_state(&self) -> Vec<String> {
        // PgBouncer itself sets the first two excluded parameters for each client. The third keeps its source after a
        // transaction has set it, but not its value.
        self.on_each_connection(
            "SELECT 'statement ' || statement FROM pg_prepared_statements
             UNION SELECT 'setting ' || name FROM pg_settings
               WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding', 'transaction_isolation')
             UNION SELECT 'temporary schema' WHERE pg_my_temp_schema() <> 0
             UNION SELECT 'cursor ' || name FROM pg_cursors
             UNION SELECT 'advisory lock' FROM pg_locks WHERE locktype = 'advisory'",
        )
    }

    /// The distinct lines of a query that is run for several rotations of the pool.
    fn on_each_connection(&self, sql: &str) -> Vec<String> {
        let mut command = vec![self.psql.clone(), "-XAtq".to_owned(), self.url()];
        command.extend((0..3 * POOL_SIZE).flat_map(|_| ["-c".to_owned(), sql.to_owned()]));
        let mut lines: Vec<String> =
            String::from_utf8_lossy(&run(&command).stdout).lines().map(str::to_owned).collect();
        lines.sort();
        lines.dedup();
        lines
    }

    fn try_start(postgres: &Postgres, port: u16) -> Option<Self> {
        let folder = new_folder("litepost-pgbouncer-");
        let settings = folder.join("pgbouncer.ini");
        let text = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = {POOL_SIZE}\nserver_round_robin = 1\nserver_login_retry = 0\n",
            postgres.port()
        );
        std::fs::write(&settings, text).expect("a configuration file");
        let program = if Path::new("/usr/sbin/pgbouncer").exists() { "/usr/sbin/pgbouncer" } else { "pgbouncer" };
        let mut command = vec![program.to_owned(), settings.display().to_string()];
        // It reads its configuration before it changes user, and refuses to run as root.
        command.extend(is_root().then(|| "--user=postgres".to_owned()));
        let server = Supervised::start("TERM", &folder, &command);
        let started = Self { port, psql: postgres.program("psql"), traffic: None, server };
        started.is_up().then_some(started)
    }

    fn is_up(&self) -> bool {
        wait_until(&self.server, || self.server.listens(self.port))
    }
}
