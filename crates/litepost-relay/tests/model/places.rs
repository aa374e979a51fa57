//! What is behind the destinations: receivers in memory and real SQLite databases, and their faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{AppliedEvents, Ordering, OrderingGroup, Outcome, Rejection, Seq, Unavailable, UnavailableKind};
use litepost_engine::sink::PerEventSettings;
use litepost_engine::sink::SinkCapabilities;
use litepost_relay::relay::DestinationConfig;
use litepost_relay::sink::{Batch, Sink, SinkContext, SinkFactory};
use rusqlite::Connection;

use crate::layout::{RESCUE, is_sql, place};

#[derive(Default)]
pub(crate) struct State {
    pub(crate) is_down: bool,
    pub(crate) is_slow: bool,
    pub(crate) loses_answer: bool,
    rejected_keys: BTreeSet<String>,
    received: Vec<usize>,
}

const LEDGER: [&str; 2] = ["litepost_ledger", "litepost_ledger_event"];

type Shared = Arc<Mutex<State>>;

/// One state for each destination, and the databases of the SQL destinations.
pub(crate) struct Places {
    states: Vec<Shared>,
    databases: Vec<Option<Connection>>,
}

impl Places {
    pub(crate) fn new(folder: &Path) -> Self {
        let open = |slot: usize| {
            let database = Connection::open(folder.join(format!("place{slot}.db"))).unwrap();
            database.busy_timeout(Duration::from_secs(60)).unwrap();
            let schema = "PRAGMA journal_mode = WAL; CREATE TABLE applied (at INTEGER PRIMARY KEY, n, key); \
                CREATE TABLE rejected (key); CREATE TRIGGER reject BEFORE INSERT ON applied \
                WHEN NEW.key IN rejected BEGIN SELECT RAISE(ABORT, 'rejected'); END";
            database.execute_batch(schema).unwrap();
            database
        };
        let databases = (0..=RESCUE).map(|slot| (is_sql(slot) && place(slot) == slot).then(|| open(slot))).collect();
        Self { states: (0..=RESCUE).map(|_| Shared::default()).collect(), databases }
    }

    pub(crate) fn state(&self, slot: usize) -> std::sync::MutexGuard<'_, State> {
        self.shared(slot).lock().unwrap()
    }

    /// Sinks with one receiver share its state.
    fn shared(&self, slot: usize) -> &Shared {
        &self.states[if is_sql(slot) { slot } else { place(slot) }]
    }

    pub(crate) fn reject(&self, slot: usize, key: &str) {
        match &self.databases[place(slot)] {
            Some(database) => drop(database.execute("INSERT INTO rejected VALUES (?)", [key]).unwrap()),
            None => drop(self.state(slot).rejected_keys.insert(key.into())),
        }
    }

    pub(crate) fn repair(&self) {
        for slot in 0..=RESCUE {
            let mut state = self.state(slot);
            *state = State { received: std::mem::take(&mut state.received), ..State::default() };
        }
        for database in self.databases.iter().flatten() {
            database.execute("DELETE FROM rejected", []).unwrap();
        }
    }

    /// The events that have arrived at a place, in order and with repeats.
    pub(crate) fn received(&self, place: usize) -> Vec<usize> {
        let Some(database) = &self.databases[place] else { return self.state(place).received.clone() };
        let mut query = database.prepare("SELECT n FROM applied ORDER BY at").unwrap();
        query.query_map([], |row| row.get::<_, u32>(0)).unwrap().map(|n| n.unwrap() as usize).collect()
    }

    /// Copies the tables of a SQL destination that has a ledger.
    pub(crate) fn back_up(&self, slot: usize) {
        let database = self.databases[place(slot)].as_ref().unwrap();
        if database.table_exists(None, "litepost_ledger_event").unwrap() {
            let copy =
                |table| format!("DROP TABLE IF EXISTS old_{table}; CREATE TABLE old_{table} AS SELECT * FROM {table};");
            let copies = [copy("applied"), LEDGER.map(copy).concat()].concat();
            database.execute_batch(&format!("BEGIN IMMEDIATE; {copies} COMMIT")).unwrap();
        }
    }

    /// Restores that copy, or else empties the database. Returns the events that it loses.
    pub(crate) fn restore(&self, slot: usize) -> Vec<usize> {
        let (mut lost, database) = (self.received(place(slot)), self.databases[place(slot)].as_ref().unwrap());
        let sql = if database.table_exists(None, "old_applied").unwrap() {
            let replace = |table| format!("DELETE FROM {table}; INSERT INTO {table} SELECT * FROM old_{table};");
            format!(
                "DELETE FROM applied WHERE at NOT IN (SELECT at FROM old_applied); {}",
                LEDGER.map(replace).concat()
            )
        } else {
            "DELETE FROM applied; DROP TABLE IF EXISTS litepost_ledger; DROP TABLE IF EXISTS litepost_ledger_event"
                .into()
        };
        database.execute_batch(&sql).unwrap();
        lost.split_off(self.received(place(slot)).len())
    }

    /// The connections of a destination. A SQL destination keeps its configured ones, behind the faults.
    pub(crate) fn factory(&self, slot: usize, destination: &DestinationConfig) -> Arc<dyn SinkFactory> {
        Arc::new(Factory {
            state: Arc::clone(self.shared(slot)),
            slot,
            configured: Arc::clone(&destination.factory),
            is_keyed: destination.settings.is_keyed,
        })
    }
}

