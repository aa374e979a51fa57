//! Held keys under a replay of the whole destination, a replay that waits, and a rewind. The scenarios run on both stores.

use litepost_relay::stores::OutboxLocation;
use litepost_store::admin::CommitOrder;
use litepost_store::operations::NewBody;
use litepost_store::{StoredValue, clock};
use litepost_testkit::cli::Project;
use serde_json::{Value, json};

use super::statement;

const REPLAY_ALL: &str = "dead replay --in-order --destination shop.copy";

/// An outbox, and a destination that holds keys and rejects the numbers in its table `bad`.
struct Shop(Project, OutboxLocation);

impl Shop {
    fn new(database: &str) -> Self {
        let project = Project::with_config(&format!(
            "[app.shop]\ndatabase = '{database}'\nretain = '1h'\n\
             [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['a', 'c']\non_dead = 'hold'\nmax_attempts = 1\n\
             connection.path = 'copy.db'\n\
             [app.shop.sink.other]\ntype = 'file'\ntopics = ['b']\nconnection.path = 'other.jsonl'\n"
        ));
        project.execute(
            "copy.db",
            "CREATE TABLE applied (n); CREATE TABLE bad (n);
             CREATE TRIGGER refuse BEFORE INSERT ON applied WHEN new.n IN bad BEGIN SELECT raise(ABORT, 'refused'); END",
        );
        project.good(&["migrate"]);

        let location = match database {
            #[cfg(feature = "postgres")]
            url if url.starts_with("postgres") => {
                litepost_relay::stores::PostgresUrl::parse(url, &project.path(".")).unwrap().unwrap().location()
            }
            file => OutboxLocation::File(project.path(file)),
        };
        Self(project, location)
    }

