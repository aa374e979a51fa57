//! On every SQL destination, statements that share a batch and a connection have the effect that each has alone on a new one.

use std::time::Duration;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{BindValue, Event, EventRef, Lane, LogChunk, Outcome, Seq, Statement};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::sink::{Batch, Sink, SinkContext};

use crate::desk::Desk;
use crate::lanes::context;
use crate::random::Dice;
use crate::targets::Target;

const STATEMENTS: usize = 90;
const TABLE: &str = "DROP TABLE IF EXISTS stock;
    CREATE TABLE stock (id bigint PRIMARY KEY, code varchar(40), amount decimal(30, 4), n bigint);
    INSERT INTO stock VALUES (1, '007', 7, 7), (2, '7', 7.5, 9007199254740993), (3, '07', 1067, 9007199254740992),
      (4, '01067', 0, 0), (5, '1067', NULL, -7), (6, 'abc', 0.1, 1067), (7, '7.50', 1, 1), (8, '1e3', 1000, 1000)";
const ROWS: &str = "SELECT id, code, amount, n FROM stock ORDER BY id";

fn pick<T: Copy>(dice: &mut Dice, from: &[T]) -> T {
    from[usize::try_from(dice.below(from.len().try_into().unwrap())).unwrap()]
}

/// Runs of equal texts, whose first parameter has any type.
fn sequence(seed: u64) -> Vec<Statement> {
    const TEXTS: [&str; 12] =
        ["007", "7", "07", "01067", "abc", "7.50", "1e3", "-7", "", "9007199254740993", "18446744073709551616", "0.1"];
    let (mut dice, mut statements) = (Dice(seed), Vec::new());
    while statements.len() < STATEMENTS {
        let shape = usize::try_from(dice.below(8)).unwrap();
        for _ in 0..2 + dice.below(8) {
            let value = match dice.below(8) {
                0 => BindValue::Null,
                1 | 2 => BindValue::Integer(pick(&mut dice, &[7, 0, 1067, 1000, -7, 9_007_199_254_740_993])),
                3 => BindValue::Real(pick(&mut dice, &[7.0, 7.5, 0.1])),
                _ => BindValue::Text(pick(&mut dice, &TEXTS).into()),
            };
            let (new, old) = (100 + i64::try_from(statements.len()).unwrap(), 1 + dice.below(8));
            let (sql, id) = [
                ("INSERT INTO stock (code, id) VALUES (?, ?)", new),
                ("INSERT INTO stock (amount, id) VALUES (?, ?)", new),
                ("INSERT INTO stock (n, id) VALUES (?, ?)", new),
                ("UPDATE stock SET code = ? WHERE id = ?", old),
                ("UPDATE stock SET n = ? WHERE id = ?", old),
                ("UPDATE stock SET amount = amount + 1 WHERE code = ? AND id <> ?", old),
                ("UPDATE stock SET amount = amount + 100 WHERE n = ? AND id <> ?", old),
                ("DELETE FROM stock WHERE code = ? AND id > ?", 8),
            ][shape];
            statements.push(Statement::new(sql, vec![value, BindValue::Integer(id)]));
        }
    }
    statements
}

async fn connect(target: &Target) -> Box<dyn Sink> {
    let desk = Desk::new();
    target.config(&desk, "dedupe = 'none'");
    let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
    let lane = SinkContext { deadline: Duration::from_secs(120), ..context(0, Lane::ONLY, 1, &[]) };
    config.apps[0].destinations[0].factory.connect(&lane).await.unwrap()
}

/// Delivers the statements in order, and returns whether each was applied.
async fn deliver(sink: &mut dyn Sink, statements: &[Statement]) -> Vec<bool> {
    let event = |(seq, statement): (i64, &Statement)| Event {
        kind: "sql".into(),
        ..Event::new(Seq(seq), &format!("id-{seq}"), "stock", &statement.to_payload())
    };
    let (chunk, mut applied) = (LogChunk::new((1..).zip(statements).map(event).collect()), Vec::new());
    while applied.len() < statements.len() {
        let events = (applied.len()..statements.len()).filter_map(|at| EventRef::new(&chunk, at)).collect();
        let batch = Batch { order: DeliveryOrder::InOrder, events, begin_until: None };
        let before = applied.len();
        let outcomes = sink.deliver(&batch).await;
        applied.extend(outcomes.iter().map_while(|outcome| match outcome {
            Outcome::Delivered => Some(true),
            Outcome::Rejected(_) => Some(false),
            _ => None,
        }));
        assert!(applied.len() > before, "{:?}", outcomes.first());
    }
    applied
}

async fn agrees_with_single_statements(target: &Target, seeds: u64) {
    for seed in 0..std::env::var("LITEPOST_TYPE_SEEDS").map_or(seeds, |count| count.parse().unwrap()) {
        let statements = sequence(seed);
        target.sql(TABLE);
        let mut alone = Vec::new();
        for statement in &statements {
            let mut sink = connect(target).await;
            alone.extend(deliver(sink.as_mut(), std::slice::from_ref(statement)).await);
            sink.close().await;
        }
        let expected = target.rows(ROWS);
        let accepted: Vec<Statement> =
            statements.iter().zip(&alone).filter(|(_, is)| **is).map(|(statement, _)| statement.clone()).collect();
        assert!(accepted.len() > STATEMENTS / 3, "seed {seed}: most were rejected");
        // A rejection ends a batch, so only the accepted statements make long ones.
        for (sent, outcomes) in [(&accepted, vec![true; accepted.len()]), (&statements, alone)] {
            target.sql(TABLE);
            let mut sink = connect(target).await;
            let applied = deliver(sink.as_mut(), sent).await;
            sink.close().await;
            let differing = (0..sent.len()).find(|at| applied[*at] != outcomes[*at]);
            assert_eq!(differing.map(|at| (&sent[at], applied[at])), None, "seed {seed}");
            assert_eq!(target.rows(ROWS), expected, "seed {seed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_sqlite_and_libsql() {
    agrees_with_single_statements(&Target::sqlite(), 1).await;
    agrees_with_single_statements(&Target::libsql(), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_postgres() {
    agrees_with_single_statements(&Target::postgres(), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_mariadb() {
    agrees_with_single_statements(&Target::mariadb(), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_mysql() {
    agrees_with_single_statements(&Target::mysql(), 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_sessions_have_the_collation_of_a_utf8mb4_database() {
    let target = Target::mysql();
    let insert = Statement::new(
        "INSERT INTO stock VALUES (?, collation(CAST(1 AS CHAR)))",
        vec![BindValue::Text("\u{1f4ee}".into())],
    );
    for (database, session) in [
        ("utf8mb4_0900_ai_ci", "utf8mb4_0900_ai_ci"),
        ("utf8mb4_unicode_ci", "utf8mb4_unicode_ci"),
        ("latin1_swedish_ci", "utf8mb4_"),
    ] {
        target.sql(&format!(
            "ALTER DATABASE COLLATE {database}; DROP TABLE IF EXISTS stock; CREATE TABLE stock (a text, b text) CHARSET utf8mb4"
        ));
        assert_eq!(deliver(connect(&target).await.as_mut(), std::slice::from_ref(&insert)).await, [true]);
        let rows = target.rows("SELECT a, b FROM stock");
        assert!(rows.starts_with(&format!("\u{1f4ee}|{session}")), "{database}: {rows}");
    }
}