struct Factory {
    state: Shared,
    slot: usize,
    configured: Arc<dyn SinkFactory>,
    is_keyed: bool,
}

fn outage() -> Unavailable {
    Unavailable::new(UnavailableKind::Connect, "outage").unsent()
}

impl SinkFactory for Factory {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        is_sql(self.slot).then(|| Arc::clone(&self.configured))
    }

    fn capabilities(&self) -> SinkCapabilities {
        let per_event = matches!(self.slot, 1 | 2).then_some(PerEventSettings { parallel: 3, limits_time: false });
        SinkCapabilities { per_event, ..self.wrapped_factory().map_or_default(|real| real.capabilities()) }
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            if self.state.lock().unwrap().is_down {
                return Err(outage());
            }
            let real = match self.wrapped_factory() {
                Some(real) => Some(real.connect(context).await?),
                None => None,
            };
            Ok(Box::new(Faulty {
                state: Arc::clone(&self.state),
                real,
                ordering: context.ordering,
                is_keyed: self.is_keyed,
            }) as Box<dyn Sink>)
        })
    }
}

struct Faulty {
    state: Shared,
    real: Option<Box<dyn Sink>>,
    ordering: Ordering,
    /// It then rejects every other keyless event while it rejects any key.
    is_keyed: bool,
}

impl Faulty {
    fn receive(&self, batch: &Batch) -> Vec<Outcome> {
        let (mut state, mut stopped) = (self.state.lock().unwrap(), BTreeSet::new());
        let mut outcomes = Vec::new();
        for event in &batch.events {
            let line = OrderingGroup::of(event, self.ordering);
            let is_rejected = match event.key.as_deref() {
                Some(key) => state.rejected_keys.contains(key),
                None => self.is_keyed && !state.rejected_keys.is_empty() && event.seq.0 % 2 == 0,
            };
            outcomes.push(if stopped.contains(&line) {
                Outcome::Deferred
            } else if is_rejected {
                stopped.insert(line);
                Outcome::Rejected(Rejection::new("422", "rejected"))
            } else {
                state.received.push(crate::outbox::number_of(&event.id));
                Outcome::Delivered
            });
        }
        outcomes
    }
}

impl Sink for Faulty {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let all = |why| vec![Outcome::Unavailable(why); batch.events.len()];
            if self.state.lock().unwrap().is_down {
                return all(outage());
            }
            let outcomes = match &mut self.real {
                Some(real) => real.deliver(batch).await,
                None => self.receive(batch),
            };
            if self.state.lock().unwrap().is_slow {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let is_lost = std::mem::take(&mut self.state.lock().unwrap().loses_answer);
            if is_lost { all(Unavailable::new(UnavailableKind::Timeout, "the answer was lost")) } else { outcomes }
        })
    }

    fn applied(&self) -> Option<AppliedEvents> {
        self.real.as_ref()?.applied()
    }

    fn confirmed(&self) -> Option<Seq> {
        self.real.as_ref()?.confirmed()
    }
}
