//! Exit statuses, event names and reports agree with what was delivered, in both stores.

use litepost_testkit::until;
use serde_json::{Value, json};

use crate::support::{FILE, Shop, each};

/// A destination `shop.copy` that rejects every statement of the table `stock`, until that table is created.
const COPY: &str = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['stock']\nconnection.path = 'copy.db'\n";
const STATEMENT: &str = r#"{"sql": "INSERT INTO stock VALUES (1)", "args": []}"#;
const LATER: [&str; 2] = ["--deliver-after", "2200-01-01T00:00:00Z"];

struct Outbox {
    shop: Shop,
    is_sqlite: bool,
}

impl Outbox {
    fn configure_app(&self, config: &str) {
        let database = if self.is_sqlite { "shop.db" } else { "${DATABASE_URL}" };
        self.shop.configure(&format!("[app.shop]\ndatabase = '{database}'\nretain = '1h'\n{config}"));
    }

    fn sql(&self, sql: &str) {
        if self.is_sqlite {
            self.shop.execute("shop.db", sql);
        } else {
            self.shop.sql(sql);
        }
    }

    fn add(&self, id: &str, topic: &str, flags: &[&str]) {
        self.shop.good(
            &[&["enqueue", "--id", id, "--topic", topic, "--type", "sql", "--payload", STATEMENT], flags].concat(),
        );
    }

    fn state(&self, name: &str) -> Value {
        self.shop.json(&["where", name])["events"][0]["destinations"][0]["state"].clone()
    }

    fn deliver(&self) {
        self.shop.good(&["run", "--until-idle"]);
    }
}

impl std::ops::Deref for Outbox {
    type Target = Shop;

    fn deref(&self) -> &Shop {
        &self.shop
    }
}

fn in_both_stores(config: &str, test: impl Fn(&Outbox)) {
    for is_sqlite in [true, false] {
        let outbox = Outbox { shop: Shop::start(""), is_sqlite };
        outbox.configure_app(config);
        outbox.good(&["migrate"]);
        outbox.write("copy.db", "");
        test(&outbox);
    }
}

fn file_of(name: &str, topics: &str) -> String {
    format!("[app.shop.sink.{name}]\ntype = 'file'\ntopics = [{topics}]\nconnection.path = '{name}.jsonl'\n")
}

#[test]
fn only_due_events_decide_the_exit_status() {
    in_both_stores(FILE, |outbox| {
        outbox.add("now", "orders", &[]);
        outbox.add("later", "orders", &LATER);
        for _ in 0..2 {
            outbox.deliver();
        }
        assert!(outbox.good(&["drain", "shop.file"]).contains("1 event is scheduled for later"));
        assert_eq!(each(outbox.json(&["scheduled"])["events"].as_array().unwrap(), "id"), json!(["later"]));
        assert!(outbox.good(&["scheduled"]).contains("2200-01-01"));
        assert_eq!(outbox.good(&["blocked"]), "no blocked events\n");
        outbox.sql("UPDATE litepost_blocked SET next_attempt = 1");
        assert!(outbox.output(1, &["drain", "shop.file", "--timeout", "0"]).contains("a scheduled event is due"));
    });
}

#[test]
fn a_paused_key_is_listed_and_fails_a_drain() {
    in_both_stores(FILE, |outbox| {
        outbox.deliver();
        outbox.good(&["pause", "shop.file", "--key", "k"]);
        outbox.add("paused", "orders", &["--key", "k"]);
        assert!(outbox.bad(1, &["run", "--until-idle"]).contains("1 key is blocked or held"));
        assert!(outbox.output(1, &["drain", "shop.file"]).contains("1 event is paused or held"));
        let listed = outbox.json(&["blocked", "--destination", "shop.file"]);
        assert_eq!((&listed["events"][0]["id"], &listed["events"][0]["state"]), (&json!("paused"), &json!("paused")));
        outbox.good(&["resume", "shop.file", "--key", "k"]);
        assert!(outbox.good(&["where", "paused"]).contains("queued (releasing)"));
    });
}

