//! Random writes, migrations, new files and kills. `LITEPOST_SOURCES_SEED` chooses another run.
//!
//! Invariant: the rows of each source are always a state that it has committed, never an older one than before, and in the end
//! its last.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Tenants;
use crate::site::{has, query};

const TABLES: [&str; 3] = ["accounts", "notes", "tags"];
const SCHEMA: &str = "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, old TEXT DEFAULT 'old');
    CREATE TABLE notes (body TEXT); CREATE TABLE tags (name TEXT PRIMARY KEY) WITHOUT ROWID;
    INSERT INTO accounts (id, balance) VALUES (1, 100), (2, 100); INSERT INTO tags VALUES ('first');";

/// Each source goes through these in order, at its own pace.
const MIGRATIONS: [&str; 7] = [
    "ALTER TABLE accounts ADD COLUMN plan TEXT DEFAULT 'free'",
    "DROP TABLE tags",
    "ALTER TABLE accounts RENAME COLUMN old TO renamed",
    "CREATE UNIQUE INDEX one_note ON notes (body)",
    "CREATE TABLE new (id INTEGER PRIMARY KEY, balance INTEGER, plan TEXT, code TEXT DEFAULT '007');
     INSERT INTO new (id, balance, plan) SELECT id, balance + 1, plan FROM accounts;
     DROP TABLE accounts; ALTER TABLE new RENAME TO accounts",
    "CREATE TABLE tags (name TEXT PRIMARY KEY, weight INTEGER); INSERT INTO tags VALUES ('second', 2)",
    "ALTER TABLE accounts DROP COLUMN plan",
];

/// Each row as its table and its values that are not NULL.
type State = BTreeSet<String>;

struct Source {
    migrations: usize,
    /// The committed states, from the one that the target was last seen to have.
    states: Vec<State>,
}

struct Model {
    tenants: Tenants,
    sources: BTreeMap<String, Source>,
}

impl Model {
    fn commit(&mut self, name: &str, sql: &str) {
        self.tenants.execute(name, &format!("BEGIN IMMEDIATE; {sql}; COMMIT"));
        let (mut state, ask) =
            (State::new(), |sql: &str| query(&self.tenants.project, &format!("tenants/{name}.db"), sql));
        for table in TABLES {
            let columns = ask(&format!("SELECT name FROM pragma_table_info('{table}') ORDER BY name"));
            let values: Vec<String> = columns.lines().map(|column| format!("'{column}=' || {column}")).collect();
            if !values.is_empty() {
                let rows = ask(&format!("SELECT concat_ws(' ', '{table}', {}) FROM {table}", values.join(", ")));
                state.extend(rows.lines().map(str::to_owned));
            }
        }
        self.sources.get_mut(name).unwrap().states.push(state);
    }

    fn add(&mut self, migrations: usize) {
        let number = self.sources.len();
        let name = format!("t{number}{}", ["", " o'\\N\"é"][number % 2]);
        self.tenants.execute(&name, ["PRAGMA journal_mode = WAL", ""][usize::from(number % 3 == 2)]);
        self.sources.insert(name.clone(), Source { migrations, states: vec![State::new()] });
        self.commit(&name, &format!("{SCHEMA} {}", MIGRATIONS[..migrations].join(";")));
    }

    /// Reads one snapshot of the target. Returns the sources that lag.
    fn check(&mut self) -> Vec<String> {
        let select = TABLES.map(|table| {
            format!(
                "SELECT tenant, '{table} ' || (SELECT string_agg(key || '=' || value, ' ' ORDER BY key) \
                 FROM jsonb_each_text(to_jsonb(t) - 'tenant' - 'litepost_rowid')) FROM {table} t"
            )
        });
        let mut found = BTreeMap::<String, State>::new();
        for line in self.tenants.server.psql(&select.join(" UNION ALL ")).lines() {
            let (name, row) = line.split_once(".db|").unwrap();
            assert!(found.entry(name.to_owned()).or_default().insert(row.to_owned()), "a duplicate: {line}");
        }
        let mut lagging = Vec::new();
        for (name, Source { states, .. }) in &mut self.sources {
            let state = found.remove(name).unwrap_or_default();
            let at = states.iter().position(|committed| *committed == state);
            states.drain(..at.unwrap_or_else(|| panic!("{name} has {state:#?}, which is not among {states:#?}")));
            lagging.extend((states.last() != Some(&state)).then(|| name.clone()));
        }
        assert_eq!(found, BTreeMap::new());
        lagging
    }
}

#[allow(clippy::print_stdout, reason = "a failure must show its seed")]
fn run(seed: u64, files: usize, steps: u32) {
    println!("LITEPOST_SOURCES_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = Model { tenants: Tenants::new(&[], ""), sources: BTreeMap::new() };
    (0..files).for_each(|_| model.add(0));
    model.tenants.good(&["--until-idle"]);
    let mut running = model.tenants.start();
    for step in 0..steps {
        let name = model.sources.keys().nth(random.random_range(0..model.sources.len())).unwrap().clone();
        let (id, source) = (random.random_range(1..6), model.sources.get_mut(&name).unwrap());
        match random.random_range(0..100) {
            0..4 => {
                drop(running);
                running = model.tenants.start();
            }
            4..6 => drop(model.tenants.server.psql(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
            )),
            6..11 => model.add(random.random_range(0..=MIGRATIONS.len())),
            11..15 => running.until("the source catches up", |_| !model.check().contains(&name)),
            15..45 if source.migrations < MIGRATIONS.len() => {
                source.migrations += 1;
                let migration = MIGRATIONS[source.migrations - 1];
                model.commit(&name, migration);
            }
            45..48 => model.tenants.execute(&name, "VACUUM"),
            48..60 => model.commit(&name, &format!("DELETE FROM accounts WHERE id = {id}; DELETE FROM notes WHERE rowid % 5 = {id} - 1")),
            _ => model.commit(&name, &format!(
                "REPLACE INTO accounts (id, balance) VALUES ({id}, {step}); UPDATE accounts SET balance = balance + 1;
                 INSERT INTO notes VALUES ('step {step}')"
            )),
        }
        model.check();
    }
    running.until("every source catches up", |_| model.check().is_empty());
    drop(running);
    model.tenants.good(&["--until-idle"]);
    has(&model.tenants.good(&["--verify"]), &[&format!("{0} of {0} sources", model.sources.len())]);
}

fn seed() -> u64 {
    std::env::var("LITEPOST_SOURCES_SEED").map_or(1, |seed| seed.parse().unwrap())
}

#[test]
fn each_source_has_only_states_that_it_committed() {
    run(seed(), 3, 100);
}

mod extended {
    #[test]
    fn each_source_has_only_states_that_it_committed_while_files_take_turns() {
        super::run(super::seed(), 20, 600);
    }
}
