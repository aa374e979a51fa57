//! A backlog that has filled a real file system is delivered, and the application can write again.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use litepost_testkit::cli::Project;
use litepost_testkit::http::HttpServer;
use litepost_testkit::until;
use rusqlite::{Connection, ErrorCode};

/// A file system that only this test sees.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Runs the current test again where it may mount, and there returns the disk. `None` when that run has passed.
    pub(crate) fn mount(at: &Path, size: &str) -> Option<Self> {
        const MAY_MOUNT: &str = "LITEPOST_TEST_MAY_MOUNT";
        if std::env::var_os(MAY_MOUNT).is_none() {
            let mut again = Command::new("unshare");
            again.args(["--map-root-user", "--mount"]).arg(std::env::current_exe().unwrap());
            let output =
                again.args(["--exact", std::thread::current().name().unwrap()]).env(MAY_MOUNT, "1").output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(stdout.contains("1 passed"), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        std::fs::create_dir(at).unwrap();
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(at).status();
        assert!(mounted.unwrap().success());
        Some(Self(at.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

const DATABASE: &str = "data/shop.db";
const PAYLOAD_BYTES: usize = 30_000;

/// An application with SQLite's default settings, whose webhook is down.
struct Shop {
    application: Application,
    webhook: HttpServer,
    _disk: SmallDisk,
    project: Project,
}

/// Numbers its events from 0.
struct Application {
    connection: Connection,
    accepted: usize,
}

impl Application {
    /// False if the disk is full.
    fn write(&mut self) -> bool {
        let payload = format!("#{}#{}", self.accepted, "x".repeat(PAYLOAD_BYTES));
        let sql = "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', 'a', ?1)";
        match self.connection.execute(sql, [payload]) {
            Ok(_) => self.accepted += 1,
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DiskFull) => return false,
            Err(error) => panic!("{error}"),
        }
        true
    }

    fn fill(&mut self) {
        while self.write() {}
    }

    /// Writes without a pause while `meanwhile` runs.
    fn keep_trying(&mut self, meanwhile: impl FnOnce()) {
        let alive = Arc::new(());
        std::thread::scope(|scope| {
            let watched = Arc::downgrade(&alive);
            scope.spawn(move || {
                while watched.strong_count() > 0 {
                    self.write();
                }
            });
            meanwhile();
            // A panic drops it too.
            drop(alive);
        });
    }
}

impl Shop {
    fn open(journal_mode: &str, keys: &str) -> Option<Self> {
        let project = Project::new();
        let disk = SmallDisk::mount(&project.path("data"), "20m")?;
        let mut webhook = HttpServer::start();
        webhook.kill();
        let sink = format!("connection = {{ url = '{}', allow_private_addresses = true }}", webhook.url("/ready"));
        let app = format!("[app.shop]\ndatabase = '{DATABASE}'\nlease = '1s'\n{keys}");
        project.configure(&format!("{app}\n[app.shop.sink.hook]\ntype = 'http'\n{sink}\n"));
        let connection = project.database(DATABASE);
        connection.busy_timeout(std::time::Duration::from_secs(120)).unwrap();
        connection.pragma_update(None, "journal_mode", journal_mode).unwrap();
        project.good(&["migrate"]);
        Some(Self { application: Application { connection, accepted: 0 }, webhook, _disk: disk, project })
    }

    fn assert_delivered(&self) {
        let accepted = self.application.accepted;
        until("every accepted event is settled", || settled(&self.project) == accepted);
        let number = |body: &[u8]| String::from_utf8_lossy(body).split('#').nth(1).unwrap().parse::<usize>().unwrap();
        let arrived: Vec<_> = self.webhook.taken().iter().map(|request| number(&request.body)).collect();
        assert_eq!(arrived, (0..accepted).collect::<Vec<_>>());
    }
}

fn number(project: &Project, sql: &str) -> usize {
    project.column::<i64>(DATABASE, sql).first().map_or(0, |number| usize::try_from(*number).unwrap())
}

fn settled(project: &Project) -> usize {
    number(project, "SELECT acked FROM litepost_cursor")
}

fn reports_full_disk(project: &Project) -> bool {
    project.litepost(&["status", "--json"]).says("disk_full")
}

fn reserved(project: &Project) -> u64 {
    project.path("data/.litepost-reserve").metadata().map_or(0, |found| found.len())
}

fn drains(journal_mode: &str, is_relay_first: bool) {
    let Some(mut shop) = Shop::open(journal_mode, "") else { return };
    let Shop { application, webhook, project, .. } = &mut shop;
    let start = || project.relay();
    let (first, reserve) = (is_relay_first.then(start), reserved(project));
    application.fill();
    let mut relay = first.unwrap_or_else(start);
    application.keep_trying(|| {
        relay.until("the full disk is reported", |relay| {
            reports_full_disk(project) && relay.log().contains("the disk is full")
        });
        let beat = || number(project, "SELECT beat FROM litepost_cursor");
        let before = beat();
        relay.until("the lease is renewed on the full disk", |_| beat() > before + 6);
        relay.until("the reserve is whole", |_| reserved(project) + 64_000 > reserve);
        let backlog = number(project, "SELECT max(seq) FROM litepost_outbox");
        webhook.start_again();
        relay.until("the backlog is delivered", |_| settled(project) >= backlog);
    });
    shop.assert_delivered();
    until("the disk has room", || !reports_full_disk(&shop.project));
    let more = shop.application.accepted + 200;
    until("the application writes again", || {
        (0..20).all(|_| shop.application.write()) && shop.application.accepted >= more
    });
    shop.assert_delivered();
    shop.project.good(&["verify"]);
}

#[test]
fn a_running_relay_drains_a_full_disk_in_wal_mode() {
    drains("WAL", true);
}

#[test]
fn a_running_relay_drains_a_full_disk_in_rollback_mode() {
    drains("DELETE", true);
}

#[test]
fn a_relay_that_starts_on_a_full_disk_drains_it_in_wal_mode() {
    drains("WAL", false);
}

#[test]
fn a_relay_that_starts_on_a_full_disk_drains_it_in_rollback_mode() {
    drains("DELETE", false);
}

#[test]
fn retain_holds_on_a_full_disk_until_an_operator_prunes() {
    let Some(mut shop) = Shop::open("WAL", "retain = '1h'") else { return };
    shop.application.fill();
    shop.webhook.start_again();
    shop.project.good(&["run", "--until-idle"]);
    shop.application.fill();
    shop.project.good(&["run", "--until-idle"]);
    shop.assert_delivered();
    assert_eq!(number(&shop.project, "SELECT count(*) FROM litepost_outbox"), shop.application.accepted);
    shop.project.good(&["prune", "--now"]);
    let wal_bytes = shop.project.path("data/shop.db-wal").metadata().unwrap().len();
    assert_eq!(wal_bytes, 0, "pruning's own WAL takes space from the application");
    assert!((0..50).all(|_| shop.application.write()));
    assert!(!reports_full_disk(&shop.project));
}

#[test]
fn a_closed_database_is_delivered_when_another_file_has_filled_the_disk() {
    let Some(mut shop) = Shop::open("WAL", "") else { return };
    assert!((0..50).all(|_| shop.application.write()));
    // Closing deletes the -wal and the -shm, which the relay must create again.
    shop.application.connection = Connection::open_in_memory().unwrap();
    std::fs::write(shop.project.path("data/log"), vec![0; 20 << 20]).unwrap_err();
    shop.webhook.start_again();
    shop.project.good(&["run", "--until-idle"]);
    shop.assert_delivered();
}

#[test]
fn the_reserve_is_synced_when_it_has_grown_and_only_then() {
    let Some(Shop { project, .. }) = &Shop::open("WAL", "") else { return };
    std::fs::remove_file(project.path("data/.litepost-reserve")).unwrap();
    let is_synced = || {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-y", "-e", "trace=fsync,fdatasync", env!("CARGO_BIN_EXE_litepost"), "run", "--until-idle"]);
        let output = strace.current_dir(project.path("")).output().expect("this test needs strace");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains(".litepost-reserve>")
    };
    assert_eq!([is_synced(), is_synced()], [true, false]);
}
