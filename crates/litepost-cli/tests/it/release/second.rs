//! Files written by 0.1.1 and later open with the current code, and delivery finishes with nothing lost or repeated.
//!
//! `tests/release/record-0.1.1.sh` shows what each installation holds.

use litepost_testkit::cli::{Answer, Project};
use serde_json::{Value, json};

use super::data::{deliver, ids, lines, stock, text};
use super::installation;
use super::older_formats::refuse_and_migrate;

const RELEASES: [&str; 3] = ["0.1.1", "0.1.2", "0.1.3"];

fn migrate_if_older(project: &Project, release: &str, database: &str) {
    if release == "0.1.1" {
        refuse_and_migrate(project, database);
    }
}

/// Finishes the delivery of the script's `outbox` installation, in either store.
pub(super) fn finish_outbox(project: &Project) {
    let topics = |topics: &[&str]| -> Vec<Vec<Value>> { topics.iter().map(|topic| ids(project, topic)).collect() };
    project.good(&["verify"]);
    project.execute("warehouse.db", "DELETE FROM closed");
    deliver(project);
    // `order-3` and bolt 3 had been delivered after the cursor was last saved.
    assert_eq!(ids(project, "orders"), ["order-1", "order-2", "order-3", "order-4", "binary"]);
    assert_eq!([stock(project, "bolt"), stock(project, "held")], ["1,2,3,4", ""]);
    assert_eq!(topics(&["reminders", "coupons"]), [["due"], ["coupon-1"]]);
    assert_eq!(topics(&["emails", "refunds", "invoices"]), [[""; 0]; 3], "these are paused or unrouted");
    let orders = lines(project, "orders");
    let paid = json!({
        "key": "501", "type": "OrderPaid", "version": 4, "source": "till", "payload": { "n": "order-4" },
        "headers": { "tenant": "a" },
    });
    for (field, value) in paid.as_object().unwrap() {
        assert_eq!(&orders[3][field], value, "{field}");
    }
    assert_eq!(orders[4]["payload_base64"], "AP8=");

    let order = ["enqueue", "--topic", "orders", "--key", "501", "--payload", "{}"];
    assert!(project.bad(1, &[&order[..], &["--aggregate-version", "4"]].concat()).contains("version"));
    project.good(&[&order[..], &["--dedup-key", "new", "--id", "order-5"]].concat());
    project.good(&["prune", "--now"]);
    for topic in ["emails", "refunds", "coupons"] {
        project.good(&["resume", "shop.audit", "--topic", topic]);
    }
    project.good(&["dead", "replay", "--destination", "shop.stock", "--key", "held", "--in-order"]);
    let config = project.read("litepost.toml");
    project.configure(&config.replace(r#""refunds""#, r#""refunds", "coupons", "invoices""#));
    deliver(project);
    assert_eq!(
        topics(&["emails", "refunds", "coupons", "invoices"]),
        [["email-1", "email-2"], ["refund-1", "refund-2"], ["coupon-1", "coupon-2"], ["invoice-1", "invoice-2"]]
    );
    assert_eq!([stock(project, "bolt"), stock(project, "held")], ["1,2,3,4", "1,2,3"]);
    assert_eq!(ids(project, "orders"), ["order-1", "order-2", "order-3", "order-4", "binary", "order-5"]);
    assert_eq!(ids(project, "reminders"), ["due"]);
    assert!(project.good(&["where", "future"]).contains("2200-01-01"), "the event is still scheduled");
    project.good(&["verify", "--remote"]);
}

#[test]
fn events_set_aside_are_delivered() {
    for release in RELEASES {
        let project = installation(&format!("{release}/sqlite-outbox"));
        assert_eq!(
            text(&project, "shop.db", "SELECT group_concat(id, ' ') FROM (SELECT id FROM litepost_aside ORDER BY seq)"),
            "held-2 held-3 email-1 email-2 coupon-2 invoice-1 refund-1 due future refund-2"
        );
        migrate_if_older(&project, release, "shop.db");
        finish_outbox(&project);
    }
}

#[test]
fn change_triggers_keep_capturing() {
    for release in RELEASES {
        let project = installation(&format!("{release}/changes"));
        project.execute("shop.db", "INSERT INTO orders VALUES (2, 1.5)");
        migrate_if_older(&project, release, "shop.db");
        project.good(&["run", "--until-idle"]);
        project.execute("shop.db", "DELETE FROM orders WHERE id = 1; DELETE FROM users");
        project.good(&["run", "--until-idle"]);
        let changes = |topic| -> Value {
            let change = |event: &Value| json!(["op", "before", "after"].map(|field| &event["payload"][field]));
            lines(&project, topic).iter().map(change).collect()
        };
        let order = |id: i64, total: f64| json!({ "id": id, "total": total });
        assert_eq!(
            changes("shop.orders"),
            json!([
                ["c", null, order(1, 9.5)],
                ["u", order(1, 9.5), order(1, 10.5)],
                ["c", null, order(2, 1.5)],
                ["d", order(1, 10.5), null],
            ])
        );
        let ada = json!({ "name": "ada", "photo": "AP8=" });
        assert_eq!(changes("people"), json!([["c", null, ada], ["d", ada, null]]));
        project.good(&["verify"]);
    }
}

mod system {
    use super::*;

    #[test]
    fn a_replica_resumes_its_first_copy() {
        for release in RELEASES {
            let project = installation(&format!("{release}/replica"));
            assert_eq!(project.column::<i64>("copy.db", "SELECT count(*) FROM files"), [12]);
            // The released triggers log this change. The destination's own change shows whether its rows are copied again.
            project.execute("shop.db", "UPDATE files SET content = x'01' WHERE id = 4");
            project.execute("copy.db", "UPDATE files SET name = 'kept' WHERE id = 1");
            migrate_if_older(&project, release, "shop.db");
            project.good(&["run", "--until-idle"]);
            let names = "SELECT group_concat(name, ' ') FROM (SELECT name FROM files ORDER BY id)";
            assert_eq!(text(&project, "copy.db", names), "kept renamed f4 f5 f6 f7 f8 f9 f10 f11 f12 f13 f15");
            let users = "SELECT group_concat(name || visits, ' ') FROM (SELECT * FROM users ORDER BY name)";
            assert_eq!(text(&project, "copy.db", users), "ada1 bob3");
            assert_eq!(
                text(&project, "copy.db", "SELECT group_concat(name) FROM pragma_table_info('users')"),
                "name,visits"
            );
            project.execute("copy.db", "UPDATE files SET name = 'f1' WHERE id = 1");
            project.good(&["replicate", "--config", "litepost.toml", "--verify"]);
        }
    }

    /// These definitions are in Rust source, which has no checksum. Like a ledger's, they apply only to new destinations.
    #[test]
    fn a_new_replica_gets_the_released_state_tables() {
        for release in RELEASES {
            let (released, project) = (installation(&format!("{release}/replica")), Project::new());
            project.execute("shop.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
            project.good(&["replicate", "shop.db", "copy.db", "--until-idle"]);
            let sql = "SELECT group_concat(sql) FROM (SELECT sql FROM sqlite_schema WHERE name GLOB 'litepost*' ORDER BY name)";
            assert_eq!(text(&project, "copy.db", sql), text(&released, "copy.db", sql));
        }
    }

    #[test]
    fn a_writer_journal_prevents_repeats() {
        for release in RELEASES {
            let project = installation(&format!("{release}/writer"));
            let rows = || ["bolt", "counter", "last"].map(|item| stock(&project, item));
            assert_eq!(rows(), ["1,2,3,4,5", "1", ""]);
            migrate_if_older(&project, release, "data/stock.db");
            let mut run = project.command(&["run", "--until-idle"]);
            run.env("PYTHONPATH", litepost_testkit::release::path("clients/python/src"));
            let answer = Answer::of(run.output().unwrap());
            assert_eq!(answer.code, 0, "{answer:#?}");
            assert_eq!(rows(), ["1,2,3,4,5,6", "1", "1"]);
            let numbers = "SELECT count(*) || ' ' || count(DISTINCT nullif(outbox_seq, 0)) FROM stock";
            assert_eq!(text(&project, "warehouse.db", numbers), "8 8", "each row has a number of its own");
        }
    }
}
