//! Seeded random histories of writes, migrations and kills, interleaved with single steps of the replicator.
//!
//! `LITEPOST_HISTORIES=n` runs more seeds.

use litepost_replicate::Replicator;

use super::{App, Server, rows};

const ACTIONS: usize = 120;

/// The SplitMix64 generator.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % limit as u64).unwrap()
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }
}

/// Every table has the columns `id`, `k`, `u`, `n` and `b`, and differs in its key and unique indexes.
const SHAPES: [(&str, &str); 8] = [
    ("id INTEGER PRIMARY KEY, k TEXT, u INT UNIQUE, n INT, b BLOB)", ""),
    ("id INT, k TEXT, u INT, n INT, b BLOB, PRIMARY KEY (k, id)) WITHOUT ROWID", "(u) WHERE n > 4"),
    ("id INT, k TEXT COLLATE NOCASE PRIMARY KEY, u INT, n INT, b BLOB)", "(u % 7)"),
    ("id INTEGER PRIMARY KEY, k TEXT, u INT, n TEXT, b BLOB)", "(k COLLATE NOCASE, u)"),
    (
        "id INT, k TEXT, u INT NOT NULL DEFAULT 0, n INT, b BLOB, PRIMARY KEY (id, u), UNIQUE (k, n) ON CONFLICT REPLACE)",
        "",
    ),
    ("id INT, k TEXT, u INT, n INT, b BLOB)", ""),
    ("id INT NOT NULL, k TEXT NOT NULL, u INT UNIQUE, n INT, b BLOB)", "(k COLLATE NOCASE, id)"),
    ("id INT, k TEXT, u INT, n INT, b BLOB, UNIQUE (u))", "(id) WHERE n > 4"),
];

struct History {
    random: Random,
    seed: u64,
    /// Each table's name, and whether it has the column `extra`.
    tables: Vec<(String, bool)>,
    names: usize,
}

impl History {
    fn name(&mut self) -> String {
        self.names += 1;
        format!("h{}_{}", self.seed, self.names)
    }

    fn create(&mut self, table: &str) -> String {
        let (columns, unique) = SHAPES[self.random.below(SHAPES.len())];
        let index = if unique.is_empty() {
            String::new()
        } else {
            format!("CREATE UNIQUE INDEX {} ON {table} {unique};", self.name())
        };
        format!("CREATE TABLE {table} ({columns}; {index}")
    }

    fn new_table(&mut self) -> String {
        let table = self.name();
        let rows: String = (0..15).map(|_| self.insert(&table, "REPLACE")).collect();
        self.tables.push((table.clone(), false));
        self.create(&table) + &rows
    }

    fn key(&mut self) -> String {
        format!("'{}{}'", self.random.pick(&["a", "A", "é", "it''s", "\\"]), self.random.pick(&["", " ", "1", "2"]))
    }

    fn insert(&mut self, table: &str, conflict: &str) -> String {
        let (id, u, n, k) = (self.random.below(25), self.random.below(25), self.random.below(10), self.key());
        format!(
            "INSERT OR {conflict} INTO {table} (id, k, u, n, b) VALUES ({id}, {k}, {u}, {n}, x'{:016x}');",
            self.random.next()
        )
    }

    fn write(&mut self) -> String {
        let (table, has_extra) = self.tables[self.random.below(self.tables.len())].clone();
        let (conflict, number) = (self.random.pick(&["REPLACE", "REPLACE", "IGNORE"]), self.random.below(25));
        let change = match self.random.below(10) {
            0..=3 => return self.insert(&table, conflict),
            4 => return format!("DELETE FROM {table} WHERE id % 12 = {number};"),
            5 => format!("id = {number}"),
            6 => format!("k = {}", self.key()),
            7 => format!("u = {number}"),
            8 if has_extra => format!("extra = {number}"),
            8 if number < 6 => "u = NULL".to_owned(),
            _ => format!("n = {}, b = NULL", number % 10),
        };
        format!("UPDATE OR {conflict} {table} SET {change} WHERE id % 8 = {};", self.random.below(8))
    }

    fn migration(&mut self) -> String {
        let at = self.random.below(self.tables.len());
        let (table, has_extra) = self.tables[at].clone();
        match self.random.below(6) {
            0 => self.new_table(),
            1 | 2 => {
                self.tables[at].1 = !has_extra;
                format!("ALTER TABLE {table} {};", if has_extra { "DROP extra" } else { "ADD extra INT DEFAULT 3" })
            }
            3 => {
                self.tables[at].0 = self.name();
                format!("ALTER TABLE {table} RENAME TO {};", self.tables[at].0)
            }
            _ => {
                self.tables[at].1 = false;
                let copy = format!("INSERT OR IGNORE INTO rebuilt SELECT id, k, u, n, b FROM {table};");
                format!("{} {copy} DROP TABLE {table}; ALTER TABLE rebuilt RENAME TO {table};", self.create("rebuilt"))
            }
        }
    }

    fn replicator(&mut self, app: &App) -> Replicator {
        let replicator = app.replication().replicator().unwrap();
        replicator.rows_per_read(1 + self.random.below(8)).reads_per_commit(1 + self.random.below(3))
    }

    fn assert_equal(&self, app: &App, server: &Server) {
        let sorted = |text: String| {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        let query = |k: &str, b: &str| {
            let each = self.tables.iter().map(|(table, has_extra)| {
                let extra = if *has_extra { "extra" } else { "0" };
                format!("SELECT '{table}', id, {k}, u, CAST(n AS decimal(19)), {b}, {extra} FROM {table}")
            });
            each.collect::<Vec<_>>().join(" UNION ALL ")
        };
        let found = server.sql(&query(&server.hex("k", true), &server.hex("b", false)));
        assert_eq!(
            sorted(found),
            sorted(rows(&app.db, &query("lower(hex(k))", "lower(hex(b))"))),
            "seed {}",
            self.seed
        );
    }
}

fn run(server: &Server, seed: u64) {
    let mut history = History { random: Random(seed), seed, tables: Vec::new(), names: 0 };
    let mut app = App::new(server, &(0..3).map(|_| history.new_table()).collect::<String>());
    app.options.drop_removed = seed % 2 == 1;
    let mut replicator = history.replicator(&app);
    for _ in 0..ACTIONS {
        let sql = match history.random.below(20) {
            0..=9 => {
                let writes: String = (0..=history.random.below(4)).map(|_| history.write()).collect();
                format!("BEGIN; {writes} {}", history.random.pick(&["COMMIT", "COMMIT", "ROLLBACK"]))
            }
            10 | 11 => format!("BEGIN; {} {} {} COMMIT", history.write(), history.migration(), history.write()),
            13 if history.random.below(3) == 0 => "VACUUM".to_owned(),
            12 => {
                replicator = history.replicator(&app);
                continue;
            }
            _ => {
                let has_caught_up = replicator.step().unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
                if has_caught_up && history.random.below(4) == 0 {
                    history.assert_equal(&app, server);
                }
                continue;
            }
        };
        app.db.execute_batch(&sql).unwrap_or_else(|error| panic!("seed {seed}: {sql}: {error}"));
    }
    replicator.catch_up().unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    history.assert_equal(&app, server);
    app.assert_verified();
}

pub(super) fn random_histories_end_equal(server: &Server) {
    let seeds = std::env::var("LITEPOST_HISTORIES").map_or(4, |count| count.parse().unwrap());
    (0..seeds).for_each(|seed| run(server, seed));
}
