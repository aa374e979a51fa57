//! A statement without a key follows a dead letter for its row, in every database.

use litepost_core::{BindValue, Seq};
use litepost_store::dead::DeadFilter;

use crate::desk::Desk;
use crate::operate::operator;
use crate::targets::Target;

/// The rows 98 and 99 make the database reject the names `a` and `c`.
const SCHEMA: &str = "DROP TABLE IF EXISTS stock; \
    CREATE TABLE stock (shop BIGINT, id BIGINT, name VARCHAR(9) UNIQUE, n BIGINT, PRIMARY KEY (shop, id)); \
    INSERT INTO stock VALUES (1, 98, 'a', 0), (1, 99, 'c', 0)";

fn shop(target: &Target, settings: &str) -> Desk {
    target.sql(SCHEMA);
    let desk = Desk::new();
    target.config(&desk, &format!("max_attempts = 1\n{settings}"));
    desk
}

fn write(desk: &mut Desk, statements: &[(&str, &[i64])]) {
    for (sql, numbers) in statements {
        desk.values(sql, numbers.iter().copied().map(BindValue::Integer).collect());
    }
}

/// The position of each open dead letter, with a plus sign if it has followed another one.
fn open_letters(desk: &Desk) -> String {
    desk.text(
        "SELECT coalesce(group_concat(seq || iif(error_code = 'follows_dead_letter', '+', ''), ' ' ORDER BY seq), '') \
         FROM litepost_dead WHERE replayed_at IS NULL AND discarded_at IS NULL",
    )
}

fn rows(target: &Target) -> String {
    target.rows("SELECT id, name, n FROM stock WHERE id < 98 ORDER BY id")
}

async fn repair_and_replay(target: &Target, desk: &Desk) {
    target.sql("DELETE FROM stock WHERE id >= 98");
    desk.deed(|operator| operator.replay(&DeadFilter::default())).await.unwrap();
    desk.drain_everything().await;
    assert_eq!(open_letters(desk), "");
}

async fn one_replay_gives_the_right_rows(target: &Target) {
    let mut desk = shop(target, "");
    write(
        &mut desk,
        &[
            ("INSERT INTO stock VALUES (1, ?, 'a', 1)", &[1]),
            ("INSERT INTO stock (id, shop, name, n) VALUES (?, 1, 'b', 1)", &[2]),
            ("UPDATE stock SET n = n + ? WHERE id = ? AND shop = 1", &[4, 1]),
            ("UPDATE stock SET n = n + ? WHERE id = ? AND shop = 1", &[6, 2]),
            ("UPDATE stock SET n = 0 WHERE id = ? AND shop = 2", &[1]),
            ("INSERT INTO stock (shop, id, name, n) VALUES (1, ?, 'c', 1)", &[3]),
        ],
    );
    desk.drain_everything().await;

    // Another relay reads the dead letters from the outbox.
    write(
        &mut desk,
        &[
            ("DELETE FROM stock WHERE shop = 1 AND id = ?", &[3]),
            ("INSERT INTO stock VALUES (1, ?, 'd', 8)", &[3]),
            ("UPDATE stock SET n = n * 2 WHERE shop = 1 AND id = ?", &[1]),
        ],
    );
    desk.drain_everything().await;
    assert_eq!((open_letters(&desk), rows(target)), ("1 3+ 6 7+ 8+ 9+".into(), "2|b|7".into()));

    repair_and_replay(target, &desk).await;
    assert_eq!(rows(target), "1|a|10 2|b|7 3|d|8");
}

async fn the_duplicate_of_a_live_row_stops_nothing(target: &Target) {
    let mut desk = shop(target, "");
    let insert: (&str, &[i64]) = ("INSERT INTO stock VALUES (1, ?, 'b', 1)", &[1]);
    write(&mut desk, &[insert, insert, ("UPDATE stock SET n = 2 WHERE shop = 1 AND id = ?", &[1])]);

    desk.drain_everything().await;
    assert_eq!((open_letters(&desk), rows(target)), ("2".into(), "1|b|2".into()));
}

