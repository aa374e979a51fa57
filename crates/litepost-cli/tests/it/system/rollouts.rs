//! Releases with different configurations run side by side, and are rolled back.

use litepost_testkit::until;
use rusqlite::Connection;

use crate::daemon::{Daemon, log_of, terminate};
use crate::support::Place;

/// Appends each event's key to the file `$1`. Rejects events while `$1.down` exists.
const WORKER: &str = r#"test -e broken && exit 1
read -r hello; echo '{"ready": {"protocol": 1}}'
while read -r call; do
  number=${call#*:} key=${call#*'"key":"'} outcome='{"ok": true}'
  if test -e "$1.down"; then outcome='{"rejected": "down"}'; else echo "${key%%'"'*}" >> "$1"; fi
  echo "{\"batch\": ${number%%,*}, \"outcomes\": [$outcome]}"
done"#;

/// The outbox, and the files of the receivers.
struct Shop(Place);

impl Shop {
    fn new() -> Self {
        let shop = Self(Place::new());
        shop.connect().execute_batch("PRAGMA journal_mode = WAL").unwrap();
        shop.0.good(&["migrate", "--database", "shop.db"]);
        shop
    }

    fn connect(&self) -> Connection {
        let connection = Connection::open(self.0.path("shop.db")).unwrap();
        connection.busy_timeout(std::time::Duration::from_secs(60)).unwrap();
        connection
    }

    fn number(&self, sql: &str) -> i64 {
        self.connect().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// A release's directory. Each sink has a name, a receiver and settings.
    fn release(&self, settings: &str, sinks: &[(&str, &str, &str)]) -> Place {
        let (release, shared) = (Place::new(), self.0.folder().display());
        let sink = |(name, receiver, settings): &(&str, &str, &str)| {
            format!(
                "[app.shop.sink.{name}]\ntype = 'handler'\n{settings}\nconnection.command = ['sh', 'worker.sh', '{shared}/{receiver}']"
            )
        };
        let sinks = sinks.iter().map(sink).collect::<Vec<_>>().join("\n");
        let common = "start = 'continue'\nretry = { first = '1s', cap = '1s', max_attempts = 1000 }";
        release.write(
            "litepost.toml",
            format!("[app.shop]\ndatabase = '{shared}/shop.db'\n{common}\n{settings}\n{sinks}"),
        );
        release.write("worker.sh", WORKER);
        release
    }

    fn send(&self, topic: &str, keys: std::ops::Range<u32>) {
        let (connection, sql) =
            (self.connect(), "INSERT INTO litepost_outbox (topic, key, payload) VALUES (?1, ?2, '{}')");
        for key in keys {
            connection.execute(sql, [topic, &key.to_string()]).unwrap();
        }
    }

    /// Waits until the receiver `jobs` has each key below `end` once.
    #[track_caller]
    fn expect(&self, end: u32) {
        let read = || std::fs::read_to_string(self.0.path("jobs")).unwrap_or_default();
        until("the jobs have run", || read().lines().count() >= end as usize);
        let mut keys: Vec<u32> = read().lines().map(|key| key.parse().unwrap()).collect();
        keys.sort_unstable();
        assert_eq!(keys, (0..end).collect::<Vec<_>>());
    }

    #[track_caller]
    fn wait_for_lanes(&self, lanes: i64) {
        let sql =
            "SELECT iif(count(owner) = count(*), count(*), 0) FROM litepost_cursor WHERE destination = 'shop.tasks'";
        until("the lanes are held", || self.number(sql) == lanes);
    }
}

const BOTH: (&str, &str, &str) = ("tasks", "jobs", "topics = ['mail', 'exports']");
const MAIL: (&str, &str, &str) = ("tasks", "jobs", "topics = ['mail']");
const EXPORTS: (&str, &str, &str) = ("exports", "jobs", "topics = ['exports']");

fn start(release: &Place) -> Daemon {
    Daemon::start(release, &["--admin", "127.0.0.1:0"], &[], None)
}

fn stop(mut relay: Daemon) {
    terminate(&relay.child);
    assert!(relay.child.wait().unwrap().success());
}

#[track_caller]
fn wait_for_log(release: &Place, text: &str) {
    until(text, || log_of(release).contains(text));
}

#[test]
fn a_move_repeats_nothing_that_is_pending_only_at_another_receiver() {
    let audit = ("audit", "audit", "");
    for settled_at in [BOTH, audit] {
        let shop = Shop::new();
        for (sinks, keys) in [(&[BOTH, audit][..], 0..2), (&[settled_at], 2..6), (&[MAIL, EXPORTS], 6..7)] {
            shop.send("exports", keys);
            shop.release("retain = '1d'", sinks).good(&["run", "--until-idle"]);
        }
        shop.expect(7);
    }
}

#[test]
fn a_release_that_moves_a_topic_asks_for_no_lane() {
    let shop = Shop::new();
    let relay_release = shop.release("lanes = 3", &[BOTH]);
    let relay = start(&relay_release);
    shop.wait_for_lanes(3);
    shop.send("mail", 0..12);
    shop.expect(12);
    let releases =
        ["lanes = 3"].map(|lanes| shop.release(lanes, &[MAIL, ("exports", "jobs", "topics = ['exports']\nlanes = 1")]));
    let _canaries = releases.each_ref().map(start);
    until("the move waits", || releases.iter().any(|release| log_of(release).contains("the change waits")));
    shop.send("mail", 12..24);
    shop.expect(24);
    assert!(!log_of(&relay_release).contains("handover requested"));
    stop(relay);
    shop.send("exports", 24..30);
    shop.expect(30);
}
