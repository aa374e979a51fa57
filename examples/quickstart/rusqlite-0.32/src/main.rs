//! An order and its event in one rusqlite transaction.

use litepost_rusqlite::{NewEvent, enqueue};
use rusqlite::{Connection, TransactionBehavior};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut shop = Connection::open("shop.db")?;
    shop.execute_batch("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, total INTEGER)")?;

    let tx = shop.transaction_with_behavior(TransactionBehavior::Immediate)?;
    tx.execute("INSERT INTO orders (id, total) VALUES (501, 4999)", [])?;
    enqueue(&tx, &NewEvent::new("orders", r#"{"total":4999}"#).key("501").kind("OrderCreated"))?;
    tx.commit()?;
    Ok(())
}
