//! Replays in order after seeded histories, on both stores.
//!
//! Each seed builds one held ordering group, runs the command that `status` recommends, with or without its id, or an edit, and
//! compares what arrives with a list that the test keeps. `LITEPOST_SEEDS` sets the number of seeds.

use std::io::Write as _;
use std::process::{Command, Stdio};

use litepost_testkit::until;
use rusqlite::Connection;
use serde_json::json;

use crate::faults::producers::Random;
use crate::support::{FILE, Shop, enqueue_statements, warehouse};

/// The topic and key of the dead letters.
const TOPIC: &str = "a";
const KEY: &str = "k";

/// How an event becomes a dead letter that holds nothing afterwards.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Scheduled,
    Expired,
    Rejected,
    RejectedTwice,
}

#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent dimensions")]
struct Case {
    ordering: &'static str,
    key: Option<&'static str>,
    lanes: usize,
    priority: &'static [&'static str],
    dedupe: &'static str,
    prunes: bool,
    /// The dead letters before the one that holds the group, and whether a delivered event follows each.
    earlier: Vec<(Cause, bool)>,
    /// Whether the first held event is skipped.
    skips: bool,
    held: usize,
    unread: usize,
    /// Whether the destination stops taking the topic of the dead letters.
    narrows: bool,
    edits: bool,
    crash: Option<&'static str>,
    /// Whether the history starts with a skipped event, which must never arrive.
    skips_first: bool,
    /// Whether the recommended command keeps the id of the holding event.
    names_holder: bool,
}

impl Case {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut below = |limit| random.below(limit);
        let causes = [Cause::Scheduled, Cause::Expired, Cause::Rejected, Cause::RejectedTwice];
        let (ordering, key) = (["key", "key", "strict", "none"][below(4)], (below(4) > 0).then_some(KEY));
        let priority = [&[][..], &[], &[TOPIC], &["b"]][below(4)];
        let crashes = ["operate.before-commit", "operate.after-commit", "settle.before-commit", "settle.after-commit"];
        Self {
            narrows: below(2) == 0 && ordering == "key" && key.is_some() && priority.is_empty(),
            ordering,
            key,
            lanes: 1 + 2 * below(2),
            priority,
            dedupe: ["ledger", "none"][below(2)],
            prunes: below(2) == 0,
            earlier: (0..below(3)).map(|_| (causes[below(4)], below(3) == 0)).collect(),
            skips: below(3) == 0 && ordering != "none",
            held: below(4),
            unread: below(3),
            edits: below(3) == 0,
            crash: crashes.get(below(6)).copied().filter(|_| cfg!(feature = "failpoints")),
            skips_first: below(3) > 0 && ordering != "none",
            names_holder: below(2) == 0 && ordering != "none",
        }
    }
}

/// One seed's outbox and destination.
struct World<'a> {
    shop: &'a Shop,
    case: &'a Case,
    target: Connection,
    /// The number of events so far. An event inserts its own number.
    written: i64,
    /// The numbers that must arrive after the replay, in order.
    expected: Vec<i64>,
    /// The number of dead letters that must stay open.
    left_open: usize,
}

fn statement(n: i64) -> String {
    json!({ "sql": "INSERT INTO applied (n) VALUES (?)", "args": [n] }).to_string()
}

