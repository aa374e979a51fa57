//! What the loop does about the database: lost connections, conflicts, a missing table; and each driver.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use litepost_inbox::consume::{
    AttemptsTable, ConsumeError, Consumer, ConsumerSummary, Database, FailurePolicy, HandlerError, Message,
    MessageSource, MySql, SourceError, Sqlite,
};
use litepost_inbox::{Dialect, Inbox, Scope};
use litepost_testkit::servers::MariaDb;
use mysql_async::prelude::Queryable as _;
use tokio_postgres::Transaction;

use super::nats::Jetstream;
use super::{Broker, effects, ids, nats, suite};

fn scope() -> Scope {
    Scope::new("effects.v1").unwrap()
}

/// Sends these, one of them twice.
async fn published(broker: &Jetstream) {
    for id in ["a", "b", "a", "last"] {
        broker.publish(Some(id), "x").await;
    }
}

#[tokio::test]
async fn a_lost_connection_is_made_anew_and_the_message_handled_once() {
    lost_connections(false).await;
}

#[tokio::test]
async fn a_claim_that_is_prepared_is_prepared_again_on_the_next_connection() {
    lost_connections(true).await;
}

async fn lost_connections(prepared: bool) {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    published(&broker).await;
    let (lost, stop) = (Cell::new(0), tokio::sync::Notify::new());
    let inbox = Inbox::new(&format!("inbox_{table}")).unwrap();
    let database = super::database(&super::postgres_url());
    let database = if prepared { database.prepared() } else { database };
    let mut consumer = Consumer::new(inbox, scope(), broker.source().await, database).policy(super::quick());
    let run = consumer.run(stop.notified(), async |tx: &mut Transaction<'_>, message: &Message| {
        let statements = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE 'INSERT INTO \"inbox%'";
        assert_eq!(tx.query_one(statements, &[]).await?.get::<_, i64>(0), i64::from(prepared));
        suite::effect(tx, &table, message).await?;
        if lost.get() < 2 {
            lost.set(lost.get() + 1);
            let pid: i32 = tx.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
            client.execute("SELECT pg_terminate_backend($1)", &[&pid]).await?;
            tx.execute("SELECT 1", &[]).await?;
        }
        if message.id.as_deref() == Some("last") {
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    let summary = tokio::time::timeout(Duration::from_secs(60), run).await.expect("it ends").unwrap();
    assert_eq!(ids(&client, &table).await, ["a", "b", "last"]);
    assert_eq!((summary.handled, summary.duplicates, summary.retries, summary.returned), (3, 1, 2, 0));
}

#[tokio::test]
async fn a_conflict_is_retried_in_place_and_then_goes_back_to_the_broker() {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    published(&broker).await;
    let (conflicts, stop) = (Cell::new(0), tokio::sync::Notify::new());
    let policy = super::quick().retries_max(2);
    let mut consumer = suite::consumer(&table, broker.source().await).policy(policy);
    let run = consumer.run(stop.notified(), async |tx: &mut Transaction<'_>, message: &Message| {
        suite::effect(tx, &table, message).await?;
        if conflicts.get() < 4 {
            conflicts.set(conflicts.get() + 1);
            tx.batch_execute("DO $$ BEGIN RAISE EXCEPTION 'conflict' USING ERRCODE = '40001'; END $$").await?;
        }
        if message.id.as_deref() == Some("last") {
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    let summary = tokio::time::timeout(Duration::from_secs(60), run).await.expect("it ends").unwrap();
    assert_eq!(ids(&client, &table).await, ["a", "b", "last"]);
    // Three conflicts end the first message's retries; the fourth is the next message's.
    assert_eq!((summary.retries, summary.returned, summary.dead_letters), (3, 1, 0));
}

/// PostgreSQL answers the commit of a transaction in which something has failed with a rollback, and no error.
#[tokio::test]
async fn what_the_database_has_rolled_back_is_not_taken_for_done() {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    broker.publish(Some("a"), "x").await;
    let (attempts, stop) = (Cell::new(0), tokio::sync::Notify::new());
    let mut consumer = suite::consumer(&table, broker.source().await).policy(super::quick().attempts_max(5));
    let run = consumer.run(stop.notified(), async |tx: &mut Transaction<'_>, message: &Message| {
        suite::effect(tx, &table, message).await?;
        attempts.set(attempts.get() + 1);
        if attempts.get() < 3 {
            // "It is there already."
            let _ = tx.batch_execute("SELECT 1 / 0").await;
        } else {
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    let summary = tokio::time::timeout(Duration::from_secs(60), run).await.expect("it ends").unwrap();
    assert_eq!((summary.handled, summary.returned), (1, 2));
    assert_eq!(ids(&client, &table).await, ["a"]);
}

/// MySQL undoes the whole transaction of whoever loses a deadlock, and the commit that follows says that all is well.
#[tokio::test]
async fn a_claim_that_a_deadlock_on_mariadb_has_undone_is_made_again() {
    let server = tokio::task::spawn_blocking(MariaDb::start).await.unwrap();
    let mut conn = mysql_async::Conn::from_url(server.url()).await.unwrap();
    let inbox = Inbox::new("inbox").unwrap();
    conn.query_drop(inbox.schema(Dialect::MySql)).await.unwrap();
    for sql in ["CREATE TABLE effects (id VARCHAR(20))", "CREATE TABLE locks (id INT PRIMARY KEY, n INT)"] {
        conn.query_drop(sql).await.unwrap();
    }
    conn.query_drop("INSERT INTO locks VALUES (1, 0), (2, 0)").await.unwrap();
    let broker = nats::new().await;
    broker.publish(Some("a"), "x").await;
    let (attempts, stop) = (Cell::new(0), tokio::sync::Notify::new());
    let database = MySql::new(mysql_async::Opts::from_url(&server.url()).unwrap());
    let mut consumer = Consumer::new(inbox, scope(), broker.source().await, database).policy(super::quick());
    let run = consumer.run(stop.notified(), async |tx: &mut mysql_async::Transaction<'_>, _: &Message| {
        tx.query_drop("INSERT INTO effects VALUES ('a')").await?;
        attempts.set(attempts.get() + 1);
        if attempts.get() > 1 {
            stop.notify_one();
            return Ok::<(), HandlerError>(());
        }
        // The other one has written more, so this one loses.
        let mut other = mysql_async::Conn::from_url(server.url()).await?;
        other.query_drop("START TRANSACTION").await?;
        other.query_drop("INSERT INTO effects SELECT 'other' FROM seq_1_to_1000").await?;
        other.query_drop("UPDATE locks SET n = 1 WHERE id = 2").await?;
        tx.query_drop("UPDATE locks SET n = 2 WHERE id = 1").await?;
        let waits = tokio::spawn(async move { other.query_drop("UPDATE locks SET n = 1 WHERE id = 1").await });
        let lost = tx.query_drop("UPDATE locks SET n = 2 WHERE id = 2").await;
        assert!(lost.unwrap_err().to_string().contains("Deadlock"));
        waits.await.unwrap()?;
        // Behind that there is no transaction.
        tx.query_drop("INSERT INTO effects VALUES ('a')").await?;
        Ok(())
    });
    let summary = tokio::time::timeout(Duration::from_secs(20), run).await.expect("it comes again").unwrap();
    assert_eq!((summary.handled, summary.returned), (1, 1));
    let effects: u64 = conn.query_first("SELECT COUNT(*) FROM effects WHERE id = 'a'").await.unwrap().unwrap();
    assert_eq!(effects, 1);
}

/// SQLite undoes the whole transaction where a constraint says so.
#[tokio::test]
async fn what_a_handler_writes_behind_a_transaction_that_sqlite_has_undone_does_not_stay() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("consumer.db");
    let inbox = Inbox::new("inbox").unwrap();
    let observer = rusqlite::Connection::open(&path).unwrap();
    observer.execute_batch(&inbox.schema(Dialect::Sqlite)).unwrap();
    let tables = "CREATE TABLE effects (id TEXT); CREATE TABLE once (n PRIMARY KEY ON CONFLICT ROLLBACK); INSERT INTO once VALUES (1)";
    observer.execute_batch(tables).unwrap();
    let broker = nats::new().await;
    broker.publish(Some("a"), "x").await;
    let (attempts, stop) = (Cell::new(0), tokio::sync::Notify::new());
    let database = Sqlite::new(move || rusqlite::Connection::open(&path));
    let mut consumer = Consumer::new(inbox, scope(), broker.source().await, database).policy(super::quick());
    let run = consumer.run(stop.notified(), async |tx: &mut rusqlite::Transaction<'_>, _: &Message| {
        attempts.set(attempts.get() + 1);
        if attempts.get() == 1 {
            // "It is there already."
            let _ = tx.execute("INSERT INTO once VALUES (1)", []);
            let _ = tx.execute("INSERT INTO effects VALUES ('a')", []);
        } else {
            tx.execute("INSERT INTO effects VALUES ('a')", [])?;
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    let summary = tokio::time::timeout(Duration::from_secs(20), run).await.expect("it comes again").unwrap();
    assert_eq!((summary.handled, summary.returned), (1, 1));
    let effects: i64 = observer.query_row("SELECT count(*) FROM effects", [], |row| row.get(0)).unwrap();
    assert_eq!(effects, 1);
}

/// A statement that is too large for the server, work that takes longer than it allows: each time the connection is gone.
#[tokio::test]
async fn a_message_that_always_loses_the_connection_becomes_a_dead_letter() {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    for id in ["bad", "last"] {
        broker.publish(Some(id), "x").await;
    }
    let stop = tokio::sync::Notify::new();
    let policy = super::quick().retries_max(2).attempts_max(2);
    let mut consumer = suite::consumer(&table, broker.source().await).policy(policy);
    let run = consumer.run(stop.notified(), async |tx: &mut Transaction<'_>, message: &Message| {
        if message.id.as_deref() == Some("bad") {
            tx.execute("SELECT pg_terminate_backend(pg_backend_pid())", &[]).await?;
        }
        suite::effect(tx, &table, message).await?;
        Ok::<(), HandlerError>(())
    });
    let dead = async {
        while broker.dead_letters().await.is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        stop.notify_one();
        std::future::pending::<()>().await;
    };
    let summary = tokio::select! {
        summary = run => summary.unwrap(),
        () = dead => unreachable!(),
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("it is tried for ever"),
    };
    assert_eq!((summary.handled, summary.dead_letters), (1, 1));
    assert_eq!(
        (ids(&client, &table).await, broker.dead_letters().await),
        (vec!["last".to_owned()], vec!["bad".to_owned()])
    );
}

#[tokio::test]
async fn without_its_table_the_consumer_ends_with_the_error_and_loses_nothing() {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    broker.publish(Some("last"), "x").await;
    client.batch_execute(&format!("ALTER TABLE inbox_{table} RENAME TO away_{table}")).await.unwrap();
    let handle = async |tx: &mut Transaction<'_>, message: &Message| suite::effect(tx, &table, message).await;
    let mut consumer = suite::consumer(&table, broker.source().await);
    let ended = tokio::time::timeout(Duration::from_secs(30), consumer.run(std::future::pending(), handle)).await;
    let error = ended.expect("it ends").unwrap_err();
    assert!(matches!(&error, ConsumeError::Claim(claim) if claim.sqlstate() == Some("42P01")), "{error}");
    assert!(error.hint().contains("litepost inbox schema"));
    client.batch_execute(&format!("ALTER TABLE away_{table} RENAME TO inbox_{table}")).await.unwrap();
    let mut source = broker.source().await;
    let (first, token) = source.next().await.unwrap();
    assert_eq!(first.attempt, 1, "nothing was received without the table");
    source.nack(token, Duration::ZERO).await.unwrap();
    let stop = async { while ids(&client, &table).await.is_empty() {} };
    let mut consumer = suite::consumer(&table, broker.source().await);
    let run = consumer
        .run(stop, async |tx: &mut Transaction<'_>, message: &Message| suite::effect(tx, &table, message).await);
    assert_eq!(tokio::time::timeout(Duration::from_secs(30), run).await.expect("it ends").unwrap().handled, 1);
}

/// No message could be claimed, so it is not this one's fault.
#[tokio::test]
async fn a_scope_that_no_row_can_hold_ends_the_consumer_and_not_its_messages() {
    let (client, table) = effects().await;
    let broker = nats::new().await;
    broker.publish(Some("last"), "x").await;
    client.batch_execute(&format!("ALTER TABLE inbox_{table} ALTER COLUMN scope TYPE varchar(1)")).await.unwrap();
    let handle = async |tx: &mut Transaction<'_>, message: &Message| suite::effect(tx, &table, message).await;
    let mut consumer = suite::consumer(&table, broker.source().await);
    let ended = tokio::time::timeout(Duration::from_secs(30), consumer.run(std::future::pending(), handle)).await;
    let error = ended.expect("it ends").unwrap_err();
    assert!(matches!(&error, ConsumeError::Claim(claim) if claim.sqlstate() == Some("22001")), "{error}");
}

/// A source of one message that the broker has delivered too often. Notifies when that message is settled.
struct Worn(Option<&'static str>, Arc<tokio::sync::Notify>);

impl MessageSource for Worn {
    type Token = ();

    async fn next(&mut self) -> Result<(Message, ()), SourceError> {
        match self.0.take() {
            Some(id) => Ok((Message { id: Some(id.into()), attempt: 4, ..Message::default() }, ())),
            None => std::future::pending().await,
        }
    }

    async fn ack(&mut self, (): ()) -> Result<(), SourceError> {
        self.1.notify_one();
        Ok(())
    }

    async fn nack(&mut self, (): (), _delay: Duration) -> Result<(), SourceError> {
        Ok(())
    }

    async fn dead_letter(&mut self, (): (), _message: &Message, _reason: &str) -> Result<(), SourceError> {
        self.1.notify_one();
        Ok(())
    }

    async fn close(&mut self) -> Result<(), SourceError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_message_that_ends_its_handlers_becomes_a_dead_letter_unless_it_was_handled() {
    let (client, table) = effects().await;
    let broker = Some("worn");
    for (handled_before, expected) in [(false, (0, 1)), (true, (1, 0))] {
        if handled_before {
            let insert = format!("INSERT INTO inbox_{table} (scope, message_id) VALUES ('effects.v1', 'worn')");
            client.execute(&insert, &[]).await.unwrap();
        }
        let settled = Arc::new(tokio::sync::Notify::new());
        let source = Worn(broker, Arc::clone(&settled));
        let mut consumer = suite::consumer(&table, source).policy(FailurePolicy::default().attempts_max(3));
        let run = consumer.run(settled.notified(), async |_: &mut Transaction<'_>, _: &Message| {
            Err::<(), _>(HandlerError::failed("it must not be handled"))
        });
        let summary = run.await.unwrap();
        assert_eq!((summary.duplicates, summary.dead_letters), expected);
    }
}

/// A source of one message, again and again, whose broker does not count.
struct Again;

impl MessageSource for Again {
    type Token = ();

    async fn next(&mut self) -> Result<(Message, ()), SourceError> {
        Ok((Message { id: Some("again".into()), attempt: 1, suspect: true, ..Message::default() }, ()))
    }

    async fn ack(&mut self, (): ()) -> Result<(), SourceError> {
        Ok(())
    }

    async fn nack(&mut self, (): (), _delay: Duration) -> Result<(), SourceError> {
        Ok(())
    }

    async fn dead_letter(&mut self, (): (), _message: &Message, _reason: &str) -> Result<(), SourceError> {
        Ok(())
    }

    async fn close(&mut self) -> Result<(), SourceError> {
        Ok(())
    }
}

/// Three consumers, one after the other, see one attempt each, and the third gives up.
async fn attempts_are_counted<D: Database>(inbox: &Inbox, attempts: &AttemptsTable, database: impl Fn() -> D) {
    for number in 1..=3 {
        let stop = tokio::sync::Notify::new();
        let mut consumer = Consumer::new(inbox.clone(), scope(), Again, database())
            .policy(super::quick().attempts_max(3))
            .attempts(attempts.clone());
        let run = consumer.run(stop.notified(), async |_: &mut D::Tx<'_>, _: &Message| {
            stop.notify_one();
            Err::<(), _>(HandlerError::failed("it never works"))
        });
        let summary = tokio::time::timeout(Duration::from_secs(30), run).await.expect("it ends").unwrap();
        let expected = if number == 3 { (0, 1) } else { (1, 0) };
        assert_eq!((summary.returned, summary.dead_letters), expected, "consumer {number}");
    }
}

fn once(summary: ConsumerSummary) {
    assert_eq!((summary.handled, summary.duplicates), (3, 1));
}

#[tokio::test]
async fn on_mariadb() {
    let server = tokio::task::spawn_blocking(MariaDb::start).await.unwrap();
    let mut conn = mysql_async::Conn::from_url(server.url()).await.unwrap();
    let inbox = Inbox::new("inbox").unwrap();
    conn.query_drop(inbox.schema(Dialect::MySql)).await.unwrap();
    conn.query_drop("CREATE TABLE effects (id VARCHAR(20)) ENGINE = InnoDB").await.unwrap();
    let broker = nats::new().await;
    published(&broker).await;
    let stop = tokio::sync::Notify::new();
    let database = MySql::new(mysql_async::Opts::from_url(&server.url()).unwrap());
    let mut consumer = Consumer::new(inbox, scope(), broker.source().await, database);
    let run = consumer.run(stop.notified(), async |tx: &mut mysql_async::Transaction<'_>, message: &Message| {
        tx.exec_drop("INSERT INTO effects (id) VALUES (?)", (message.id.as_deref(),)).await?;
        if message.id.as_deref() == Some("last") {
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    once(tokio::time::timeout(Duration::from_secs(60), run).await.expect("it ends").unwrap());
    let effects: Vec<String> = conn.query("SELECT id FROM effects ORDER BY id").await.unwrap();
    assert_eq!(effects, ["a", "b", "last"]);

    let (inbox, attempts) = (Inbox::new("inbox").unwrap(), AttemptsTable::new("inbox_attempts").unwrap());
    conn.query_drop(attempts.schema(Dialect::MySql)).await.unwrap();
    let database = || MySql::new(mysql_async::Opts::from_url(&server.url()).unwrap());
    attempts_are_counted(&inbox, &attempts, database).await;
    let left: u64 = conn.query_first("SELECT COUNT(*) FROM inbox_attempts").await.unwrap().unwrap();
    assert_eq!(left, 0, "what is done with is forgotten");
}

#[tokio::test]
async fn on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("consumer.db");
    let inbox = Inbox::new("inbox").unwrap();
    let observer = rusqlite::Connection::open(&path).unwrap();
    observer.execute_batch(&inbox.schema(Dialect::Sqlite)).unwrap();
    observer.execute_batch("CREATE TABLE effects (id TEXT)").unwrap();
    let broker = nats::new().await;
    published(&broker).await;
    let stop = tokio::sync::Notify::new();
    let opened = path.clone();
    let database = Sqlite::new(move || rusqlite::Connection::open(&opened));
    let mut consumer = Consumer::new(inbox, scope(), broker.source().await, database);
    let run = consumer.run(stop.notified(), async |tx: &mut rusqlite::Transaction<'_>, message: &Message| {
        tx.execute("INSERT INTO effects (id) VALUES (?)", [message.id.as_deref()])?;
        if message.id.as_deref() == Some("last") {
            stop.notify_one();
        }
        Ok::<(), HandlerError>(())
    });
    once(tokio::time::timeout(Duration::from_secs(60), run).await.expect("it ends").unwrap());
    let count = |table: &str| {
        let sql = format!("SELECT count(*) FROM {table}");
        observer.query_row(&sql, [], |row| row.get::<_, i64>(0)).unwrap()
    };
    assert_eq!(count("effects"), 3);

    let (inbox, attempts) = (Inbox::new("inbox").unwrap(), AttemptsTable::new("inbox_attempts").unwrap());
    observer.execute_batch(&attempts.schema(Dialect::Sqlite)).unwrap();
    let database = || {
        let path = path.clone();
        Sqlite::new(move || rusqlite::Connection::open(&path))
    };
    // What a crash has left long ago is not counted on, nor kept.
    let old = "INSERT INTO inbox_attempts (scope, message_id, attempts, tried_at) VALUES ('effects.v1', ?, 9, 0)";
    observer.execute(old, ["again"]).unwrap();
    observer.execute(old, ["another"]).unwrap();
    attempts_are_counted(&inbox, &attempts, database).await;
    assert_eq!(count("inbox_attempts"), 0, "what is done with is forgotten");
}
