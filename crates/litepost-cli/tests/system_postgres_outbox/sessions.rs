//! A relay on a server that refuses it for a while, or that wants to be left alone.

use litepost_testkit::until;

use crate::support::{FILE, Shop};

#[test]
fn a_relay_is_not_ready_while_it_cannot_sequence_and_then_goes_on() {
    let shop = Shop::start(FILE);
    let relay = shop.relay("relay");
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
        until("it is ready", || relay.get("/ready").0 == 200);
        shop.server.psql(begin);
        shop.server.psql(then);
        until(reason, || {
            matches!(relay.get("/ready"), (503, body) if body.contains(reason)) && relay.log().contains(reason)
        });
        shop.server.psql(end);
        shop.enqueue(n..=n);
        until("the event arrives", || shop.delivered().last().is_some_and(|event| event["seq"] == n));
    }
}

#[test]
fn a_sleeping_relay_has_no_connection_and_wakes_for_a_reload() {
    let shop = Shop::start(&format!("sleep = '36500d'\n{FILE}"));
    shop.enqueue(1..=1);
    let relay = shop.relay_with("relay", &[("LITEPOST_SHORT_TIMERS", "1")]);
    until("it sleeps", || relay.log().contains("sleeping"));
    until("it has disconnected", || {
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
    until("the event arrives", || shop.delivered().len() == 2);
}

#[test]
fn a_sleeping_relay_wakes_after_the_clock_jumps_past_its_time() {
    let shop = Shop::start(&format!("sleep = '36500d'\n{FILE}"));
    let due = jiff::Timestamp::from_millisecond(litepost_store::clock::wall().0 + 1_800_000).unwrap();
    shop.good(&["enqueue", "--topic", "orders", "--payload", "{}", "--deliver-after", &due.to_string()]);
    let clock = tempfile::NamedTempFile::new().unwrap();
    let variables = [("LITEPOST_SHORT_TIMERS", "1"), ("LITEPOST_CLOCK", clock.path().to_str().unwrap())];
    let relay = shop.relay_with("relay", &variables);
    until("it sleeps", || relay.log().contains("sleeping"));

    std::fs::write(clock.path(), "3600000").unwrap();
    until("the event arrives", || shop.delivered().len() == 1);
}