impl World<'_> {
    fn configure(&self, tables: &[&str]) {
        let Case { ordering, lanes, priority, dedupe, prunes, .. } = self.case;
        let retain = if *prunes { "0s" } else { "1h" };
        let priority = if priority.is_empty() { String::new() } else { format!("priority = {priority:?}") };
        self.shop.configure_app(&format!(
            "retain = '{retain}'\n{FILE}[app.shop.db.copy]\ntype = 'sqlite'\ntables = {tables:?}\nordering = '{ordering}'\n\
             lanes = {lanes}\n{priority}\ndedupe = '{dedupe}'\non_dead = 'hold'\nretry = {{ max_attempts = 1 }}\n\
             connection = {{ path = 'copy.db' }}\n"
        ));
    }

    fn enqueue(&mut self, topic: &str, key: Option<&str>, flags: &[&str]) -> i64 {
        self.written += 1;
        let payload = statement(self.written);
        let mut arguments = vec!["enqueue", "--topic", topic, "--type", "sql", "--payload", &payload];
        arguments.extend(key.iter().flat_map(|key| ["--key", key]));
        self.shop.good(&[&arguments, flags].concat());
        self.written
    }

    /// Enqueues an event of the group that the destination rejects until it is repaired.
    fn enqueue_bad(&mut self, flags: &[&str]) {
        let n = self.enqueue(TOPIC, self.case.key, flags);
        self.target.execute("INSERT INTO bad VALUES (?)", [n]).unwrap();
        self.expected.push(n);
    }

    /// Enqueues an event of the group, with another topic or key where the group allows that.
    fn enqueue_later(&mut self) {
        let topic = if self.case.narrows { "b" } else { TOPIC };
        let n = self.enqueue(topic, if self.case.ordering == "strict" { Some("i") } else { self.case.key }, &[]);
        self.expected.push(n);
    }

    fn run(&self) {
        self.shop.litepost(&["run", "--until-idle"]);
    }

    fn resume(&self) {
        match (self.case.ordering, self.case.key) {
            ("none", _) => {}
            ("key", Some(key)) => _ = self.shop.good(&["resume", "shop.copy", "--key", key]),
            _ => _ = self.shop.good(&["resume", "shop.copy", "--topic", TOPIC]),
        }
    }

    fn open_letters(&self) -> Vec<String> {
        let export = self.shop.good(&["dead", "export", "--destination", "shop.copy"]);
        let letters = export.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        letters.filter(|letter| letter["replayed_at"].is_null()).map(|letter| letter["dead_id"].to_string()).collect()
    }

    fn applied(&self) -> Vec<i64> {
        self.shop.column("copy.db", "SELECT n FROM applied ORDER BY at")
    }

    fn add_earlier(&mut self, cause: Cause) {
        self.enqueue_bad(match cause {
            Cause::Scheduled => &["--deliver-after", "2020-01-01T00:00:00Z"],
            Cause::Expired => &["--expires-at", "2020-01-01T00:00:00Z"],
            Cause::Rejected | Cause::RejectedTwice => &[],
        });
        self.run();
        if matches!(cause, Cause::RejectedTwice) {
            self.resume();
            self.shop.good(&["dead", "replay", self.open_letters().last().unwrap()]);
            self.run();
        }
        if matches!(cause, Cause::Rejected | Cause::RejectedTwice) {
            self.resume();
        }
    }

    /// Builds the history, and returns the command that replays it.
    fn prepare(&mut self) -> Vec<String> {
        let case = self.case;
        if case.skips_first {
            self.run();
            self.enqueue(TOPIC, case.key, &[]);
            self.shop.good(&["skip", "shop.copy", "--topic", TOPIC]);
            self.left_open += 1;
        }
        for &(cause, is_followed) in &case.earlier {
            self.add_earlier(cause);
            if is_followed {
                self.enqueue(TOPIC, case.key, &[]);
            }
        }
        self.enqueue_bad(&[]);
        let holder = self.expected.len() - 1;
        self.run();
        let dead_id = self.open_letters().pop().unwrap();
        if case.skips {
            self.enqueue_bad(&[]);
            self.shop.good(&["skip", "shop.copy", "--topic", TOPIC]);
        }
        (0..case.held).for_each(|_| self.enqueue_later());
        self.enqueue("b", Some("j"), &[]);
        if case.narrows {
            self.run();
            self.configure(&["b"]);
        }
        self.run();
        self.shop.good(&["prune"]);
        if case.ordering == "none" {
            // Nothing is held, so those were delivered.
            self.expected.truncate(holder + 1);
        }
        (0..case.unread).for_each(|_| self.enqueue_later());
        self.target.execute("DELETE FROM bad", []).unwrap();
        if case.edits {
            self.expected[holder] = -1;
            return ["dead", "edit", &dead_id, "--in-order", "--payload", &statement(-1)].map(String::from).into();
        }
        let status = self.shop.good(&["status"]);
        let unheld = "litepost dead replay --in-order --destination shop.copy --topic=a";
        let recommended = status.split('`').find(|part| part.contains("--in-order"));
        assert_eq!(recommended.is_none(), case.ordering == "none", "{status}");

        let mut command: Vec<_> = recommended.unwrap_or(unheld).split(' ').skip(1).map(String::from).collect();
        if case.names_holder {
            let others = holder + usize::from(case.skips);
            self.expected.swap(holder, others);
            self.expected.drain(..others);
            self.left_open += others;
        } else if command[2] != "--in-order" {
            command.remove(2);
        }
        command
    }

    /// Runs a command that crashes if the case's failpoint starts with `step`.
    fn crash_in(&self, step: &str, arguments: &[&str]) {
        if let Some(point) = self.case.crash.filter(|point| point.starts_with(step)) {
            self.shop.command(arguments).env("LITEPOST_FAILPOINT", format!("{point}=abort")).output().unwrap();
        }
    }

    fn check(&mut self) {
        self.configure(&[TOPIC, "b"]);
        self.shop.good(&["migrate"]);
        let command = self.prepare();
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let before = self.applied().len();
        self.crash_in("operate", &command);
        if self.open_letters().len() > self.left_open {
            self.shop.good(&command);
        }
        self.shop.good(&["verify"]);
        self.enqueue_later();
        self.crash_in("settle", &["run", "--until-idle"]);
        self.shop.good(&["run", "--until-idle"]);

        let mut arrived = self.applied().split_off(before);
        if self.case.dedupe == "none" && self.case.crash.is_some_and(|point| point.starts_with("settle")) {
            let mut seen = std::collections::HashSet::new();
            arrived.retain(|n| seen.insert(*n));
        }
        if self.case.ordering == "none" {
            arrived.sort_unstable();
            self.expected.sort_unstable();
        }
        assert_eq!(arrived, self.expected);
        assert_eq!((self.open_letters().len(), &self.shop.status("copy")["pending"]), (self.left_open, &json!(0)));
        // The other destination gets no replay and no copy. It counts expired events as dead letters of its own.
        let expired = self.case.earlier.iter().filter(|(cause, _)| matches!(cause, Cause::Expired)).count();
        assert_eq!(self.shop.delivered().len() + expired, usize::try_from(self.written).unwrap());
        self.shop.good(&["verify", "--remote"]);
    }
}