    #[track_caller]
    fn good(&self, command: &str) -> String {
        self.0.good(&command.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn refused(&self, command: &str) -> String {
        self.0.bad(1, &command.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn json(&self, command: &str) -> Value {
        self.0.json(&command.split(' ').collect::<Vec<_>>())
    }

    /// Enqueues a statement for each number. Its tens are its key, so 11 and 12 have the key `1`.
    fn enqueue(&self, numbers: &[i64], flags: &[&str]) {
        for number in numbers {
            let key = (number / 10).to_string();
            let payload = statement(*number);
            self.0
                .good(&[&["enqueue", "--topic=a", "--type=sql", "--key", &key, "--payload", &payload], flags].concat());
        }
    }

    fn enqueue_in(&self, topic: &str, key: Option<&str>, number: i64) {
        let payload = statement(number);
        let mut arguments = vec!["enqueue", "--topic", topic, "--type=sql", "--payload", &payload];
        arguments.extend(key.into_iter().flat_map(|key| ["--key", key]));
        self.0.good(&arguments);
    }

    /// Appends a replay behind the held events of its key, as the plain replay of release 0.1 did.
    fn append_replay(&self, dead_id: i64, payload: Option<String>) {
        let admin = self.1.store().admin().unwrap();
        let tx = admin.begin("replaying", CommitOrder::DurableFirst).unwrap();
        let body = NewBody { payload: payload.map(StoredValue::Text), headers: None };
        tx.append_replay(dead_id, &body, clock::wall()).unwrap().unwrap();
        tx.commit().unwrap();
    }

    /// Makes the destination reject `numbers`, and no others.
    fn reject(&self, numbers: &[i64]) {
        self.0.execute(
            "copy.db",
            &format!("DELETE FROM bad; INSERT INTO bad SELECT value FROM json_each('{numbers:?}')"),
        );
    }

    /// Delivers what can be delivered, and returns all applied numbers by key, then in their order of arrival.
    #[track_caller]
    fn deliver(&self) -> Vec<i64> {
        self.0.litepost(&["run", "--until-idle"]);
        self.good("verify");
        self.0.column("copy.db", "SELECT n FROM applied ORDER BY n / 10, rowid")
    }

    /// The first command in `status` that replays in order.
    #[track_caller]
    fn replay_hint(&self) -> String {
        let status = self.good("status");
        let hint = status.split('`').find(|part| part.contains("--in-order"));
        hint.and_then(|hint| hint.strip_prefix("litepost ")).unwrap_or_else(|| panic!("{status}")).to_owned()
    }
}

/// Defines a test of each scenario for a SQLite outbox, and the same in the module `$tier` for a PostgreSQL outbox.
macro_rules! on_both_stores {
    ($tier:ident: $($scenario:ident),*) => {
        $(#[test]
        fn $scenario() {
            scenarios::$scenario(&Shop::new("shop.db"));
        })*

        #[cfg(feature = "postgres")]
        mod $tier {
            $(#[test]
            fn $scenario() {
                let server = litepost_testkit::servers::Postgres::start_with(&["fsync=off"]);
                super::scenarios::$scenario(&super::Shop::new(&server.url()));
            })*
        }
    };
}

on_both_stores! { system:
    one_replay_releases_all_held_keys_in_order,
    a_topic_that_is_not_held_filters_the_held_keys,
    a_rewind_keeps_a_hold_only_if_its_replay_would_be_overtaken
}

on_both_stores! { extended:
    a_replay_of_all_keys_sends_only_their_holding_events,
    a_replay_of_all_keys_leaves_out_paused_and_unselected_ones,
    waiting_replays_move_to_their_places,
    a_held_topic_is_released_without_its_keys,
    a_replay_keeps_its_time_in_any_unit,
    a_rewind_keeps_a_hold_whose_dead_letter_precedes_it,
    a_held_key_without_later_events_shows_its_holding_event
}

mod scenarios {
    use super::*;

    pub(super) fn a_topic_that_is_not_held_filters_the_held_keys(shop: &Shop) {
        shop.reject(&[1, 11, 21, 31, 41]);
        shop.enqueue(&[11, 21, 41, 12, 22], &[]);
        shop.enqueue_in("c", Some("3"), 31);
        shop.enqueue_in("a", None, 1);
        shop.deliver();
        shop.reject(&[]);
        shop.good("resume shop.copy --key 4");
        shop.good("resume shop.copy --topic a");

        // The dead letter without a key holds nothing any more, and is replayed all the same.
        let replay = format!("{REPLAY_ALL} --topic a");
        assert_eq!(shop.json(&replay)["left_open"], 1);
        assert_eq!(shop.deliver(), [1, 11, 12, 21, 22]);
        assert!(shop.refused(&replay).contains("hold nothing that this replay can release"));
    }

    pub(super) fn a_held_topic_is_released_without_its_keys(shop: &Shop) {
        shop.reject(&[1, 11]);
        shop.enqueue(&[11, 12], &[]);
        shop.enqueue_in("a", None, 1);
        shop.enqueue_in("a", None, 2);
        shop.deliver();
        shop.reject(&[]);

        shop.good(&format!("{REPLAY_ALL} --topic a"));
        assert_eq!(shop.deliver(), [1, 2]);
    }

    pub(super) fn a_replay_keeps_its_time_in_any_unit(shop: &Shop) {
        let in_seconds: i64 = 4_102_444_800;
        for (number, unit) in [(11, 1), (21, 1_000), (31, 1_000_000)] {
            let payload = json!({ "sql": "INSERT INTO applied VALUES (?)", "args": [number] });
            let event = json!({ "topic": "a", "type": "sql", "payload": payload, "deliver_after": in_seconds * unit });
            shop.0.write("event.jsonl", event.to_string());
            shop.good("enqueue --jsonl event.jsonl");
        }
        shop.deliver();

        shop.good("skip shop.copy 1 2 3");
        shop.deliver();
        shop.good("dead replay --all");
        assert_eq!(shop.deliver(), [0; 0]);
        assert_eq!(shop.json("status")["destinations"][0]["scheduled"], 3);
    }

    pub(super) fn one_replay_releases_all_held_keys_in_order(shop: &Shop) {
        shop.reject(&[11, 21, 31]);
        shop.enqueue(&[11, 21, 31, 12, 22], &[]);
        shop.deliver();
        shop.enqueue(&[13], &[]);
        shop.append_replay(2, None);
        shop.reject(&[]);
        assert_eq!(shop.replay_hint(), REPLAY_ALL);

        assert!(shop.refused(&format!("{REPLAY_ALL} --rate 1")).contains("--rate cannot"));

        let mut prediction = shop.json(&format!("{REPLAY_ALL} --dry-run"));
        prediction["dry_run"] = false.into();
        assert_eq!(shop.json(REPLAY_ALL), prediction);
        assert!(shop.refused(REPLAY_ALL).contains("no held key or topic"));
        assert_eq!(shop.deliver(), [11, 12, 13, 21, 22, 31]);
    }

    pub(super) fn a_replay_of_all_keys_sends_only_their_holding_events(shop: &Shop) {
        shop.reject(&[11, 13]);
        shop.enqueue(&[11], &[]);
        shop.deliver();
        shop.good("resume shop.copy --key 1");
        shop.enqueue(&[12, 13, 14, 15, 21], &[]);
        shop.good("skip shop.copy 4 6");
        shop.deliver();
        shop.reject(&[]);

        assert!(shop.refused(&format!("{REPLAY_ALL} 1")).contains("dead letter 1 holds no key"));
        assert_eq!(shop.json(REPLAY_ALL)["left_open"], 3);
        assert_eq!(shop.deliver(), [12, 13, 15]);
    }

    pub(super) fn a_replay_of_all_keys_leaves_out_paused_and_unselected_ones(shop: &Shop) {
        shop.reject(&[11, 21, 31]);
        shop.enqueue(&[11, 21], &[]);
        shop.enqueue(&[31], &["--id=third"]);
        shop.enqueue(&[12, 22, 32], &[]);
        shop.deliver();
        shop.reject(&[]);
        shop.good("pause shop.copy --key 1");

        assert_eq!(shop.json(&format!("{REPLAY_ALL} third"))["left_open"], 2);
        assert_eq!(shop.deliver(), [31, 32]);

        assert_eq!(shop.json(REPLAY_ALL)["left_open"], 1);
        shop.good("resume shop.copy --key 1");
        assert_eq!(shop.deliver(), [21, 22, 31, 32]);
    }

    pub(super) fn waiting_replays_move_to_their_places(shop: &Shop) {
        shop.reject(&[11, 12, 13]);
        for number in [11, 12] {
            shop.enqueue(&[number], &[]);
            shop.deliver();
            shop.good("resume shop.copy --key 1");
        }
        shop.enqueue(&[13, 14], &[]);
        shop.deliver();
        shop.reject(&[]);

        assert!(shop.good("dead replay 2 --out-of-order").contains("will wait behind a paused or held key"));
        shop.append_replay(3, Some(statement(19)));
        shop.enqueue(&[15], &[]);
        shop.deliver();

        // The hint names the holding event, so that 11 stays a dead letter.
        assert_eq!(shop.json(&shop.replay_hint())["left_open"], 1);
        assert_eq!(shop.deliver(), [12, 19, 14, 15]);
    }

    pub(super) fn a_rewind_keeps_a_hold_whose_dead_letter_precedes_it(shop: &Shop) {
        shop.reject(&[11, 12]);
        shop.enqueue(&[11], &[]);
        shop.enqueue(&[12], &["--deliver-after=2020-01-01T00:00:00Z"]);
        shop.enqueue(&[13], &[]);
        shop.deliver();
        shop.reject(&[]);

        // A scheduled event holds nothing, and waits for nothing.
        shop.good("rewind shop.copy --to 2 --reapply");
        assert_eq!(shop.deliver(), [12]);

        shop.good("rewind shop.copy --to 1 --reapply");
        let mut applied = shop.deliver();
        applied.retain(|number| *number != 12);
        assert_eq!(applied, [11, 13]);
    }

    pub(super) fn a_rewind_keeps_a_hold_only_if_its_replay_would_be_overtaken(shop: &Shop) {
        shop.reject(&[12, 21]);
        shop.enqueue(&[11, 12, 21, 13], &[]);
        // This event of the key 2 is for another destination.
        shop.good("enqueue --topic b --key 2 --payload 0");
        shop.deliver();
        shop.reject(&[]);
        shop.append_replay(1, None);
        shop.append_replay(2, None);
        shop.enqueue(&[22], &[]);

        shop.good("rewind shop.copy --to 1 --reapply");
        assert_eq!(shop.deliver(), [11, 21, 22]);

        shop.good(&shop.replay_hint());
        assert_eq!(shop.deliver(), [11, 11, 12, 13, 21, 22]);
    }

    pub(super) fn a_held_key_without_later_events_shows_its_holding_event(shop: &Shop) {
        shop.reject(&[11]);
        shop.enqueue(&[11], &["--id=holder"]);
        shop.enqueue(&[21], &[]);
        shop.deliver();

        let row = &shop.json("blocked")["events"][0];
        assert_eq!(
            json!([row["seq"], row["id"], row["topic"], row["key"], row["events"]]),
            json!([1, "holder", "a", "1", 0])
        );

        shop.good("dead discard 1");
        shop.good("dead purge --older-than 0s");
        assert_eq!(shop.json("blocked")["events"][0]["seq"], 0);
        assert!(shop.good("blocked").lines().nth(1).unwrap().starts_with("- "));
    }
}

#[test]
fn a_replay_of_all_keys_leaves_out_those_in_doubt() {
    let shop = Shop::new("shop.db");
    shop.reject(&[11, 21]);
    shop.enqueue(&[11, 21, 12, 22], &[]);
    shop.deliver();
    shop.reject(&[]);
    shop.0.execute(
        "shop.db",
        "UPDATE litepost_dead SET error_code = 'may_be_applied' WHERE key = '1';
         UPDATE litepost_blocked SET error_code = 'may_be_applied' WHERE line = '1'",
    );

    assert!(!shop.good("status").contains("--in-order"));
    assert_eq!(shop.json(REPLAY_ALL)["left_open"], 1);
    assert_eq!(shop.deliver(), [21, 22]);
}

#[test]
fn a_replay_of_all_keys_covers_every_file_and_counts_the_open_letters_of_all() {
    let shop = Shop::new("tenant-1.db");
    let config = shop.0.read("litepost.toml");
    shop.reject(&[11, 21, 31]);
    for tenant in 1..=3 {
        shop.0.configure(&config.replace("tenant-1", &format!("tenant-{tenant}")));
        shop.good("migrate");
        shop.enqueue(&[tenant * 10 + 1, tenant * 10 + 2], &[]);
    }
    shop.0.configure(&config.replace("tenant-1", "tenant-*"));
    shop.deliver();
    shop.reject(&[]);
    shop.good("resume shop.copy --key 2 --database tenant-2.db");

    let output = shop.good(REPLAY_ALL);
    assert!(
        output.contains("those keys are no longer held") && output.contains("left 1 other dead letter"),
        "{output}"
    );
    assert_eq!(shop.deliver(), [11, 12, 22, 31, 32]);
}

#[test]
fn the_dashboard_offers_to_replay_several_held_keys_and_links_to_their_events() {
    let shop = Shop::new("shop.db");
    shop.reject(&[11, 21]);
    shop.enqueue(&[11, 21, 31], &[]);
    shop.deliver();
    shop.reject(&[]);
    let mut relay = shop.0.relay();

    let (_, page) = relay.get("/blocked");
    assert!(page.contains("Replay all held keys of shop.copy in order"), "{page}");
    assert!(page.contains("/events/shop.db/1\"") && !page.contains("/events/shop.db/3\""), "{page}");

    let (status, body) = relay.request("POST", "/api/dead/replay-in-order", r#"{"destination": "shop.copy"}"#);
    assert_eq!(status, 200, "{body}");
    relay.until("both keys are delivered", |_| {
        shop.0.column::<i64>("copy.db", "SELECT n FROM applied ORDER BY n") == [11, 21, 31]
    });
}
