//! The libSQL destination against sqld's rules: whole batches parsed first, limits, and a replica's errors.

use std::time::Duration;

use litepost_core::{BindValue, HintScope, Lane};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::inspect::FindingKind;
use litepost_testkit::hrana::{HranaFault, HranaOptions, HranaServer};

use crate::desk::Desk;

/// An outbox whose events have one attempt, and a server with the table `stock(id, n)`, `n` positive.
fn start(options: HranaOptions) -> (Desk, HranaServer) {
    let desk = Desk::new();
    desk.target().pragma_update(None, "journal_mode", "wal").unwrap();
    let server = HranaServer::start(&desk.path("copy.db"), options);
    let config = format!(
        "[app.shop]\ndatabase = 'shop.db'\non_dead = 'continue'\n[app.shop.db.copy]\ntype = 'libsql'\ntables = ['stock']\n\
         retry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}\nconnection.url = '{}'\n",
        server.url()
    );
    std::fs::write(desk.path("litepost.toml"), config).unwrap();
    (desk, server)
}

/// Adds a key to the destination.
fn set(desk: &Desk, key: &str) {
    let config = std::fs::read_to_string(desk.path("litepost.toml")).unwrap();
    std::fs::write(desk.path("litepost.toml"), format!("{config}{key}\n")).unwrap();
}

