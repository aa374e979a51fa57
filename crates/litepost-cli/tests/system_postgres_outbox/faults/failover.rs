//! The outbox moves to another server: by a dump, a failover or a clone.

use litepost_testkit::cli::Relay;
use litepost_testkit::servers::Postgres;
use litepost_testkit::until;

use super::bank::{Bank, Entry, by_account, without_repeats};
use super::producers::Session;
use crate::support::{PASSWORD, Shop};

#[track_caller]
fn assert_refuses(relay: &mut Relay) {
    relay.until_logged("litepost adopt");
    relay.until("the relay is not ready", |relay| relay.get("/ready").0 == 503);
}

#[test]
fn a_dump_carries_pending_unsequenced_and_scheduled_events_to_another_server() {
    let mut bank = Bank::start();
    let mut other = Shop::on(Postgres::start_with(&["fsync=off"]), "");
    other.server.psql("DROP SCHEMA shop");
    bank.post(120, "delivered");
    let due = bank.shop.sql("SELECT litepost_now() + 4000");
    bank.shop.sql(&format!("SELECT post(10, 'soon', {due}); SELECT post(11, 'next year', {due} + 31536000000)"));
    // The scheduled events are left, so it does not report success.
    bank.shop.litepost(&["run", "--until-idle"]);
    assert!(bank.applied().len() >= 120);
    bank.post(70, "pending");
    bank.shop.sql("SELECT litepost_move(1000, 1000000)");
    bank.post(30, "unsequenced");

    other.server.restore_dump_of(&bank.shop.server);
    std::mem::swap(&mut bank.shop.server, &mut other.server);
    bank.shop.set_url(other.url());
    drop(other);

    assert_eq!(bank.shop.sql("SELECT seq, (SELECT count(*) FROM litepost_outbox) FROM litepost_head"), "192|30");
    bank.post(10, "after the restore");
    let before = bank.applied();
    assert!(bank.shop.bad(1, &["run", "--until-idle"]).contains("litepost adopt"));
    assert_eq!(bank.applied(), before);

    bank.shop.good(&["adopt"]);
    let _relays = bank.relays::<2>();
    until("only next year's event is pending", || {
        let rows = ["copy", "file"].map(|name| bank.shop.status(name));
        rows.iter().all(|row| row["pending"] == 1 && row["scheduled"] == 1)
    });
    let mut counters = bank.counters();
    counters.remove(&11);
    bank.check_against(&counters);
    let early = format!("SELECT FROM entries WHERE account = 10 AND at < to_timestamp({due} / 1000.0)");
    assert!(bank.warehouse.run(&early).is_empty());
}

/// The events of [`Bank::post`] that take each of its accounts through `counters`.
fn posted(counters: std::ops::RangeInclusive<i64>, label: &str) -> Vec<Entry> {
    counters.flat_map(|n| (0..5).map(move |account| (account, n, label.to_owned()))).collect()
}

