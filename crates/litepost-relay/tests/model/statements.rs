//! With default settings, a SQL destination ends with the rows that its statements give when they run once, in commit order.
//!
//! One table has keys and the other has none. Both get INSERTs, UPDATEs and DELETEs for a few ids, among rejections, outages and kills.
//! A run ends with a repair and one plain replay. In some runs, the statements of a third table read those rows.

mod target;

use std::collections::BTreeMap;
use std::future;
use std::path::Path;
use std::time::Duration;

use litepost_core::{BreakerPolicy, RetryPolicy};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::{DrainOutcome, Relay, RelayConfig};
use litepost_store::clock;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{AuditAttribution, Operator, RefusedReplay, ReplayOptions};
use litepost_testkit::servers::Postgres;
use litepost_torture::SeededRng;
use serde_json::json;

use self::target::Target;
use crate::Runnable;
use crate::outbox::Outbox;
use crate::places::Places;
use crate::relays::{Background, runtime};

/// The statements of the first one have their row's id as their key.
const TABLES: [&str; 3] = ["wallets", "orders", "totals"];
const TOTALS: usize = 2;
const IDS: u64 = 4;
/// The destination of [`Places`] whose faults are used.
const SLOT: usize = 5;
/// An UPDATE mixes its number into the value, so that no other order of statements gives the same one.
const MODULUS: i64 = 1_000_003;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Becomes an UPDATE if the row exists.
    Insert,
    Update,
    Delete,
}

/// Numbers are a table and a row's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Write(usize, i64, Change),
    /// Copies the row's value into a new total, if the row exists.
    Read(usize, i64),
    Reject(usize, i64, Change),
    Outage,
    LoseAnswer,
    Repair,
    Drain,
    Start,
    Stop,
    Kill,
    /// A relay delivers without saving its cursor, and is killed.
    Crash,
    Prune,
    Replay,
}

#[derive(Clone, Debug)]
pub(crate) struct StatementPlan(pub(crate) Vec<Step>);

impl StatementPlan {
    pub(crate) fn random(seed: u64) -> Self {
        use Step::{Crash, Drain, Kill, LoseAnswer, Outage, Prune, Repair, Replay, Start, Stop};
        let mut chance = SeededRng(seed);
        let mut below = |limit: u64| usize::try_from(chance.below(limit)).unwrap();

        let has_reads = seed % 3 == 2;
        let next_step = |_| {
            let (table, id) = (below(2), i64::try_from(below(IDS)).unwrap());
            let change = [Change::Insert, Change::Insert, Change::Update, Change::Delete][below(4)];
            match below(100) {
                0..18 if has_reads => Step::Read(table, id),
                0..58 => Step::Write(table, id, change),
                58..72 => Step::Reject(table, id, change),
                72..80 => [Outage, LoseAnswer, Repair, Repair, Repair][below(5)],
                80..95 => [Drain, Drain, Start, Start, Stop, Kill, Crash][below(7)],
                _ => [Prune, Replay, Replay][below(3)],
            }
        };
        Self((0..90).map(next_step).collect())
    }
}

impl Runnable for StatementPlan {
    type Step = Step;

    fn steps(&self) -> &[Step] {
        &self.0
    }

    fn with_steps(&self, steps: Vec<Step>) -> Self {
        Self(steps)
    }

    fn run(&self, folder: &Path, outbox: Outbox, server: Option<&Postgres>) {
        let mut shop = Shop::new(folder, outbox, server);
        // Nothing waits for a dead letter of another table.
        shop.retries_forever = self.0.iter().any(|step| matches!(step, Step::Read(..)));
        self.0.iter().for_each(|step| shop.take(*step));

        shop.take(Step::Repair);
        shop.deliver_all_but_held();
        assert_eq!(shop.replay(), [], "refused:");
        shop.deliver_all_but_held();

        let open_letters = DeadFilter { done: Some(false), ..DeadFilter::default() };
        let open_letters = shop.outbox.location.store().read(|state| state.dead_letters(&open_letters)).unwrap();
        assert_eq!(open_letters, [], "still dead:");
        assert_eq!(TABLES.map(|table| shop.target.rows(table)), shop.expected_rows, "wrong rows:");
    }
}

struct Shop<'a> {
    relay: Option<Background>,
    folder: &'a Path,
    outbox: Outbox,
    target: Target<'a>,
    faults: Places,
    /// For each table, the value of each id.
    expected_rows: [BTreeMap<i64, i64>; 3],
    retries_forever: bool,
    written_count: i64,
}