#[test]
fn drain_and_reload_wait_for_a_changed_filter() {
    in_both_stores(&file_of("one", "'a'"), |outbox| {
        outbox.add("old", "b", &[]);
        outbox.deliver();
        outbox.good(&["pause", "shop.one"]);
        let _relay = outbox.relay();
        outbox.configure_app(&file_of("one", "'a', 'b'"));
        assert!(outbox.output(1, &["drain", "shop.one", "--timeout", "0"]).contains("are not applied yet"));
        assert!(outbox.bad(1, &["reload"]).contains("the change of shop.one is not in effect yet: it is paused"));
        outbox.good(&["resume", "shop.one"]);
        outbox.good(&["drain", "shop.one"]);
        assert_eq!(outbox.read("one.jsonl").lines().count(), 1);
        outbox.good(&["reload"]);
    });
}

#[test]
fn a_purged_dead_letter_is_not_delivered_until_it_is_sent_again() {
    in_both_stores(FILE, |outbox| {
        outbox.deliver();
        outbox.add("lost", "orders", &[]);
        outbox.add("sent", "orders", &[]);
        outbox.good(&["skip", "shop.file", "lost"]);
        outbox.deliver();
        assert_eq!(outbox.json(&["dead", "show", "lost"])["seq"], 1);
        outbox.good(&["dead", "discard", "lost"]);
        until("it is purged", || outbox.json(&["dead", "purge", "--older-than", "0s"])["purged"] == 1);
        outbox.configure_app(&FILE.replace("sink.file", "sink.renamed"));
        outbox.good(&["rename", "shop.file", "shop.renamed"]);
        assert_eq!([outbox.state("lost"), outbox.state("sent")], ["purged", "delivered"]);
        let mut relay = outbox.relay();
        assert!(relay.get("/api/timeline/0/lost").1.contains(r#""standing":"purged""#));
        outbox.good(&["rewind", "shop.renamed", "--to", "lost"]);
        outbox.good(&["drain", "shop.renamed"]);
        assert_eq!(outbox.state("lost"), "delivered");
    });
}

#[test]
fn a_fast_forward_does_not_make_an_event_delivered() {
    in_both_stores(FILE, |outbox| {
        outbox.add("sent", "orders", &[]);
        outbox.deliver();
        outbox.add("passed", "orders", &[]);
        outbox.add("next", "orders", &[]);
        outbox.good(&["fast-forward", "--in-place", "--to", "passed"]);
        assert_eq!(["sent", "passed", "next"].map(|id| outbox.state(id)), ["delivered", "fast_forwarded", "pending"]);
    });
}

#[test]
fn an_event_is_named_by_its_id_or_its_position() {
    in_both_stores(COPY, |outbox| {
        outbox.add("failing", "stock", &["--key", "k"]);
        outbox.add("reminder", "stock", &LATER);
        outbox.add("900", "stock", &LATER);
        outbox.add("2", "stock", &LATER);
        outbox.bad(1, &["run", "--until-idle"]);
        assert!(!outbox.good(&["where", "failing"]).contains("0 times"));
        let id = |arguments: &[&str]| outbox.json(&[&["where"], arguments].concat())["events"][0]["id"].clone();
        assert_eq!([id(&["1"]), id(&["2"]), id(&["--seq", "2"])], ["failing", "2", "reminder"]);
        assert_eq!(outbox.json(&["retry", "shop.copy", "--seq", "failing"])["retried"]["keys"], 1);
        assert_eq!(outbox.json(&["tail", "--from", "900", "-n", "1"])["seq"], 3);
        assert_eq!(outbox.json(&["skip", "shop.copy", "900", "1", "--dry-run"])["skipped"], json!([3, 1]));
        let skip = ["skip", "shop.copy", "--all", "--up-to", "reminder", "--dry-run"];
        assert_eq!(outbox.json(&skip)["skipped"], json!([1, 2]));
        assert!(outbox.bad(1, &["skip", "shop.copy", "unknown"]).contains("no stored event has the id unknown"));
        // The event at position 3 has a numeric id, so 3 may be the id of a pruned one.
        outbox.bad(1, &["cancel", "3"]);
        outbox.good(&["cancel", "--seq", "2"]);
        outbox.add("last", "stock", &LATER);
        outbox.good(&["cancel", "5"]);
        let states = ["reminder", "900", "2", "last"].map(|id| outbox.state(id));
        assert_eq!(states, ["cancelled", "blocked", "blocked", "cancelled"]);
    });
}

#[test]
fn a_reserved_topic_is_refused_or_reported() {
    in_both_stores(FILE, |outbox| {
        assert!(outbox.bad(1, &["enqueue", "--topic", "$litepost.mine", "--payload", "1"]).contains("are reserved"));
        outbox.sql(
            "INSERT INTO litepost_outbox (topic, payload) VALUES ('$litepost.mine', '1'), ('$litepost.rows', '1')",
        );
        outbox.add("last", "orders", &[]);
        assert!(outbox.litepost(&["run", "--until-idle"]).stderr.contains("$litepost.mine"));
        outbox.good(&["prune", "--now"]);
        let status = outbox.good(&["status"]);
        assert!(status.contains("$litepost.mine (1)") && status.contains("$litepost.rows (1)"), "{status}");
    });
}

#[test]
fn a_dead_letter_is_exported_with_its_exact_headers() {
    in_both_stores(FILE, |outbox| {
        let headers =
            format!(r#"{{"n":123456789012345678901234567890,"deep":{}{}}}"#, "[".repeat(200), "]".repeat(200));
        outbox.deliver();
        outbox.sql(&format!("INSERT INTO litepost_outbox (topic, payload, headers) VALUES ('t', '1', '{headers}')"));
        outbox.good(&["skip", "shop.file", "1"]);
        outbox.deliver();
        let mut relay = outbox.relay();
        let (export, shown) = (outbox.good(&["dead", "export"]), outbox.good(&["dead", "show", "1", "--json"]));
        for text in [export, shown, relay.get("/api/dead/0/1").1, relay.get("/api/events/0/1").1] {
            assert!(text.contains(&headers), "{text}");
        }
    });
}

#[test]
fn check_says_good_only_if_it_succeeds() {
    in_both_stores("", |outbox| {
        assert!(outbox.output(1, &["check", "--connect"]).starts_with("litepost.toml: 1 error\n"));
        assert!(
            outbox.output(1, &["check", "--strict"]).starts_with("litepost.toml: 1 warning, refused by --strict\n")
        );
    });
}

#[test]
fn a_hint_creates_no_stray_database() {
    let shop = Shop::on(litepost_testkit::servers::Postgres::start(), FILE);
    assert!(
        shop.bad(1, &["status", "--database", shop.url()]).contains("`litepost migrate --database postgres://...`")
    );
    assert!(!shop.output(1, &["status", "--database", "typo.db"]).contains("--database typo.db"));
    for word in ["FILE", "URL"] {
        assert!(shop.bad(2, &["migrate", "--database", word]).contains("is a placeholder"));
        assert!(!shop.path(word).exists());
    }
}

#[test]
fn messages_about_postgres_mention_no_files() {
    let shop = Shop::start(&file_of("one", "'*'"));
    let mut text = String::new();
    shop.good(&["run", "--until-idle"]);
    let commands: [&[&str]; 3] =
        [&["pause", "shop.none"], &["adopt"], &["fast-forward", "--in-place", "--destination", "a.b"]];
    text.extend(commands.map(|arguments| shop.output(1, arguments)));
    shop.sql("UPDATE litepost_meta SET value = 'another' WHERE name = 'file_mark'");
    text += &shop.output(1, &["run", "--until-idle"]);
    assert!(!text.contains(" file") && !text.contains("disk"), "{text}");
}

#[test]
fn a_destination_that_has_lost_data_fails_a_reload_and_has_nothing_delivered() {
    in_both_stores(COPY, |outbox| {
        outbox.execute("copy.db", "CREATE TABLE stock (n)");
        outbox.add("lost", "stock", &[]);
        outbox.deliver();
        assert_eq!(outbox.state("lost"), "delivered");
        outbox.execute("copy.db", "DELETE FROM stock; DELETE FROM litepost_ledger");
        let mut relay = outbox.relay();
        relay.until("it has stopped", |_| outbox.json(&["status"])["destinations"][0]["condition"] == "stopped");
        assert_eq!(outbox.state("lost"), "possibly_lost");
        assert!(relay.get("/api/timeline/0/1").1.contains("possibly_lost"));
        let refusal = outbox.bad(1, &["reload"]);
        assert!(refusal.contains("has lost data"), "{refusal}");

        outbox.good(&["skip", "shop.copy", "--lost"]);
        outbox.add("next", "stock", &[]);
        relay.until("delivery continues", |_| outbox.state("next") == "delivered");
        assert_eq!(outbox.state("lost"), "possibly_lost");
    });
}
