//! Releases with different configurations run side by side, and are rolled back.

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::until;
use rusqlite::Connection;

/// Appends each event's key to the file `$1`. Rejects events while `$1.down` exists.
const WORKER: &str = r#"test -e broken && exit 1
read -r hello; echo '{"ready": {"protocol": 1}}'
while read -r call; do
  number=${call#*:} key=${call#*'"key":"'} outcome='{"ok": true}'
  if test -e "$1.down"; then outcome='{"rejected": "down"}'; else echo "${key%%'"'*}" >> "$1"; fi
  echo "{\"batch\": ${number%%,*}, \"outcomes\": [$outcome]}"
done"#;

/// The outbox, and the files of the receivers.
struct Shop(Project);

impl Shop {
    fn new() -> Self {
        let shop = Self(Project::new());
        shop.connect().execute_batch("PRAGMA journal_mode = WAL").unwrap();
        shop.0.good(&["migrate", "--database", "shop.db"]);
        shop
    }

    fn connect(&self) -> Connection {
        self.0.database("shop.db")
    }

    fn number(&self, sql: &str) -> i64 {
        self.connect().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// A release's directory. Each sink has a name, a receiver and settings.
    fn release(&self, settings: &str, sinks: &[(&str, &str, &str)]) -> Project {
        let (release, shared) = (Project::new(), self.0.folder().display());
        let sink = |(name, receiver, settings): &(&str, &str, &str)| {
            format!(
                "[app.shop.sink.{name}]\ntype = 'handler'\n{settings}\nconnection.command = ['sh', 'worker.sh', '{shared}/{receiver}']"
            )
        };
        let sinks = sinks.iter().map(sink).collect::<Vec<_>>().join("\n");
        let common = "start = 'continue'\nretry = { first = '1s', cap = '1s', max_attempts = 1000 }";
        release.configure(&format!("[app.shop]\ndatabase = '{shared}/shop.db'\n{common}\n{settings}\n{sinks}"));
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
        let read = || self.0.read("jobs");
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

fn stop(mut relay: Relay) {
    assert_eq!(relay.terminate(), Some(0));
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
    let relay = relay_release.relay();
    shop.wait_for_lanes(3);
    shop.send("mail", 0..12);
    shop.expect(12);
    let releases = ["lanes = 3", "lanes = 2"]
        .map(|lanes| shop.release(lanes, &[MAIL, ("exports", "jobs", "topics = ['exports']\nlanes = 1")]));
    let canaries = releases.each_ref().map(Project::relay);
    until("the move waits", || canaries.iter().any(|canary| canary.log().contains("the change waits")));
    shop.send("mail", 12..24);
    shop.expect(24);
    assert!(!relay.log().contains("handover requested"));
    stop(relay);
    shop.send("exports", 24..30);
    shop.expect(30);
}

const STANDING_BY: &str = "standing by: the outbox has other `lanes`";
const STOPPED_LANES: &str = "SELECT count(*) FROM litepost_meta WHERE value GLOB '*\"stopped\":[0-9]*'";
const CHANGES: &str = "SELECT count(*) FROM litepost_audit WHERE action = 'change lanes'";

/// Kills a relay whose exit nobody can see, as in another container.
fn kill_unseen(shop: &Shop, relay: Relay, destination: &str) {
    shop.connect()
        .execute("UPDATE litepost_cursor SET holder = 'unseen' WHERE destination = ?1", [destination])
        .unwrap();
    drop(relay);
}

#[test]
fn a_relay_takes_its_lanes_back_from_a_withdrawn_release() {
    for (settings, lanes, is_killed) in
        [("lanes = 1", 1, false), ("lanes = 3\nordering = 'none'\nlease = '6s'", 3, true)]
    {
        let shop = Shop::new();
        let [old, new] = ["lanes = 2", settings].map(|settings| shop.release(settings, &[MAIL]));
        let mut relay = old.relay();
        shop.wait_for_lanes(2);
        let mut canary = new.relay();
        canary.until_logged("wait until the running calls have finished");
        relay.until_logged(STANDING_BY);
        shop.wait_for_lanes(lanes);
        shop.send("mail", 0..6);
        relay.until("the jobs are saved", |_| shop.number("SELECT min(acked) FROM litepost_cursor") == 6);
        if is_killed {
            kill_unseen(&shop, canary, "shop.tasks");
        } else {
            stop(canary);
        }
        shop.send("mail", 6..12);
        shop.expect(12);
        assert_eq!(
            [CHANGES, "SELECT count(*) FROM litepost_cursor WHERE ordering = 'key'"].map(|sql| shop.number(sql)),
            [2, 2]
        );
    }
}

#[test]
fn neither_a_drain_nor_a_broken_release_changes_the_lanes_of_a_live_relay() {
    let shop = Shop::new();
    let [live, other] = ["lanes = 2", "lanes = 3"].map(|settings| shop.release(settings, &[MAIL]));
    let _relay = live.relay();
    shop.wait_for_lanes(2);
    assert_eq!(other.litepost(&["run", "--until-idle"]).code, 1);
    other.write("broken", "");
    let mut broken = other.relay();
    broken.until_logged(STANDING_BY);
    shop.send("mail", 0..6);
    shop.expect(6);
    assert_eq!(shop.number(CHANGES), 0);
    std::fs::remove_file(other.path("broken")).unwrap();
    shop.wait_for_lanes(3);
}

#[test]
fn a_refused_ordering_is_applied_when_the_old_relay_has_stopped() {
    let shop = Shop::new();
    let [old, new] = ["", "ordering = 'strict'"].map(|settings| shop.release(settings, &[MAIL]));
    let (down, relay) = (shop.0.write("jobs.down", ""), old.relay());
    shop.send("mail", 0..1);
    until("the job has failed", || shop.number("SELECT count(*) FROM litepost_blocked") == 1);
    let mut next = new.relay();
    next.until_logged("cannot reassign lanes");
    std::fs::remove_file(down).unwrap();
    shop.expect(1);
    stop(relay);
    shop.send("mail", 1..6);
    shop.expect(6);
    assert_eq!(shop.number("SELECT count(*) FROM litepost_cursor WHERE ordering = 'strict'"), 1);
}

#[test]
fn a_blocked_key_stops_neither_the_rollout_of_a_priority_nor_its_rollback() {
    let shop = Shop::new();
    let [old, new] = ["", "priority = ['alarms']"].map(|settings| shop.release(settings, &[MAIL]));
    let block = |key: u32| {
        let down = shop.0.write("jobs.down", "");
        shop.send("mail", key..key + 1);
        until("the job has failed", || shop.number("SELECT count(*) FROM litepost_blocked") == 1);
        down
    };

    let mut old_relay = old.relay();
    let down = block(0);
    let mut new_relay = new.relay();
    new_relay.until_logged("the old order still applies");
    assert!(!old_relay.log().contains("handover requested"));
    std::fs::remove_file(down).unwrap();
    shop.wait_for_lanes(2);

    let down = block(1);
    stop(new_relay);
    old_relay.until_logged("the old order still applies");
    shop.wait_for_lanes(2);
    std::fs::remove_file(down).unwrap();
    shop.wait_for_lanes(1);

    shop.send("mail", 2..6);
    shop.expect(6);
    assert_eq!(shop.number(CHANGES), 2);
}

#[test]
fn a_standby_leaves_a_paused_or_forgotten_destination_alone() {
    let shop = Shop::new();
    let [old, new] = ["", "lanes = 2"].map(|settings| shop.release(settings, &[MAIL]));
    let mut relay = old.relay();
    shop.wait_for_lanes(1);
    old.good(&["pause", "shop.tasks"]);
    new.litepost(&["run", "--until-idle"]);
    relay.until_logged(STANDING_BY);
    // Longer than a standby waits.
    std::thread::sleep(std::time::Duration::from_secs(7));
    assert_eq!(shop.number(CHANGES), 1);
    old.good(&["reload"]);
    assert_eq!(shop.number("SELECT count(*) FROM litepost_cursor"), 1);

    new.litepost(&["run", "--until-idle"]);
    relay.until("it stands by again", |relay| relay.log().matches(STANDING_BY).count() == 2);
    shop.release("", &[("audit", "audit", "")]).good(&["forget", "shop.tasks"]);
    relay.until_logged("it was forgotten");
    assert_eq!(shop.number("SELECT count(*) FROM litepost_cursor"), 0);
}

#[test]
fn a_removed_sink_keeps_its_cursor_while_a_move_is_unfinished() {
    let shop = Shop::new();
    let sms = ("sms", "sms", "topics = ['sms']");
    shop.release("", &[BOTH, sms]).good(&["run", "--until-idle"]);
    let [old, new] = [&[BOTH][..], &[MAIL, EXPORTS]].map(|sinks| shop.release("cleanup_every = 1", sinks));
    let mut relay = old.relay();
    shop.wait_for_lanes(1);
    let _canary = new.relay();
    relay.until("the move has begun", |_| shop.number(STOPPED_LANES) > 0);
    shop.send("mail", 0..6);
    shop.expect(6);
    relay.until("housekeeping has run", |_| shop.number("SELECT count(*) FROM litepost_receipt") > 0);
    let cursor = || shop.number("SELECT acked FROM litepost_cursor WHERE destination = 'shop.sms'");
    assert_eq!(cursor(), 0);
    stop(relay);
    until("the cursor follows the move", || cursor() == 6);
}

#[test]
fn a_killed_releases_sink_does_not_stop_pruning_and_keeps_its_events() {
    let shop = Shop::new();
    let [old, new] = [&[MAIL][..], &[MAIL, EXPORTS]].map(|sinks| shop.release("lease = '6s'", sinks));
    let mut canary = new.relay();
    shop.send("exports", 0..1);
    canary.until("the job is saved", |_| shop.number("SELECT count(*) FROM litepost_cursor WHERE acked = 1") == 2);
    kill_unseen(&shop, canary, "shop.exports");
    shop.send("mail", 1..9);
    shop.send("exports", 9..10);
    shop.send("mail", 10..12);
    let mut relay = old.relay();
    relay.until_logged("keeps delivered events from being pruned");
    relay.until("the mail before the export is pruned", |_| shop.number("SELECT count(*) FROM litepost_outbox") == 3);
    stop(relay);
    new.good(&["run", "--until-idle"]);
    shop.expect(12);
}

#[test]
fn a_withdrawn_move_does_not_stop_pruning_and_can_be_repeated() {
    let shop = Shop::new();
    let [old, new] = [&[BOTH][..], &[MAIL, EXPORTS]].map(|sinks| shop.release("", sinks));
    let mut relay = old.relay();
    shop.send("exports", 0..1);
    shop.expect(1);
    let canary = new.relay();
    relay.until("the move has begun", |_| shop.number(STOPPED_LANES) > 0);
    stop(canary);
    shop.send("exports", 1..9);
    relay.until("the log is pruned", |_| shop.number("SELECT count(*) FROM litepost_outbox") == 1);
    stop(relay);
    shop.send("exports", 9..12);
    new.good(&["run", "--until-idle"]);
    shop.expect(12);
    new.good(&["verify"]);
}
