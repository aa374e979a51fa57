//! A receiver that answers 500 to one key, whose backlog is larger than `max_in_flight_bytes`.

use axum::Router;
use axum::http::StatusCode;
use litepost::{NewEvent, enqueue};

use crate::desk::Desk;

#[tokio::test(flavor = "multi_thread")]
async fn healthy_keys_pass_a_failing_backlog_that_fills_the_window() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let answer =
        async |body: String| if body.contains("poison") { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await.unwrap() });
    let mut desk = Desk::new();
    let config = format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\ntype = 'http'\nmax_in_flight_bytes = '64KiB'\n\
         max_batch_bytes = '64KiB'\nconnection.allow_private_addresses = true\nconnection.url = '{url}'\n"
    );
    std::fs::write(desk.path("litepost.toml"), config).unwrap();
    let tx = desk.outbox.transaction().unwrap();
    for _ in 0..10_000 {
        enqueue(&tx, &NewEvent::new("orders", "\"poison\"").key("bad")).unwrap();
    }
    tx.commit().unwrap();
    for n in 0..20 {
        desk.event("orders", &format!("good{}", n % 3), "1");
    }
    let relay = desk.start();
    let delivered = "SELECT coalesce(sum(delivered), 0) FROM litepost_cursor";
    desk.until("the healthy keys are delivered", |d| d.number(delivered) == 20).await;
    relay.stop().await;
    assert_eq!(desk.text("SELECT group_concat(waiting || ' ' || attempts) FROM litepost_blocked"), "10000 0");
    desk.verify();
}
