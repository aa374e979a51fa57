//! An application whose events can be checked from outside.
//!
//! `post(account)` increments the account's counter and enqueues the new value in the same transaction. So a destination must
//! hold exactly 1, 2, … up to the counter for each account, whichever commits were lost or overlapped.

use std::collections::{BTreeMap, BTreeSet};

use litepost_testkit::cli::Relay;
use litepost_testkit::servers::Postgres;
use litepost_testkit::until;

use super::producers::Session;
use crate::support::{FILE, Shop};

const APPLICATION: &str = "
    CREATE TABLE accounts (id bigint PRIMARY KEY, n bigint NOT NULL);
    CREATE FUNCTION post(account bigint, label text DEFAULT '', due bigint DEFAULT NULL) RETURNS void LANGUAGE sql AS $$
      WITH counted AS (INSERT INTO accounts VALUES (account, 1) ON CONFLICT (id) DO UPDATE SET n = accounts.n + 1 RETURNING n)
      INSERT INTO litepost_outbox (topic, key, type, payload, deliver_after)
      SELECT 'entries', account::text, 'sql', json_build_object('sql', 'INSERT INTO entries (account, n, label) VALUES (?, ?, ?)',
        'args', json_build_array(account, n, label))::text, due FROM counted
    $$";

/// The account, the counter and the label of an event.
pub(super) type Entry = (i64, i64, String);

/// An outbox with the destinations `shop.file` and `shop.copy`, which has a ledger and a server of its own.
pub(super) struct Bank {
    pub(super) shop: Shop,
    pub(super) warehouse: Session,
    _warehouse_server: Postgres,
}

impl Bank {
    pub(super) fn start() -> Self {
        Self::on(Postgres::start_with(&["fsync=off"]))
    }

    pub(super) fn on(server: Postgres) -> Self {
        let target = Postgres::start_with(&["fsync=off"]);
        let warehouse = Session::open(&target.url());
        warehouse.run(
            "CREATE TABLE entries (id serial, account bigint, n bigint, label text, at timestamptz DEFAULT clock_timestamp())",
        );
        let copy =
            format!("type = 'postgres'\ntables = ['entries']\nlanes = 3\nconnection = {{ url = '{}' }}", target.url());
        let shop = Shop::on(server, &format!("lease = '2s'\n{FILE}[app.shop.db.copy]\n{copy}\n"));
        shop.good(&["migrate"]);
        shop.sql(APPLICATION);
        Self { shop, warehouse, _warehouse_server: target }
    }

    /// A connection of the application.
    pub(super) fn session(&self) -> Session {
        Session::open(self.shop.url())
    }

    pub(super) fn relays<const N: usize>(&self) -> [Relay; N] {
        std::array::from_fn(|_| self.shop.relay())
    }

    /// Commits `count` events, spread over the accounts 0 to 4.
    pub(super) fn post(&self, count: usize, label: &str) {
        self.shop.sql(&format!("SELECT post(n % 5, '{label}') FROM generate_series(1, {count}) n"));
    }

    /// The rows of the SQL destination, in the order in which they were applied.
    pub(super) fn applied(&self) -> Vec<Entry> {
        let rows = self.warehouse.run("SELECT account, n, label FROM entries ORDER BY id");
        rows.iter().map(|row| (row[0].parse().unwrap(), row[1].parse().unwrap(), row[2].clone())).collect()
    }

    /// The lines of the file destination.
    pub(super) fn filed(&self) -> Vec<Entry> {
        let entry = |event: serde_json::Value| serde_json::from_value(event["payload"]["args"].clone()).unwrap();
        self.shop.delivered().into_iter().map(entry).collect()
    }

    /// The counter of each account.
    pub(super) fn counters(&self) -> BTreeMap<i64, i64> {
        let rows = self.session().run("SELECT id, n FROM accounts");
        rows.iter().map(|row| (row[0].parse().unwrap(), row[1].parse().unwrap())).collect()
    }

    /// Waits until running producers have committed more events, and the SQL destination has those of every account.
    #[track_caller]
    pub(super) fn keeps_flowing(&self) {
        let total = || self.counters().values().sum::<i64>();
        let before = total();
        until("the producers commit", || total() >= before + 20);
        let counters = self.counters();
        until("the events are applied", || {
            let rows = self.warehouse.run("SELECT account, max(n) FROM entries GROUP BY account");
            let newest: BTreeMap<i64, i64> =
                rows.iter().map(|row| (row[0].parse().unwrap(), row[1].parse().unwrap())).collect();
            counters.iter().all(|(account, n)| newest.get(account) >= Some(n))
        });
    }

    /// Waits for running relays to deliver everything, and checks the destinations against the counters.
    #[track_caller]
    pub(super) fn check(&self) {
        self.drain();
        self.check_against(&self.counters());
    }

    #[track_caller]
    pub(super) fn drain(&self) {
        until("nothing is pending", || ["copy", "file"].iter().all(|name| self.shop.status(name)["pending"] == 0));
    }

    /// The SQL destination has each event once, the file at least once, and both in key order.
    #[track_caller]
    pub(super) fn check_against(&self, counters: &BTreeMap<i64, i64>) {
        let entries = |(&account, &last): (&i64, &i64)| (1..=last).map(move |n| (account, n));
        let expected: Vec<_> = counters.iter().flat_map(entries).collect();
        for (name, entries) in [("copy", self.applied()), ("file", without_repeats(self.filed()))] {
            let found: Vec<_> = by_account(entries).into_iter().map(|(account, n, _)| (account, n)).collect();
            assert_eq!(found, expected, "shop.{name}");
        }
        self.shop.good(&["verify", "--remote"]);
    }
}

/// Keeps the order within each account.
pub(super) fn by_account(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_by_key(|entry| entry.0);
    entries
}

pub(super) fn without_repeats(mut entries: Vec<Entry>) -> Vec<Entry> {
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(entry.clone()));
    entries
}