fn dead(desk: &Desk) -> String {
    desk.text(
        "SELECT coalesce(group_concat(seq || ' ' || reason || ' ' || error_code, ', ' ORDER BY seq), '') FROM litepost_dead",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_that_can_never_run_become_dead_letters_and_the_others_arrive() {
    let (mut desk, _server) = start(HranaOptions { response_max: 1_000, ..HranaOptions::default() });
    let hopeless = [
        "INSERT INTO stock VALUE (9, 1)",
        "ANALYZE",
        "INSERT INTO stock VALUES (9, abs(1, 2))",
        "INSERT INTO stock VALUES (9, 1) RETURNING zeroblob(2000)",
        "INSERT INTO stock VALUES (9, 1) RETURNING CAST(x'ff' AS TEXT)",
    ];
    for (id, sql) in (0..).zip(hopeless) {
        desk.statement("good", "INSERT INTO stock VALUES (?, 1)", &[id]);
        desk.statement("bad", sql, &[]);
    }
    desk.statement("bad", "INSERT INTO stock VALUES (?, 1)", &[5]);
    desk.drain_everything().await;
    assert_eq!(desk.stock(), (0..6).map(|id| (id, 1)).collect::<Vec<_>>());
    assert_eq!(
        dead(&desk),
        "2 permanent SQL_PARSE_ERROR, 4 permanent SQL_PARSE_ERROR, 6 permanent SQL_INPUT_ERROR, \
         8 max_attempts RESPONSE_TOO_LARGE, 10 max_attempts 500"
    );
}

/// Delivers `bad` between two good events, until its key is held or it is a dead letter. It must not be applied.
async fn only_its_key_waits(mut desk: Desk, bad: &str) {
    desk.statement("good", "INSERT INTO stock VALUES (1, 1)", &[]);
    desk.statement("bad", bad, &[]);
    desk.statement("good", "INSERT INTO stock VALUES (2, 1)", &[]);
    let relay = desk.start();
    let failed = "SELECT (SELECT count(*) FROM litepost_dead) + (SELECT count(*) FROM litepost_blocked)";
    desk.until("the other key has passed", |d| d.stock().len() > 1 && d.number(failed) > 0).await;
    relay.stop().await;
    assert_eq!(desk.stock(), [(1, 1), (2, 1)], "{bad}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_without_select_or_returning_holds_only_its_key() {
    let (desk, _server) = start(HranaOptions::default());
    only_its_key_waits(desk, "VALUES (CAST(x'ff' AS TEXT))").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_is_not_utf8_holds_only_its_key_after_a_timeout() {
    let (desk, server) = start(HranaOptions::default());
    set(&desk, "batch_size = 1\nconnection.batch_timeout_ms = 2000");
    server.inject("RETURNING", HranaFault::Delay);
    only_its_key_waits(desk, "UPDATE stock SET n = n + 1 RETURNING CAST(x'ff' AS TEXT)").await;
    assert_eq!(server.faults_left(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn inspection_finds_a_server_that_does_not_sync_its_commits() {
    let (desk, _server) = start(HranaOptions::default());
    let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
    let context = crate::lanes::context(0, Lane::ONLY, 0, &[]);
    let found = config.apps[0].destinations[0].factory.inspect(&context).await.unwrap();
    assert!(
        found
            .iter()
            .any(|f| f.kind == FindingKind::Weaker && f.hint.render(&HintScope::default()).contains("durability_mode")),
        "{found:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_is_one_statement() {
    let (mut desk, _server) = start(HranaOptions::default());
    let trigger = "CREATE TRIGGER twice AFTER INSERT ON stock BEGIN \
        UPDATE stock SET n = CASE WHEN n > 0 THEN n * 2 END; UPDATE stock SET n = n + 1; /* ; END */ END;";
    desk.statement("k", &format!("{trigger} DELETE FROM stock; END"), &[]);
    desk.statement("k", trigger, &[]);
    desk.statement("k", "INSERT INTO stock VALUES (?, 3)", &[1]);
    desk.drain_everything().await;
    assert_eq!(desk.stock(), [(1, 7)]);
    assert!(desk.text("SELECT group_concat(error) FROM litepost_dead").contains("more than one statement"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_in_the_temp_schema_is_refused() {
    let (mut desk, _server) = start(HranaOptions::default());
    desk.statement("k", "CREATE TRIGGER temp.lost AFTER INSERT ON stock BEGIN SELECT 1; END", &[]);
    desk.statement("k", "CREATE VIEW IF NOT EXISTS \"Temp\" . lost AS SELECT 1", &[]);
    desk.statement("k", "CREATE TABLE main.temp (a)", &[]);
    desk.drain_everything().await;
    assert_eq!(dead(&desk), "1 permanent unsupported_stmt, 2 permanent unsupported_stmt");
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_stay_within_the_limits_on_stored_sql_and_transaction_time() {
    let fewer = HranaOptions { stored_max: 3, ..HranaOptions::default() };
    let slow = HranaOptions { steps_max: 40, ..HranaOptions::default() };
    for options in [HranaOptions::default(), fewer, slow] {
        let (mut desk, _server) = start(options);
        let long = format!("INSERT INTO stock VALUES (?, 1) /* {} */", "\u{e9}".repeat(2_600));
        for id in 0..142 {
            let one_of_seventy = format!("INSERT INTO stock VALUES (?, {})", id / 2);
            desk.statement("k", if id < 2 { &long } else { &one_of_seventy }, &[id]);
        }
        desk.drain_everything().await;
        assert_eq!(desk.stock(), (0..142).map(|id| (id, (id / 2).max(1))).collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_replica_only_the_events_own_errors_cost_attempts() {
    let (mut desk, server) = start(HranaOptions { replica: true, ..HranaOptions::default() });
    let trigger =
        "CREATE TRIGGER odd BEFORE INSERT ON stock WHEN NEW.n = 13 BEGIN SELECT RAISE(ABORT, 'it''s 13'); END";
    desk.target().execute_batch(trigger).unwrap();
    let relay = desk.start();
    desk.statement("a", "INSERT INTO stock VALUES (1, -1)", &[]);
    desk.statement("b", "INSERT INTO stock VALUES (1, 13)", &[]);
    desk.statement("c", "INSERT INTO later VALUES (1)", &[]);
    desk.statement("d", "INSERT INTO stock VALUES (0, 1)", &[]);
    desk.until("the good event has arrived", |d| d.stock().len() == 1).await;
    for (id, message) in (1..).zip(["Operation was blocked: quota", "database or disk is full", "a new kind of fault"])
    {
        let before = server.failed_writes();
        server.fail_writes("ANY", message);
        desk.statement("d", "INSERT INTO stock VALUES (?, 1)", &[id]);
        desk.until("writes have failed", |_| server.failed_writes() >= before + 2).await;
        server.heal();
        desk.until("the event has arrived", |d| d.stock().contains(&(id, 1))).await;
    }
    desk.target().execute_batch("CREATE TABLE later (id)").unwrap();
    desk.until("nothing is held", |d| d.number("SELECT count(*) FROM litepost_blocked") == 0).await;
    relay.stop().await;
    assert_eq!(dead(&desk), "1 max_attempts SQLITE_CONSTRAINT, 2 max_attempts PROXY_ERROR");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_is_read_from_the_primary_of_a_replica_that_is_behind() {
    let (mut desk, server) = start(HranaOptions { replica: true, ..HranaOptions::default() });
    desk.statement("k", "INSERT INTO stock VALUES (1, 1)", &[]);
    desk.drain_everything().await;
    server.stop_replicating();
    for _ in 0..2 {
        desk.statement("k", "UPDATE stock SET n = n + 1", &[]);
        desk.drain_everything().await;
    }
    assert_eq!(desk.stock(), [(1, 3)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_room_for_responses_costs_no_attempt() {
    let (mut desk, server) = start(HranaOptions::default());
    let relay = desk.start();
    desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[1]);
    desk.until("the first has arrived", |d| d.stock().len() == 1).await;
    server.fail_writes("RESPONSE_TOO_LARGE", "Response is too large");
    desk.statement("k", "INSERT INTO stock SELECT ?, 1", &[2]);
    desk.until("a write has failed", |_| server.failed_writes() > 0).await;
    server.heal();
    desk.until("the second has arrived", |d| d.stock().len() == 2).await;
    relay.stop().await;
    assert_eq!(dead(&desk), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn inspection_finds_a_server_that_refuses_writes() {
    let (desk, _server) = start(HranaOptions { read_only: true, ..HranaOptions::default() });
    assert!(matches!(&desk.broken().await[..], [only] if only.contains("403")));
    let (desk, server) = start(HranaOptions::default());
    assert_eq!(desk.broken().await, [""; 0]);
    server.fail_writes("BLOCKED", "Operation was blocked");
    assert!(matches!(&desk.broken().await[..], [only] if only.contains("BLOCKED")));
}

mod system {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tursodb_checks_values_against_its_columns() {
        let server = litepost_testkit::servers::Turso::start();
        let (mut desk, own) = start(HranaOptions::default());
        let config = std::fs::read_to_string(desk.path("litepost.toml")).unwrap();
        std::fs::write(desk.path("litepost.toml"), config.replace(&own.url(), &server.url())).unwrap();
        desk.values("CREATE TABLE stock (t TEXT, n NUMERIC, r REAL)", vec![]);
        let long = BindValue::Decimal("12345678901234567890.5".into());
        desk.values("INSERT INTO stock (t, r) VALUES (?, ?)", vec![long.clone(), BindValue::Real(0.1 + 0.2)]);
        desk.values("INSERT INTO stock (n) VALUES (?)", vec![long]);
        desk.drain_everything().await;
        assert_eq!(dead(&desk), "3 max_attempts 22023");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_statement_whose_result_a_replica_cannot_pass_on_is_not_applied() {
        for result in ["zeroblob(2000)", "zeroblob(4500000)", "CAST(x'ff' AS TEXT)"] {
            for dedupe in ["ledger", "none"] {
                let (desk, _server) =
                    start(HranaOptions { replica: true, response_max: 1_000, ..HranaOptions::default() });
                set(&desk, &format!("dedupe = '{dedupe}'"));
                only_its_key_waits(desk, &format!("UPDATE stock SET n = n + 1 RETURNING {result}")).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_statement_whose_result_is_too_large_to_read_is_not_applied() {
        let options =
            HranaOptions { response_max: usize::MAX, expiry: Duration::from_secs(1), ..HranaOptions::default() };
        let (desk, _server) = start(options);
        set(&desk, "batch_size = 1");
        let config = std::fs::read_to_string(desk.path("litepost.toml")).unwrap();
        std::fs::write(desk.path("litepost.toml"), config.replace("'5ms', cap = '20ms'", "'1h', cap = '1h'")).unwrap();
        let rows = ["(9, 1)"; 13].join(", ");
        only_its_key_waits(desk, &format!("REPLACE INTO stock VALUES {rows} RETURNING zeroblob(4000000)")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_statement_with_a_result_is_applied_once_whatever_happens_to_its_commit() {
        // The transaction of a forgotten stream ends when the stream expires.
        let (mut desk, server) = start(HranaOptions { expiry: Duration::from_secs(1), ..HranaOptions::default() });
        let relay = desk.start();
        desk.statement("k", "INSERT INTO stock VALUES (1, 1)", &[]);
        desk.until("the row has arrived", |d| d.stock().len() == 1).await;
        for (n, fault) in
            (2..).zip([HranaFault::LoseReply, HranaFault::Status(400, None), HranaFault::Status(500, None)])
        {
            server.inject("COMMIT", fault);
            desk.statement("k", "UPDATE stock SET n = n + 1 RETURNING 9e999", &[]);
            desk.until("it is settled", |d| d.number("SELECT acked FROM litepost_cursor") == n).await;
            assert_eq!((desk.stock(), server.faults_left()), (vec![(1, n)], 0));
        }
        relay.stop().await;
        assert_eq!(dead(&desk), "");
    }
}
