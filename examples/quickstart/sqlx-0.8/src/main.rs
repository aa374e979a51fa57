//! An order and its event in one sqlx transaction.

use litepost_sqlx::{NewEvent, enqueue};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let shop = sqlx::SqlitePool::connect("sqlite:shop.db").await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, total INTEGER)").execute(&shop).await?;

    let mut tx = shop.begin_with("BEGIN IMMEDIATE").await?;
    sqlx::query("INSERT INTO orders (id, total) VALUES (501, 4999)").execute(&mut *tx).await?;
    enqueue(&mut tx, &NewEvent::new("orders", r#"{"total":4999}"#).key("501").kind("OrderCreated")).await?;
    tx.commit().await?;
    Ok(())
}
