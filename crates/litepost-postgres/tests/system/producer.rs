//! The tokio-postgres producer.

use litepost_postgres::{EnqueueError, Enqueued, NewEvent, enqueue, enqueue_many};
use litepost_store::Store as _;

use crate::session::events;
use crate::support::{Outbox, client};

#[tokio::test]
async fn events_are_written_in_the_callers_transaction_behind_a_pooler() {
    let outbox = Outbox::start_pooled();
    let mut client = client(&outbox.server.url()).await;
    let tx = client.transaction().await.unwrap();
    enqueue(&tx, &NewEvent::new("orders", "rolled back")).await.unwrap();
    tx.rollback().await.unwrap();

    let tx = client.transaction().await.unwrap();
    let event = NewEvent::new("orders", r"\x41")
        .key("k")
        .kind("Created")
        .header("a", 1)
        .next_version()
        .dedup_key("d")
        .id("one");
    assert_eq!(enqueue(&tx, &event).await, Ok(Enqueued::Written { id: "one".into(), version: Some(1) }));
    assert_eq!(enqueue(&tx, &event).await, Ok(Enqueued::Duplicate));
    let binary = NewEvent::new("orders", vec![0_u8, 255]).key("k").next_version();
    let stale = NewEvent::new("orders", "stale").key("k").version(1);
    assert_eq!(enqueue_many(&tx, [&binary, &stale]).await, Err(EnqueueError::DuplicateVersion));
    assert_eq!(enqueue_many(&tx, [&NewEvent::new("", "p")]).await, Err(EnqueueError::BadTopic));
    assert_eq!(enqueue_many(&tx, [&binary]).await.unwrap()[0].version(), Some(2));
    tx.commit().await.unwrap();

    assert_eq!(outbox.sequence(), 2);
    let read = events(&mut *outbox.store.log().unwrap());
    assert_eq!(
        (read[0].payload.as_str(), &*read[0].kind, read[0].headers.as_deref()),
        (Some(r"\x41"), "Created", Some(r#"{"a":1}"#))
    );
    assert_eq!(read[1].payload, litepost_core::Payload::Blob(vec![0, 255].into()));

    let tx = client.transaction().await.unwrap();
    tx.batch_execute("SET LOCAL search_path = nowhere").await.unwrap();
    assert_eq!(enqueue(&tx, &event).await, Err(EnqueueError::NotMigrated));
    assert_eq!(enqueue(&tx, &event).await, Err(EnqueueError::NoTransaction));
}

#[tokio::test]
async fn events_of_several_batches_are_written_in_order_or_not_at_all() {
    let outbox = Outbox::start_pooled();
    let mut client = client(&outbox.server.url()).await;
    let event = |number: i64| {
        NewEvent::new("orders", number.to_string()).key("k").next_version().dedup_key((number % 2_090).to_string())
    };
    let many: Vec<_> = (0..2_100).map(event).collect();
    let stale = NewEvent::new("orders", "stale").key("k").version(1);

    let tx = client.transaction().await.unwrap();
    assert_eq!(enqueue_many(&tx, many.iter().chain([&stale])).await, Err(EnqueueError::DuplicateVersion));
    let versions: Vec<_> = enqueue_many(&tx, &many).await.unwrap().iter().map(Enqueued::version).collect();
    tx.commit().await.unwrap();

    assert_eq!(versions, (1..=2_090).map(Some).chain([None; 10]).collect::<Vec<_>>());
    let rows = client.query_typed("SELECT payload FROM litepost_outbox ORDER BY arrival", &[]).await.unwrap();
    assert!(rows.iter().map(|row| row.get::<_, String>(0)).eq((0..2_090).map(|number| number.to_string())));
}
