//! A relay on a server that refuses it for a while, or that wants to be left alone.

use crate::support::{FILE, Shop};

#[test]
fn a_relay_is_not_ready_while_it_cannot_sequence_and_then_goes_on() {
    let shop = Shop::start(FILE);
    let mut relay = shop.relay();
    let disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'";
    let faults = [
        (
            "read-only",
            "ALTER ROLE shop SET default_transaction_read_only = on",
            disconnect,
            "ALTER ROLE shop RESET ALL",
        ),
        (
            "row-level security",
            "ALTER TABLE shop.litepost_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "SELECT",
            "CREATE POLICY everything ON shop.litepost_outbox USING (true)",
        ),
    ];
    for (n, (reason, begin, then, end)) in (1..).zip(faults) {
        relay.until("it is ready", |relay| relay.get("/ready").0 == 200);
        shop.server.psql(begin);
        shop.server.psql(then);
        relay.until(reason, |relay| {
            matches!(relay.get("/ready"), (503, body) if body.contains(reason)) && relay.log().contains(reason)
        });
        shop.server.psql(end);
        shop.enqueue(n..=n);
        relay.until("the event arrives", |_| shop.delivered().last().is_some_and(|event| event["seq"] == n));
    }
}

#[test]
fn a_sleeping_relay_has_no_connection_and_wakes_for_a_reload() {
    let shop = Shop::start(&format!("sleep = '36500d'\n{FILE}"));
    shop.enqueue(1..=1);
    let mut relay = shop.relay_with(&[("LITEPOST_SHORT_TIMERS", "1")]);
    relay.until_logged("sleeping");
    relay.until("it has disconnected", |_| {
        shop.server.psql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'") == "0"
    });
    shop.server.psql("ALTER ROLE shop NOLOGIN");
    assert_eq!(relay.get("/ready").0, 200);
    assert!(
        relay
            .get("/metrics")
            .1
            .lines()
            .all(|line| !line.starts_with("litepost_outbox_readable") || line.ends_with(" 1"))
    );
    shop.server.psql("ALTER ROLE shop LOGIN");
    shop.enqueue(2..=2);
    assert_eq!(shop.delivered().len(), 1);
    assert_eq!(shop.json(&["status"])["destinations"][0]["problems"][0]["kind"], "asleep");
    shop.good(&["reload"]);
    relay.until("the event arrives", |_| shop.delivered().len() == 2);
}

#[test]
fn a_sleeping_relay_wakes_after_the_clock_jumps_past_its_time() {
    let shop = Shop::start(&format!("sleep = '36500d'\n{FILE}"));
    let due = jiff::Timestamp::from_millisecond(litepost_store::clock::wall().0 + 1_800_000).unwrap();
    shop.good(&["enqueue", "--topic", "orders", "--payload", "{}", "--deliver-after", &due.to_string()]);

    let clock = shop.write("clock", "");
    let mut relay = shop.relay_with(&[("LITEPOST_SHORT_TIMERS", "1"), ("LITEPOST_CLOCK", clock.to_str().unwrap())]);
    relay.until_logged("sleeping");

    shop.write("clock", "3600000");
    relay.until("the event arrives", |_| shop.delivered().len() == 1);
}