/// Runs the seeds from `first` on. `reset` gives the shop an empty outbox.
#[allow(clippy::print_stdout, reason = "a failure shows its seed")]
fn run_seeds(first: u64, count: u64, reset: impl Fn(&mut Shop, u64)) {
    let mut shop = Shop::start("");
    let count: u64 = std::env::var("LITEPOST_SEEDS").map_or(count, |text| text.parse().unwrap());
    for seed in first..first + count {
        let case = Case::new(seed);
        println!("seed {seed}: {case:?}");
        for name in ["copy.db", "copy.db-wal", "copy.db-shm", "events.jsonl"] {
            let _ = std::fs::remove_file(shop.path(name));
        }
        reset(&mut shop, seed);
        let target = shop.database("copy.db");
        let tables = "CREATE TABLE applied (at INTEGER PRIMARY KEY, n INTEGER); CREATE TABLE bad (n INTEGER);
            CREATE TRIGGER reject BEFORE INSERT ON applied WHEN new.n IN bad BEGIN SELECT raise(ABORT, 'rejected'); END";
        target.execute_batch(tables).unwrap();
        World { shop: &shop, case: &case, target, written: 0, expected: Vec::new(), left_open: 0 }.check();
    }
}

fn empty_postgres(shop: &mut Shop, _seed: u64) {
    shop.server.psql("DROP SCHEMA shop CASCADE; CREATE SCHEMA AUTHORIZATION shop");
}

fn empty_sqlite(shop: &mut Shop, seed: u64) {
    shop.set_url(format!("shop-{seed}.db"));
}

#[test]
fn dead_letters_arrive_before_the_held_events_from_postgres() {
    run_seeds(1_000, 2, empty_postgres);
}

#[test]
fn dead_letters_arrive_before_the_held_events_from_sqlite() {
    run_seeds(0, 3, empty_sqlite);
}

mod extended {
    use super::*;

    #[test]
    fn more_dead_letters_arrive_before_the_held_events() {
        run_seeds(1_002, 6, empty_postgres);
        run_seeds(3, 5, empty_sqlite);
    }
}

