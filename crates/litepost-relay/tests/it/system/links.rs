//! SQL destinations behind a link that is slow, drops its connections, or loses one without telling either end.

use litepost::NewEvent;
use litepost_core::BindValue;
use litepost_testkit::proxy::Proxy;

use crate::desk::Desk;
use crate::targets::Target;

const DELIVERED: &str = "SELECT coalesce(sum(delivered), 0) FROM litepost_cursor";

fn behind_proxy(target: &Target, timeout_ms: u32) -> (Proxy, Desk) {
    let text = if target.kind() == "mysql" { "longtext" } else { "text" };
    target.sql(&format!("CREATE TABLE stock (id int, note {text})"));
    let port = target.port().unwrap();
    let (proxy, desk) = (Proxy::start(port), Desk::new());
    let connection = target.connection().replace(&port.to_string(), &proxy.port().to_string());
    let keys = format!("timeout = '{timeout_ms}ms'\nretry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}");
    target.config_with(&desk, &keys, &format!("{connection}, batch_timeout_ms = {timeout_ms}"));
    (proxy, desk)
}

/// Writes an event for each id, with the id as its key.
fn insert(desk: &mut Desk, ids: std::ops::Range<i64>, bytes: usize) {
    let tx = desk.outbox.transaction().unwrap();
    for id in ids {
        let values = [BindValue::Integer(id), BindValue::Text("x".repeat(bytes))];
        let event = NewEvent::statement("stock", "INSERT INTO stock VALUES (?, ?)", values);
        litepost::enqueue(&tx, &event.key(id.to_string())).unwrap();
    }
    tx.commit().unwrap();
}

async fn deliver(target: &Target, desk: &Desk, events: i64) {
    let relay = desk.start();
    desk.until("the events are delivered", |desk| desk.number(DELIVERED) == events).await;
    relay.stop().await;
    assert_eq!(target.rows("SELECT count(*), count(DISTINCT id) FROM stock"), format!("{events}|{events}"));
    assert_eq!(desk.number("SELECT count(*) FROM litepost_dead"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_shrink_to_what_a_connection_carries() {
    for start in [Target::postgres, Target::mariadb, Target::libsql] {
        let target = start();
        let (proxy, mut desk) = behind_proxy(&target, 30_000);
        proxy.cut_every(150_000);
        insert(&mut desk, 0..500, 1_000);
        deliver(&target, &desk, 500).await;
        assert!((3..30).contains(&proxy.cuts()), "{}: {} connections", target.kind(), proxy.cuts());
    }
}

async fn holds_an_event_that_is_too_large(target: Target) {
    let (proxy, mut desk) = behind_proxy(&target, 2_000);
    proxy.throttle(100_000);
    insert(&mut desk, 0..1, 400_000);
    insert(&mut desk, 1..4, 10);
    deliver(&target, &desk, 3).await;
    let blocked = "SELECT error_code || ' ' || attempts FROM litepost_blocked";
    assert_eq!(desk.text(blocked), "too_large_for_timeout 0");
    proxy.throttle(0);
    deliver(&target, &desk, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_too_large_for_the_timeout_waits_for_a_faster_link_to_postgres() {
    holds_an_event_that_is_too_large(Target::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_too_large_for_the_timeout_waits_for_a_faster_link_to_mariadb() {
    holds_an_event_that_is_too_large(Target::mariadb()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_too_large_for_the_timeout_waits_for_a_faster_link_to_libsql() {
    holds_an_event_that_is_too_large(Target::libsql()).await;
}

/// The proxy answers keepalives, as a pooler or load balancer does.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_lost_within_a_message_does_not_keep_the_ledger_locked() {
    for start in [Target::postgres, Target::pooled_postgres, Target::mariadb] {
        let target = start();
        let (proxy, mut desk) = behind_proxy(&target, 3_000);
        if target.kind() == "mysql" {
            target.sql("SET GLOBAL net_read_timeout = 3");
        }
        proxy.lose_after(100_000);
        insert(&mut desk, 0..500, 1_000);
        deliver(&target, &desk, 500).await;
        assert_eq!(proxy.cuts(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_watches_the_client_during_a_batch() {
    let target = Target::postgres();
    let (_proxy, mut desk) = behind_proxy(&target, 7_000);
    let settings = "current_setting('tcp_keepalives_idle') || ' ' || current_setting('tcp_user_timeout')";
    desk.statement("k", &format!("INSERT INTO stock VALUES (1, {settings})"), &[]);
    deliver(&target, &desk, 1).await;
    assert_eq!(target.rows("SELECT note FROM stock"), "10 7000");
}
