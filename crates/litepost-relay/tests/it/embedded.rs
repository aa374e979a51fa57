//! A relay in another program honours the whole configuration, also with a destination of that program's own.

use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::{Relay, RelayConfig};
use tokio_util::sync::CancellationToken;

use crate::desk::Desk;

/// A configuration whose only destination is replaced by one that writes to `file`.
fn replaced(desk: &Desk, keys: &str, file: &str) -> RelayConfig {
    let load = |sink: &str| {
        let text = format!("[app.shop]\ndatabase = 'shop.db'\n{keys}\n[app.shop.sink.out]\n{sink}");
        std::fs::write(desk.path("litepost.toml"), text).unwrap();
        Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().relay()
    };
    let own = load(&format!("type = 'file'\nconnection.path = '{file}'")).sources.remove(0).destinations.remove(0);
    let mut config = load("type = 'blackhole'\nordering = 'keyed'");
    config.sources[0].destinations[0].set_factory(own.factory);
    config
}

fn setting(desk: &Desk, name: &str) -> i64 {
    desk.number(&format!("SELECT coalesce((SELECT value + 0 FROM litepost_meta WHERE name = '{name}'), -1)"))
}

#[tokio::test]
async fn the_settings_of_the_outbox_apply_at_the_start_and_after_a_reload() {
    let desk = Desk::new();
    let app = rusqlite::Connection::open(desk.path("shop.db")).unwrap();
    app.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY)").unwrap();
    let mut relay = Relay::new(replaced(&desk, "retain_unrouted = '2s'\nmax_payload_bytes = '8KiB'", "a.jsonl"));
    let (reloader, stop) = (relay.reloader(), CancellationToken::new());
    let running = tokio::spawn(relay.run(stop.clone().cancelled_owned()));
    let stored = |desk: &Desk| ["retain_unrouted_ms", "max_payload_bytes"].map(|name| setting(desk, name));
    desk.until("the settings are stored", |desk| stored(desk) == [2_000, 8_192]).await;

    reloader.reload(replaced(&desk, "retain_unrouted = '3s'\nchanges = ['t']", "a.jsonl")).await.unwrap();
    let triggers = "SELECT count(*) FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 't'";
    desk.until("the new ones apply", |desk| stored(desk) == [3_000, 8_192] && desk.number(triggers) > 0).await;
    stop.cancel();
    running.await.unwrap();

    Relay::new(replaced(&desk, "", "a.jsonl")).run_until_idle(std::future::pending()).await;
    assert!(stored(&desk) == [3_000, 8_192] && desk.number(triggers) > 0, "what is not set stays");
}

#[tokio::test]
async fn a_replaced_factory_keeps_the_ordering_and_is_replaced_by_a_reload() {
    let mut desk = Desk::new();
    let config = replaced(&desk, "", "old.jsonl");
    assert!(config.sources[0].destinations[0].settings.is_keyed);
    let mut relay = Relay::new(config);
    let (reloader, stop) = (relay.reloader(), CancellationToken::new());
    let running = tokio::spawn(relay.run(stop.clone().cancelled_owned()));
    reloader.reload(replaced(&desk, "", "new.jsonl")).await.unwrap();
    desk.event("orders", "1", "{}");
    let delivered = "SELECT coalesce(sum(delivered), 0) FROM litepost_cursor";
    desk.until("it is delivered", |desk| desk.number(delivered) == 1).await;
    stop.cancel();
    running.await.unwrap();
    let lines = |file: &str| std::fs::read_to_string(desk.path(file)).unwrap_or_default().lines().count();
    assert_eq!((lines("old.jsonl"), lines("new.jsonl")), (0, 1));
}
