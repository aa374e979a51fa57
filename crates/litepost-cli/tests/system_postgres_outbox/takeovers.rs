//! Expired leases are counted, with the outbox in PostgreSQL and in SQLite.

use litepost_testkit::cli::Relay;

use crate::support::{FILE, Shop};

/// Waits until the relay has delivered a new event, and returns its takeover metric.
fn takeovers(shop: &Shop, relay: &mut Relay) -> String {
    shop.good(&["enqueue", "--topic", "t", "--payload", "{}"]);
    relay.until("the relay delivers", |_| shop.status("file")["pending"] == 0);
    let metrics = relay.get("/metrics").1;
    let line = metrics.lines().find(|line| line.starts_with("litepost_lease_takeovers_total{")).unwrap();
    line.rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn a_takeover_is_counted_after_a_crash_and_not_after_a_clean_stop() {
    let shop = Shop::start("");
    for database in [shop.url(), "shop.db"] {
        shop.configure(&format!("[app.shop]\ndatabase = '{database}'\nlease = '5s'\n{FILE}"));
        shop.good(&["migrate"]);
        let mut relay = shop.relay();
        assert_eq!(takeovers(&shop, &mut relay), "0");
        assert_eq!(relay.stop("TERM"), Some(0));

        let mut relay = shop.relay();
        assert_eq!(takeovers(&shop, &mut relay), "0", "after a clean stop");
        shop.good(&["pause", "shop.file"]);
        shop.good(&["resume", "shop.file"]);
        assert_eq!(takeovers(&shop, &mut relay), "0", "after a handover");
        drop(relay);

        let mut relay = shop.relay();
        assert_eq!(takeovers(&shop, &mut relay), "1", "the holder's process is gone");
        drop(relay);

        let elsewhere = "UPDATE litepost_cursor SET holder = '{}'";
        if database == shop.url() {
            shop.sql(elsewhere);
        } else {
            shop.execute(database, elsewhere);
        }
        assert_eq!(takeovers(&shop, &mut shop.relay()), "1", "the holder's heartbeat has stopped");
        std::fs::remove_file(shop.path("events.jsonl")).unwrap();
    }
}