/// Each of these misses the row of the dead INSERT, and the first also matches a live one.
async fn other_forms_follow_too(target: &Target) {
    let upsert = match target {
        Target::MariaDb(_) => "INSERT INTO stock VALUES (1, 1, 'a', 5) ON DUPLICATE KEY UPDATE n = n + 5",
        _ => "INSERT INTO stock VALUES (1, 1, 'a', 5) ON CONFLICT (shop, id) DO UPDATE SET n = stock.n + 5",
    };
    for (sql, expected) in [
        ("DELETE FROM stock WHERE n = 1", ""),
        ("DELETE FROM stock WHERE shop = 1 AND id IN (1, 7)", "2|b|1"),
        (upsert, "1|a|6 2|b|1"),
    ] {
        let mut desk = shop(target, "");
        write(&mut desk, &[DEAD_INSERT, ("INSERT INTO stock VALUES (1, 2, 'b', 1)", &[]), (sql, &[])]);
        desk.drain_everything().await;

        repair_and_replay(target, &desk).await;
        assert_eq!(rows(target), expected, "{sql}");
    }
}

async fn all(target: Target) {
    other_forms_follow_too(&target).await;
    one_replay_gives_the_right_rows(&target).await;
    the_duplicate_of_a_live_row_stops_nothing(&target).await;
}

const DEAD_INSERT: (&str, &[i64]) = ("INSERT INTO stock VALUES (1, 1, 'a', 1)", &[]);
const ITS_UPDATE: (&str, &[i64]) = ("UPDATE stock SET n = 2 WHERE shop = 1 AND id = 1", &[]);

#[tokio::test(flavor = "multi_thread")]
async fn in_sqlite() {
    all(Target::sqlite()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_libsql() {
    all(Target::libsql()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replay_of_a_letter_brings_its_followers_and_those_that_were_pending() {
    let target = Target::sqlite();
    let mut desk = shop(&target, "");
    let double: (&str, &[i64]) = ("UPDATE stock SET n = n * 2 + 1 WHERE shop = 1 AND id = 1", &[]);
    write(&mut desk, &[DEAD_INSERT, ITS_UPDATE]);
    desk.drain_everything().await;
    write(&mut desk, &[double]);

    target.sql("DELETE FROM stock WHERE id >= 98");
    operator(&desk.path("shop.db")).replay(&DeadFilter { ids: vec![1], ..DeadFilter::default() }).unwrap();
    write(&mut desk, &[double]);
    desk.drain_everything().await;
    assert_eq!((open_letters(&desk), rows(&target)), (String::new(), "1|a|11".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_follows_a_rejected_insert_that_was_skipped() {
    let target = Target::sqlite();
    let mut desk = shop(&target, "");
    target.config(&desk, "");
    write(&mut desk, &[DEAD_INSERT, ITS_UPDATE]);
    desk.drain().await;

    operator(&desk.path("shop.db")).skip("shop.copy", &[Seq(1)]).unwrap();
    desk.drain_everything().await;
    repair_and_replay(&target, &desk).await;
    assert_eq!(rows(&target), "1|a|2");
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_follows_a_discarded_letter() {
    let target = Target::sqlite();
    let mut desk = shop(&target, "");
    let relay = desk.start();
    write(&mut desk, &[DEAD_INSERT, ITS_UPDATE]);
    desk.until("both are dead", |desk| open_letters(desk) == "1 2+").await;

    operator(&desk.path("shop.db")).discard(&DeadFilter::default()).unwrap();
    write(&mut desk, &[ITS_UPDATE, ("INSERT INTO stock VALUES (1, 1, 'b', 3)", &[])]);
    desk.until("the row has arrived", |_| rows(&target) == "1|b|3").await;
    relay.stop().await;
    assert_eq!(open_letters(&desk), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_follows_a_letter_that_was_made_without_this_rule() {
    let target = Target::sqlite();
    let mut desk = shop(&target, "on_dead = 'continue'");
    write(&mut desk, &[DEAD_INSERT, ITS_UPDATE]);
    desk.drain_everything().await;

    target.config(&desk, "max_attempts = 1");
    write(&mut desk, &[ITS_UPDATE]);
    desk.drain_everything().await;
    assert_eq!(open_letters(&desk), "1");
}

mod system {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_postgres() {
        all(Target::postgres()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_mariadb() {
        all(Target::mariadb()).await;
    }
}