impl<'a> Shop<'a> {
    fn new(folder: &'a Path, outbox: Outbox, server: Option<&'a Postgres>) -> Self {
        let target = Target::create(folder, server);
        let config = format!(
            "[app.shop]\ndatabase = '{}'\n[app.shop.db.copy]\ntables = {TABLES:?}\n{}",
            outbox.database,
            target.settings()
        );
        std::fs::write(folder.join("litepost.toml"), config).unwrap();

        let faults = Places::new(folder);
        let mut shop = Self {
            relay: None,
            folder,
            outbox,
            target,
            faults,
            expected_rows: Default::default(),
            retries_forever: false,
            written_count: 0,
        };
        shop.take(Step::Drain);
        shop
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Write(table, id, change) => self.write(table, id, change),
            Step::Read(table, id) => self.read(table, id),
            Step::Reject(table, id, change) => self.target.reject(TABLES[table], id, change),
            Step::Outage => self.faults.state(SLOT).is_down = true,
            Step::LoseAnswer => self.faults.state(SLOT).loses_answer = true,
            Step::Repair => {
                self.faults.repair();
                self.target.accept_everything();
            }
            Step::Drain => drop(self.drain()),
            Step::Start => self.start(/* saves_late */ false),
            Step::Stop => self.relay.take().into_iter().for_each(Background::stop),
            Step::Kill => {
                self.relay = None;
                self.outbox.shorten_leases();
            }
            Step::Crash => {
                self.take(Step::Kill);
                self.start(/* saves_late */ true);
                self.take(Step::Kill);
            }
            Step::Prune => {
                let mut lanes = self.outbox.location.store().lanes().unwrap();
                let retention = self.relay_config(false).sources[0].outbox.retention;
                while lanes.prune_some(retention, clock::wall()).unwrap().rows > 0 {}
            }
            Step::Replay => drop(self.replay()),
        }
    }

    fn write(&mut self, table: usize, id: i64, change: Change) {
        self.written_count += 1;
        let (name, rows, number) = (TABLES[table], &mut self.expected_rows[table], self.written_count);

        let (sql, args) = match change {
            Change::Insert if !rows.contains_key(&id) => {
                rows.insert(id, number);
                (format!("INSERT INTO {name} (id, value) VALUES (?, ?)"), vec![id, number])
            }
            Change::Insert | Change::Update => {
                rows.entry(id).and_modify(|value| *value = (*value * 31 + number) % MODULUS);
                (format!("UPDATE {name} SET value = (value * 31 + ?) % {MODULUS} WHERE id = ?"), vec![number, id])
            }
            Change::Delete => {
                rows.remove(&id);
                (format!("DELETE FROM {name} WHERE id = ?"), vec![id])
            }
        };

        self.enqueue(table, (table == 0).then_some(id), &sql, &args);
    }

    fn read(&mut self, table: usize, id: i64) {
        let Some(&value) = self.expected_rows[table].get(&id) else { return };
        self.written_count += 1;
        self.expected_rows[TOTALS].insert(self.written_count, value);

        let sql = format!(
            "INSERT INTO totals (id, value) SELECT CAST(? AS bigint), value FROM {} WHERE id = ?",
            TABLES[table]
        );
        self.enqueue(TOTALS, None, &sql, &[self.written_count, id]);
    }

    fn enqueue(&self, table: usize, key: Option<i64>, sql: &str, args: &[i64]) {
        let key = key.map_or("NULL".to_owned(), |id| format!("'{id}'"));
        let payload = json!({ "sql": sql, "args": args });
        self.outbox.execute(&format!(
            "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('{}', {key}, 'sql', '{payload}')",
            TABLES[table]
        ));
    }

    /// Only the delays differ from the defaults, and the attempts if it `retries_forever`.
    fn relay_config(&self, saves_late: bool) -> RelayConfig {
        let mut config = Config::load(&self.folder.join("litepost.toml"), LoadPurpose::Deliver).unwrap().relay();
        let destination = &mut config.sources[0].destinations[0];
        destination.factory = self.faults.factory(SLOT, destination);

        let pipeline = &mut destination.pipeline;
        pipeline.retry = RetryPolicy { first_ms: 1, cap_ms: 1, ..pipeline.retry };
        if self.retries_forever {
            // A drain ends only when no retry is due.
            pipeline.retry = RetryPolicy { first_ms: 400, cap_ms: 400, max_attempts: None, ..pipeline.retry };
        }
        pipeline.breaker = BreakerPolicy { first_ms: 2, cap_ms: 10 };
        if saves_late {
            (pipeline.save_after_ms, pipeline.save_idle_ms, pipeline.save_pause_ms) = (60_000, 60_000, 60_000);
        }
        config
    }

    fn start(&mut self, saves_late: bool) {
        if self.relay.is_none() {
            self.relay = Some(Background::start(self.relay_config(saves_late)));
        }
        std::thread::sleep(Duration::from_millis(120));
    }

    fn drain(&mut self) -> Vec<DrainOutcome> {
        self.take(Step::Stop);
        let report = runtime().block_on(Relay::new(self.relay_config(false)).run_until_idle(future::pending()));
        report.lanes.into_iter().map(|lane| lane.drained).collect()
    }

    /// Drains until only dead letters, and the events that they hold, are left.
    fn deliver_all_but_held(&mut self) {
        let mut outcomes = Vec::new();
        for _ in 0..60 {
            outcomes = self.drain();
            let store = self.outbox.location.store();
            let status = store.read(|state| litepost_store::status::read(state, clock::wall())).unwrap();
            let has_ended =
                |outcome: &DrainOutcome| matches!(outcome, DrainOutcome::Everything | DrainOutcome::Blocked { .. });
            if outcomes.iter().all(has_ended) && status.destinations.iter().all(|one| one.blocked_keys == one.held_keys)
            {
                return;
            }
            std::thread::sleep(Duration::from_millis(30));
        }
        panic!("stuck: {outcomes:?}");
    }

    fn replay(&self) -> Vec<RefusedReplay> {
        let operator = Operator::open(&*self.outbox.location.store(), AuditAttribution::default()).unwrap();
        operator.replay_each(&DeadFilter::default(), ReplayOptions::default(), drop).unwrap()
    }
}
