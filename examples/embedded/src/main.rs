//! Writes an event, and delivers it with a relay in the same process.

use litepost::{NewEvent, enqueue};
use litepost_relay::config::{AppBuilder, AppOptions as _, ConfigBuilder, TargetBuilder};
use litepost_relay::relay::Relay;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut shop = rusqlite::Connection::open("shop.db")?;
    shop.pragma_update(None, "journal_mode", "wal")?;
    litepost::schema::migrate(&mut shop)?;
    let transaction = shop.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
    enqueue(&transaction, &NewEvent::new("orders", r#"{"total":4999}"#).key("501"))?;
    transaction.commit()?;

    let app = AppBuilder::new("shop")
        .database("shop.db")
        .sink(TargetBuilder::new("audit", "file").connection("path", "events.jsonl"))
        .sink(TargetBuilder::new("list", "exec").connection("command", vec!["false"]));
    let mut config = ConfigBuilder::new().app(app).build(".")?.relay();

    // A destination of your own takes the place of the placeholder, and keeps its name and delivery settings.
    let list = config.sources[0].destinations.iter_mut().find(|destination| &*destination.name == "shop.list");
    list.ok_or("shop.list is not configured")?.set_factory(embedded::factory(&std::env::var("REDIS_URL")?)?);

    let shutdown = async { tokio::signal::ctrl_c().await.unwrap_or_default() };
    let report = Relay::new(config).run_until_idle(shutdown).await;
    if report.drained_everything() { Ok(()) } else { Err(format!("events are still pending: {report:?}").into()) }
}