/// Starts a standby, and lists it in the URL.
fn with_standby(bank: &mut Bank) -> Postgres {
    let standby = bank.shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", bank.shop.server.port(), standby.port());
    bank.shop.set_url(format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write"));
    standby
}

fn promote(bank: &mut Bank, standby: Postgres) {
    bank.shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    bank.shop.server = standby;
}

/// Leaves the standby with `events` more events in its log, and without the leases and cursors of their delivery.
fn deliver_unknown_to(standby: &Postgres, bank: &Bank, events: usize) {
    bank.post(events, "shared");
    let head = bank.shop.sql("SELECT litepost_move(1000, 1000000) IS NULL; SELECT seq FROM litepost_head");
    until("the standby has them", || head.lines().last() == Some(&standby.psql("SELECT seq FROM shop.litepost_head")));
    standby.stop_streaming();
    bank.shop.good(&["run", "--until-idle"]);
}

#[test]
fn a_failover_that_loses_no_event_needs_no_operator_and_no_wal_function() {
    let server = Postgres::start_with(&["fsync=off"]);
    server.psql(
        "DO $$ DECLARE f regprocedure; BEGIN FOR f IN SELECT oid FROM pg_proc WHERE proname ~ '^pg_(.*wal|control|last_xact)' \
         LOOP EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', f); END LOOP; END $$",
    );
    let mut bank = Bank::on(server);
    let standby = with_standby(&mut bank);
    bank.shop.good(&["run", "--until-idle"]);
    deliver_unknown_to(&standby, &bank, 20);
    promote(&mut bank, standby);
    bank.post(10, "new");
    let relay = bank.shop.relay();
    bank.check();
    assert_eq!(bank.shop.sql("SELECT value FROM litepost_meta WHERE name = 'epoch'"), "1");

    // A running relay follows a second failover, and a script may still adopt.
    drop(relay);
    let standby = with_standby(&mut bank);
    let mut relay = bank.shop.relay();
    bank.post(10, "shared");
    bank.check();
    until("the standby has them", || standby.psql("SELECT seq FROM shop.litepost_head") == "40");
    promote(&mut bank, standby);
    bank.post(10, "resumed");
    bank.check();
    assert!(bank.shop.bad(1, &["fast-forward"]).contains("not a copy"));
    bank.shop.good(&["adopt"]);
    assert!(bank.shop.good(&["adopt"]).contains("already adopted as epoch 2"));
    bank.post(10, "adopted");
    bank.check();
    relay.until("it is ready", |relay| relay.get("/ready").0 == 200);
    let doctor = bank.shop.litepost(&["doctor"]);
    assert!(!doctor.says("permission denied"));
}

#[test]
fn a_failover_that_loses_delivered_events_stops_a_ledger_until_it_is_adopted() {
    let mut bank = Bank::start();
    let standby = with_standby(&mut bank);
    bank.shop.good(&["run", "--until-idle"]);
    bank.post(15, "shared");
    bank.shop.sql("SELECT litepost_move(1000, 1000000)");
    bank.post(5, "shared");
    until("the standby has five in its intake", || {
        standby.psql("SELECT seq, (SELECT count(*) FROM shop.litepost_outbox) FROM shop.litepost_head") == "15|5"
    });
    standby.stop_streaming();
    bank.post(30, "lost");
    bank.shop.good(&["run", "--until-idle"]);
    promote(&mut bank, standby);

    let mut relay = bank.shop.relay();
    assert_refuses(&mut relay);
    // The ledger has seen the positions of the first 30.
    bank.post(50, "new");
    relay.until("the file continues", |_| {
        bank.shop.litepost(&["status"]).stdout.contains("positions 16 to") && bank.filed().len() >= 100
    });
    let before = [posted(1..=4, "shared"), posted(5..=10, "lost")].concat();
    assert_eq!(by_account(bank.applied()), by_account(before.clone()));

    bank.shop.good(&["adopt"]);
    bank.drain();
    relay.until("it is ready", |relay| relay.get("/ready").0 == 200);
    let all = by_account([before, posted(5..=14, "new")].concat());
    assert_eq!(by_account(bank.applied()), all);
    assert_eq!(by_account(without_repeats(bank.filed())), all);
    assert_eq!(bank.shop.sql("SELECT count(*) FROM litepost_dead"), "0");
    bank.shop.good(&["verify", "--remote"]);
}

#[test]
fn a_lagging_failover_needs_no_operator_with_on_copy_continue() {
    let mut bank = Bank::start();
    let config = bank.shop.read("litepost.toml");
    bank.shop.configure(&config.replace("lease = ", "on_copy = 'continue'\nlease = "));
    let standby = with_standby(&mut bank);
    bank.shop.good(&["run", "--until-idle"]);
    bank.post(20, "shared");
    until("the standby has them", || standby.psql("SELECT count(*) FROM shop.litepost_outbox") == "20");
    standby.stop_streaming();
    let mut relays = bank.relays::<2>();
    bank.post(30, "lost");
    until("they are applied", || bank.applied().len() == 50);
    promote(&mut bank, standby);
    bank.post(50, "new");

    until("delivery continues", || bank.applied().len() >= 100);
    bank.drain();
    let all = [posted(1..=4, "shared"), posted(5..=10, "lost"), posted(5..=14, "new")].concat();
    assert_eq!(by_account(bank.applied()), by_account(all));
    assert_eq!(bank.shop.sql("SELECT count(*) FROM litepost_dead"), "0");
    for relay in &mut relays {
        relay.until("it is ready", |relay| relay.get("/ready").0 == 200);
    }
    bank.shop.good(&["verify", "--remote"]);
}

#[test]
fn a_clone_at_another_address_delivers_nothing_until_it_is_adopted() {
    let mut bank = Bank::start();
    let clone = bank.shop.server.start_standby(&["fsync=off"]);
    bank.shop.good(&["run", "--until-idle"]);
    deliver_unknown_to(&clone, &bank, 20);
    bank.shop.set_url(format!("postgres://shop:{PASSWORD}@127.0.0.1:{}/postgres", clone.port()));
    promote(&mut bank, clone);
    bank.post(10, "new");
    assert!(bank.shop.bad(1, &["run", "--until-idle"]).contains("is a copy of the outbox"));
    assert_eq!((bank.applied().len(), bank.filed().len()), (20, 20));
    bank.shop.good(&["adopt"]);
    bank.shop.good(&["run", "--until-idle"]);
    bank.check();
}

#[test]
fn a_connected_original_stops_before_it_applies_what_its_adopted_clone_has() {
    let sqlite = "type = 'sqlite'\nconnection = { path = 'copy.db' }".to_owned();
    let warehouse = Postgres::start_with(&["fsync=off"]);
    warehouse.psql("CREATE TABLE t (n bigint)");
    let postgres = format!("type = 'postgres'\nconnection = {{ url = '{}' }}", warehouse.url());
    let config = format!("[app.shop.db.a]\ntables = ['t']\n{postgres}\n[app.shop.db.b]\ntables = ['u']\n{sqlite}\n");
    let mut shop = Shop::start(&config);
    let file = shop.database("copy.db");
    file.execute_batch("CREATE TABLE u (n)").unwrap();
    let rows = || {
        let in_file: i64 = file.query_row("SELECT count(*) FROM u", [], |row| row.get(0)).unwrap();
        format!("{} {in_file}", warehouse.psql("SELECT count(*) FROM t"))
    };
    let enqueue = |n| format!("{}; {}", statement("t", "a", n), statement("u", "a", n));
    let (clone, mut original) = (shop.server.start_standby(&["fsync=off"]), shop.relay());
    shop.sql(&enqueue(1));
    original.until("the original is connected", |_| rows() == "1 1");

    // Its sequencer skips a locked head, so the events stay pending while its lanes keep their connections.
    let lock = Session::open(shop.url());
    lock.run("BEGIN; SELECT FROM litepost_head FOR UPDATE");
    shop.sql(&enqueue(2));
    until("the clone has them", || clone.psql("SELECT count(*) FROM shop.litepost_outbox WHERE id LIKE '%2'") == "2");
    assert_eq!(clone.psql("SELECT pg_promote()"), "t");
    shop.set_url(format!("postgres://shop:{PASSWORD}@127.0.0.1:{}/postgres", clone.port()));
    shop.good(&["adopt"]);
    shop.good(&["run", "--until-idle"]);
    assert_eq!(rows(), "2 2");

    lock.run("COMMIT");
    original.until("the original stops", |original| {
        original.log().matches("records an adoption").count() >= 2 || rows() != "2 2"
    });
    assert_eq!(rows(), "2 2");
}

/// SQL that enqueues a statement which inserts `n` into `table`.
fn statement(table: &str, key: &str, n: i64) -> String {
    format!(
        r#"INSERT INTO litepost_outbox (id, topic, key, type, payload)
        VALUES ('{table}{n}', '{table}', '{key}', 'sql', '{{"sql":"INSERT INTO {table} VALUES ({n})","args":[]}}')"#
    )
}

/// Fails over to a standby on which event 1, of the table `t`, still blocks its key. After `repair`, the primary has released the
/// key and delivered its event 3 in order. Events 2 and 4 are of the table `u`.
fn lose_a_release(shop: &mut Shop, repair: impl Fn(), before_resuming: impl Fn(&Shop)) {
    let standby = shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", shop.server.port(), standby.port());
    shop.set_url(format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write"));
    shop.sql(&format!("{}; {}", statement("t", "a", 1), statement("u", "b", 2)));
    shop.bad(1, &["run", "--until-idle"]);
    until("the standby has the blocked key", || {
        standby.psql("SELECT acked FROM shop.litepost_cursor WHERE owner IS NULL") == "2"
    });
    standby.stop_streaming();
    repair();
    let later = format!("{}; {}", statement("t", "a", 3), statement("u", "b", 4));
    shop.good(&["retry", "shop.out"]);
    shop.good(&["run", "--until-idle"]);
    shop.sql(&later);
    shop.good(&["run", "--until-idle"]);

    shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    shop.server = standby;
    // As if they had been in its backlog.
    shop.sql(&later);
    before_resuming(shop);
    shop.litepost(&["run", "--until-idle"]);
    shop.litepost(&["retry", "shop.out"]);
    shop.litepost(&["run", "--until-idle"]);
    assert_eq!(shop.status("out")["pending"], 0);
}

/// Makes a ledger look as if version 0.1.1 had written it.
const AS_OF_0_1_1: &str = "DROP TABLE litepost_relay_applied; DELETE FROM litepost_ledger_event WHERE seq < 0; UPDATE litepost_ledger SET updated_at = 1700000000000";

const WAITS: &str = "retry = { first = '1h', cap = '1h' }";

#[test]
#[cfg(feature = "redis")]
fn redis_does_not_repeat_the_events_of_a_key_whose_release_a_failover_has_lost() {
    let redis = litepost_testkit::servers::Redis::start();
    let mut shop =
        Shop::start(&format!("[app.shop.sink.out]\ntype = 'redis'\n{WAITS}\nconnection.url = '{}'", redis.url()));
    redis.cli(&["SET", "t", "no stream"]);
    lose_a_release(&mut shop, || drop(redis.cli(&["DEL", "t"])), |_| {});
    assert_eq!(["t", "u"].map(|stream| redis.cli(&["XLEN", stream]).trim().to_owned()), ["2", "2"]);
}

#[test]
fn a_ledger_of_version_0_1_1_does_not_repeat_the_events_of_a_key_whose_release_a_failover_has_lost() {
    let out = format!("[app.shop.db.out]\ntype = 'sqlite'\ntables = ['t', 'u']\n{WAITS}\nconnection.path = 'copy.db'");
    let mut shop = Shop::start(&out);
    let copy = shop.database("copy.db");
    let run = |sql| copy.execute_batch(sql).unwrap();
    run("CREATE TABLE t (n CHECK (n > 1)); CREATE TABLE u (n)");
    let repair = || run("DROP TABLE t; CREATE TABLE t (n)");
    lose_a_release(&mut shop, repair, |shop| {
        run(AS_OF_0_1_1);
        shop.litepost(&["run", "--until-idle"]);
        shop.good(&["adopt"]);
    });
    let applied: String = shop.column("copy.db", "SELECT group_concat(n) FROM t").remove(0);
    assert_eq!((&*applied, &*shop.sql("SELECT seq, error_code FROM litepost_dead")), ("1,3", "3|may_be_applied"));
}

#[test]
fn a_ledger_of_version_0_1_1_stops_if_a_failover_has_lost_its_progress() {
    let out = "[app.shop.db.out]\ntype = 'sqlite'\ntables = ['t']\nmax_attempts = 1\nconnection.path = 'copy.db'";
    let mut shop = Shop::start(out);
    shop.execute("copy.db", "CREATE TABLE t (n CHECK (n <> 1))");
    let standby = shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", shop.server.port(), standby.port());
    shop.set_url(format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write"));
    shop.good(&["run", "--until-idle"]);
    shop.sql(&format!("{}; {}", statement("t", "a", 1), statement("t", "b", 2)));
    shop.sql("SELECT litepost_move(1000, 1000000)");
    until("the standby has them", || standby.psql("SELECT seq FROM shop.litepost_head") == "2");
    standby.stop_streaming();
    shop.litepost(&["run", "--until-idle"]);
    shop.execute("copy.db", AS_OF_0_1_1);

    shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    shop.server = standby;
    for _ in 0..2 {
        assert!(shop.bad(1, &["run", "--until-idle"]).contains("run `litepost adopt`"));
    }
    shop.good(&["adopt"]);
    shop.litepost(&["run", "--until-idle"]);
    let applied: String = shop.column("copy.db", "SELECT group_concat(n) FROM t").remove(0);
    assert_eq!((&*applied, &*shop.sql("SELECT seq, error_code FROM litepost_dead")), ("2", "1|may_be_applied"));
}

#[test]
fn drain_fails_if_the_destination_was_restored_while_the_relay_was_idle() {
    let bank = Bank::start();
    let mut relay = bank.shop.relay();
    bank.post(10, "lost");
    relay.until("the destination is registered", |_| !bank.applied().is_empty());
    bank.shop.good(&["drain", "shop.copy"]);
    bank.warehouse.run("DELETE FROM entries; DELETE FROM litepost_ledger");
    assert!(bank.shop.bad(1, &["drain", "shop.copy"]).contains("--lost"));
}

#[test]
#[cfg(feature = "redis")]
fn redis_does_not_skip_a_blocked_event_that_a_failover_has_forgotten() {
    forget_a_blocked_event(false);
}

#[test]
fn redis_does_not_skip_a_forgotten_event_that_version_0_1_1_has_passed() {
    forget_a_blocked_event(true);
}

/// Version 0.1.1 records no gaps. Its events are therefore sent again after the adoption.
fn forget_a_blocked_event(is_old: bool) {
    let redis = litepost_testkit::servers::Redis::start();
    let connection = format!("connection = {{ url = '{}', stream = '{{topic}}' }}", redis.url());
    let mut shop = Shop::start(&format!("[app.shop.sink.out]\ntype = 'redis'\n{connection}\n"));
    let standby = shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", shop.server.port(), standby.port());
    shop.set_url(format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write"));
    shop.good(&["run", "--until-idle"]);
    shop.sql("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('a', '1', ''), ('b', '2', ''), ('a', '3', '')");
    shop.sql("SELECT litepost_move(1000, 1000000)");
    until("the standby has them", || standby.psql("SELECT seq FROM shop.litepost_head") == "3");
    standby.stop_streaming();
    redis.cli(&["SET", "b", "no stream"]);
    assert!(shop.bad(1, &["run", "--until-idle"]).contains("2 delivered, 0 dead; 1 key is blocked"));
    redis.cli(&["DEL", "b"]);
    for state in redis.cli(&["KEYS", "*litepost*"]).lines().filter(|_| is_old) {
        redis.cli(&["HDEL", state, "gaps", "gaps_token"]);
    }

    shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    shop.server = standby;
    assert!(shop.bad(1, &["run", "--until-idle"]).contains("run `litepost adopt`"));
    shop.good(&["adopt"]);
    shop.good(&["run", "--until-idle"]);
    let lengths = ["a", "b"].map(|stream| redis.cli(&["XLEN", stream]).trim().to_owned());
    assert_eq!(lengths, [if is_old { "4" } else { "2" }, "1"]);
}

#[test]
fn the_stop_outlasts_the_pruning_of_the_reused_positions() {
    let copy = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection = { path = 'copy.db' }\n";
    let mut shop = Shop::start(&format!("retain = '0s'\n{copy}{}", crate::support::FILE));
    shop.execute("copy.db", "CREATE TABLE t (n)");
    let standby = shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", shop.server.port(), standby.port());
    shop.set_url(format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write"));
    shop.good(&["run", "--until-idle"]);
    until("the standby has the lanes", || {
        standby.psql("SELECT count(*) FROM shop.litepost_cursor WHERE owner IS NULL") == "2"
    });
    standby.stop_streaming();
    let statement = r#"INSERT INTO litepost_outbox (topic, type, payload) VALUES ('t', 'sql', '{"sql":"INSERT INTO t VALUES (1)","args":[]}')"#;
    shop.sql(statement);
    shop.good(&["run", "--until-idle"]);
    shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    shop.server = standby;

    shop.enqueue(1..=5);
    shop.litepost(&["run", "--until-idle"]);
    shop.good(&["prune"]);
    assert_eq!(shop.sql("SELECT count(*) FROM litepost_log WHERE seq = 1"), "0");
    shop.sql(statement);
    assert!(shop.bad(1, &["run", "--until-idle"]).contains("positions 1 to 1 are missing"));
    assert!(shop.output(1, &["verify", "--remote"]).contains("shop.copy"));
}
