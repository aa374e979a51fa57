//! Shared connections, and what happens when they stop working.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_core::{LaneAssignment, Seq};
use litepost_postgres::{PostgresStore, schema};
use litepost_store::Store as _;
use litepost_store::lanes::{LeaseClaim, LeaseResponse, StartPosition};
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::Postgres;

use crate::session::{INSERT, Session, events, eventually};
use crate::support::{Outbox, connect};

#[test]
fn outboxes_share_few_connections_and_keep_their_own_tables() {
    let server = Postgres::start_with(&["fsync=off"]);
    let db = Session::open(&server.url());
    db.run("CREATE ROLE shop LOGIN SUPERUSER; CREATE ROLE other LOGIN SUPERUSER");
    let store = |n: u64| {
        db.run(&format!("CREATE SCHEMA s{n}; SET search_path = s{n}; {}", schema::ddl()));
        db.run(&format!("{INSERT} SELECT 't', '{n}' FROM generate_series(0, {n})"));
        let url = server.url().replace("postgres@", if n == 0 { "other@" } else { "shop@" });
        PostgresStore::pooled("test", connect(&url), &server.url(), n.min(1), Some(&format!("s{n}")))
    };
    let stores: Vec<_> = (0..6).map(store).collect();
    let sessions =
        || db.run("SELECT count(*) FROM pg_stat_activity WHERE usename IN ('shop', 'other')").parse::<u32>().unwrap();
    let sequencers: Vec<_> = stores.iter().map(|store| store.start_sequencer(|_| {}).unwrap()).collect();
    std::thread::scope(|scope| {
        for (n, store) in stores.iter().enumerate().cycle().take(24) {
            scope.spawn(move || {
                let mut log = store.log().unwrap();
                eventually(|| log.head().unwrap() > Seq::ZERO);
                for _ in 0..10 {
                    assert_eq!(events(&mut *log).len(), n + 1);
                }
            });
        }
    });
    assert!(sessions() <= 10);
    drop(sequencers);
    eventually(|| sessions() == 0);
}

#[test]
fn idle_outboxes_poll_and_renew_in_one_transaction_and_a_locked_one_stops_no_other() {
    let server = Postgres::start_with(&["fsync=off"]);
    let db = Session::open(&server.url());
    let stores = ["a", "b"].map(|name| {
        db.run(&format!("CREATE SCHEMA {name}; SET search_path = {name}; {}", schema::ddl()));
        PostgresStore::pooled("test", connect(&server.url()), &server.url(), 0, Some(name))
    });
    let _sequencers = stores.each_ref().map(|store| store.start_sequencer(|_| {}).unwrap());
    let claim = |owner: &str| LeaseClaim { owner: owner.into(), holder_json: "{}".into(), lease_ms: 1_000 };
    let mut holders = stores.each_ref().map(|store| {
        let mut lanes = store.lanes().unwrap();
        lanes.register("out", LaneAssignment::from(1), StartPosition::Earliest).unwrap();
        let LeaseResponse::Granted(lease) = lanes.acquire("out", 0, &claim("holder"), None).unwrap() else {
            panic!("held")
        };
        (lanes, lease)
    });
    let renew = |(lanes, lease): &mut (Box<dyn litepost_store::LaneWrite>, _)| {
        assert_eq!(lanes.renew_all(&[lease]).unwrap(), [true]);
    };
    let is_one_transaction = |table: &str| {
        let newest = |schema| format!("(SELECT max(xmin::text::bigint) FROM {schema}.{table})");
        db.run(&format!("SELECT {} = {}", newest("a"), newest("b"))) == "t"
    };
    let await_idle = || eventually(|| stores.iter().all(|store| store.idle_since().is_some()));
    await_idle();
    eventually(|| {
        std::thread::scope(|scope| holders.iter_mut().for_each(|holder| _ = scope.spawn(|| renew(holder))));
        is_one_transaction("litepost_cursor")
    });

    db.run("BEGIN; LOCK a.litepost_cursor IN EXCLUSIVE MODE");
    let [locked, free] = &mut holders;
    std::thread::scope(|scope| {
        scope.spawn(|| renew(locked));
        renew(free);
        db.run("COMMIT");
    });

    // A standby learns of a release from the polls.
    let mut standby = stores[1].lanes().unwrap();
    let mut is_granted =
        || matches!(standby.acquire("out", 0, &claim("standby"), None).unwrap(), LeaseResponse::Granted(_));
    let mut asked = 0..40;
    eventually(|| !is_granted() && asked.next().is_none());
    assert!(free.0.release(&free.1).unwrap());
    eventually(is_granted);

    let mut rounds = 0;
    eventually(|| {
        await_idle();
        db.run(&format!(
            "SET search_path = a; {INSERT} VALUES ('t', 'a'); SET search_path = b; {INSERT} VALUES ('t', 'b')"
        ));
        rounds += 1;
        eventually(|| stores.iter().all(|store| store.log().unwrap().head().unwrap() == Seq(rounds)));
        is_one_transaction("litepost_log_data")
    });
    assert_eq!(db.run("SELECT DISTINCT encode(payload, 'escape') FROM a.litepost_log"), "a");
}

#[test]
fn a_silent_connection_is_replaced_and_a_slow_statement_is_not() {
    let outbox = Outbox::start();
    let (db, proxy) = (Session::open(&outbox.server.url()), Proxy::start(outbox.server.port()));
    let proxied = connect(&format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port()));
    let (direct, has_connected) = (connect(&outbox.server.url()), AtomicBool::new(false));
    let first_is_proxied =
        Arc::new(move || if has_connected.swap(true, Ordering::SeqCst) { direct() } else { proxied() });
    let (silent, slow) = (PostgresStore::new("silent", first_is_proxied).log().unwrap(), outbox.store.log().unwrap());
    db.run("ALTER FUNCTION litepost_look SET lock_timeout = 0");
    db.run("BEGIN; LOCK litepost_wanted");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(move || slow.data_version());
        db.await_waiter();
        proxy.lose();
        assert!(silent.head().unwrap_err().to_string().contains("does not answer"));
        assert_eq!(silent.head().unwrap(), Seq::ZERO);
        db.run("SELECT pg_sleep(1); COMMIT");
        waiting.join().unwrap().unwrap();
    });
}
