//! Recurring events in PostgreSQL.

use litepost_testkit::until;

use crate::support::{FILE, Shop};

fn config(app: &str, cron: &str) -> String {
    format!("retain = '1d'\n{app}\n{FILE}[app.shop.recurring.tick]\ncron = '{cron}'\ntopic = 'ticks'")
}

#[test]
fn three_relays_enqueue_each_occurrence_once_while_one_is_killed() {
    let shop = Shop::start(&config("", "* * * * * *"));
    let mut relays = vec![shop.relay(), shop.relay(), shop.relay()];
    let count = |what: &str| {
        shop.sql(&format!("SELECT count({what}) FROM litepost_log")).lines().last().unwrap().parse::<u32>().unwrap()
    };
    for events in [4, 8, 10] {
        until("more occurrences are enqueued", || count("*") >= events);
        relays.pop();
    }
    assert_eq!([count("DISTINCT id"), count("DISTINCT headers")], [count("*"); 2]);
}

#[test]
fn a_drain_delivers_what_is_due_at_its_start() {
    let shop = Shop::start(&config("", "0 0 1 1 *"));
    shop.good(&["run", "--until-idle"]);
    shop.sql(
        "UPDATE litepost_meta SET value = jsonb_set(value::jsonb, '{time}', '0')::text WHERE name = 'recurring:tick'",
    );
    for _ in 0..2 {
        shop.good(&["run", "--until-idle"]);
        assert_eq!(shop.delivered().len(), 1);
    }
    assert_eq!(shop.delivered()[0]["payload"], serde_json::json!({}));
    assert_eq!(shop.json(&["status"])["recurring"][0]["name"], "tick");
}

#[test]
fn an_occurrence_ends_sleep() {
    let shop = Shop::start(&config("sleep = '1d'", "*/30 * * * * *"));
    let mut relay = shop.relay();
    relay.until_logged("sleeping");
    let before = shop.delivered().len();
    relay.until("the next occurrence is delivered", |_| shop.delivered().len() > before);
}

#[test]
fn relays_wait_for_a_pending_occurrence_and_not_for_a_dead_one() {
    let hook = "[app.shop.sink.down]\ntype = 'handler'\nconnection.command = ['false']";
    let shop = Shop::start(&format!("{}\nwait_for = 'down'\n{hook}", config("", "* * * * * *")));
    let mut relays = [shop.relay(), shop.relay()];
    let waits_for = |seq: i64| shop.json(&["status"])["recurring"][0]["waiting_for"]["seq"] == seq;
    for relay in &mut relays {
        relay.until_logged("waits for its last occurrence");
    }
    assert!(waits_for(1));
    shop.good(&["skip", "shop.down", "1"]);
    until("the next occurrence is enqueued", || waits_for(2) && shop.delivered().len() == 2);
}