#[test]
fn an_event_that_is_sequenced_during_an_edit_follows_the_edited_one() {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (id serial, n bigint CHECK (n <> 1))");
    shop.configure_app(&format!("on_dead = 'hold'\nmax_attempts = 1\n{}", warehouse(&shop, "copy", "'stock'")));
    // These three have the same key.
    enqueue_statements(&shop, "stock", 1..=1);
    enqueue_statements(&shop, "stock", 11..=11);
    shop.litepost(&["run", "--until-idle"]);
    enqueue_statements(&shop, "stock", 21..=21);

    let sessions =
        |condition: &str| shop.server.psql(&format!("SELECT count(*) FROM pg_stat_activity WHERE {condition}"));
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "--set=ON_ERROR_STOP=1", "--dbname", shop.url()]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut sequencer = psql.spawn().unwrap();
    let mut input = sequencer.stdin.take().unwrap();
    writeln!(input, "BEGIN; SELECT litepost_move(10, 1000000);").unwrap();
    until("the event is being sequenced", || {
        sessions("state = 'idle in transaction' AND backend_xid IS NOT NULL") == "1"
    });
    let (id, payload) =
        (shop.sql("SELECT dead_id FROM litepost_dead"), r#"{"sql": "INSERT INTO stock (n) VALUES (2)"}"#);
    let mut edit = shop.project.start(&["dead", "edit", &id, "--payload", payload, "--in-order"]);
    edit.until("the edit waits for the sequencer", |_| sessions("wait_event_type = 'Lock'") == "1");
    writeln!(input, "COMMIT;").unwrap();
    drop(input);
    assert!(sequencer.wait().unwrap().success() && edit.wait().success());

    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.server.psql("SELECT string_agg(n::text, ' ' ORDER BY id) FROM stock"), "2 11 21");
}

/// The tables of the destinations `a` and `b`, before and after the move; none if one is not configured.
fn check_move_of_held_key(before: [&str; 2], after: [&str; 2]) {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (id serial, n bigint CONSTRAINT no CHECK (n <> 1))");
    let configure = |tables: [&str; 2]| {
        let configured = ["a", "b"].into_iter().zip(tables).filter(|(_, tables)| !tables.is_empty());
        let destinations: String = configured.map(|(name, tables)| warehouse(&shop, name, tables)).collect();
        shop.configure_app(&format!("retain = '1d'\non_dead = 'hold'\nmax_attempts = 1\n{destinations}"));
    };
    let applied = || shop.server.psql("SELECT string_agg(n::text, ' ' ORDER BY id) FROM stock");
    configure(before);
    enqueue_statements(&shop, "stock", 1..=1);
    enqueue_statements(&shop, "stock", 11..=11);
    shop.litepost(&["run", "--until-idle"]);
    configure(after);
    let waiting = shop.litepost(&["run", "--until-idle"]);
    assert_eq!(applied(), "");
    assert!(waiting.code != 0 && format!("{waiting:?}").contains("behind a dead letter"), "{waiting:?}");
    shop.server.psql("ALTER TABLE stock DROP CONSTRAINT no");
    shop.good(&["dead", "replay", "--destination", "shop.a", "--key", "1", "--in-order"]);
    // One run may end while a destination still waits for the other.
    until("the table has moved", || shop.litepost(&["run", "--until-idle"]).code == 0);
    assert_eq!(applied(), "1 11");
}

#[test]
fn a_table_with_a_held_key_waits_before_it_moves() {
    check_move_of_held_key(["'x', 'stock'", "'y'"], ["'x'", "'y', 'stock'"]);
}

#[test]
fn a_table_with_a_held_key_waits_before_it_moves_to_a_new_destination() {
    check_move_of_held_key(["'x', 'stock'", ""], ["'x'", "'stock'"]);
}

#[test]
fn a_table_with_a_held_key_waits_before_it_leaves_a_removed_destination() {
    check_move_of_held_key(["'stock'", "'y'"], ["", "'y', 'stock'"]);
}

#[test]
fn the_hint_of_a_waiting_move_replays_only_the_holding_event() {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (id serial, n bigint CONSTRAINT no CHECK (n <> 1))");
    let settings = "on_dead = 'hold'\nmax_attempts = 1\n";
    shop.configure_app(&[settings, &warehouse(&shop, "a", "'x', 'stock'")].concat());
    // These three have the same key.
    for number in [1, 11, 21] {
        enqueue_statements(&shop, "stock", number..=number);
    }
    shop.litepost(&["run", "--until-idle"]);
    shop.good(&["skip", "shop.a", "2"]);
    shop.litepost(&["run", "--until-idle"]);

    shop.configure_app(&[settings, &warehouse(&shop, "a", "'x'"), &warehouse(&shop, "b", "'stock'")].concat());
    let output = format!("{:?}", shop.litepost(&["run", "--until-idle"]));
    let hint = output.split('`').find(|part| part.contains("--in-order")).unwrap();
    shop.server.psql("ALTER TABLE stock DROP CONSTRAINT no");
    shop.good(&hint.split(' ').skip(1).collect::<Vec<_>>());

    until("the table has moved", || shop.litepost(&["run", "--until-idle"]).code == 0);
    assert_eq!(shop.server.psql("SELECT string_agg(n::text, ' ' ORDER BY id) FROM stock"), "1 21");
}
