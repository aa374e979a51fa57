//! Loading into tables that the application has created in PostgreSQL, as their owner and without further privileges.

use litepost_core::HintScope;
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{Error, Replication};

use super::histories::Random;
use super::{App, Scenario, Server, rows};

pub(super) const SCENARIOS: &[Scenario] = &[
    foreign_keys_and_triggers_rest_until_each_commit,
    rows_without_a_parent_leave_the_key_not_valid,
    every_sequence_continues_after_the_rows,
    a_sequence_that_no_column_uses_needs_evidence_or_a_choice,
    values_take_the_types_of_the_application,
    keys_take_the_types_of_the_application,
    rounding_agrees_with_the_server,
    seed_rows_are_replaced_and_the_migration_history_is_kept,
    the_scan_finds_every_problem,
    the_scan_evaluates_checks_and_partial_indexes,
    tables_that_divert_writes_are_refused,
    nothing_is_reported_as_exact_that_the_target_changes,
    a_value_of_an_unknown_type_must_come_back_unchanged,
    irregular_arrays_do_not_fit,
];

/// A source with `sqlite`, whose target is a new schema with `postgres`.
fn app(server: &Server, postgres: &str, sqlite: &str) -> App {
    let Server::Postgres(inner) = server else { unreachable!() };
    if server.sql("SELECT 1 FROM pg_roles WHERE rolname = 'app'").is_empty() {
        server.sql("CREATE ROLE app LOGIN");
    }
    server
        .sql(&format!("DROP SCHEMA public CASCADE; CREATE SCHEMA public AUTHORIZATION app; SET ROLE app; {postgres}"));
    let url = format!("postgres://app@127.0.0.1:{}/postgres", inner.port());
    App { target: TargetAddress::parse(&url).unwrap(), ..App::new(server, sqlite) }
}

fn load(replication: &Replication) {
    replication.replicator().unwrap().catch_up().unwrap();
    let comparison = replication.verify().unwrap();
    assert!(comparison.is_equal(), "{comparison:?}");
}

fn foreign_keys_and_triggers_rest_until_each_commit(server: &Server) {
    const DEFINITIONS: &str = "SELECT conname, replace(pg_get_constraintdef(oid), ' NOT VALID', ''), obj_description(oid)
        FROM pg_constraint WHERE contype = 'f' UNION ALL SELECT tgname, tgenabled::text, '' FROM pg_trigger WHERE NOT tgisinternal
        ORDER BY 1";
    let app = app(
        server,
        r#"CREATE TABLE team (id serial PRIMARY KEY, lead int, place int UNIQUE);
         CREATE TABLE "o'dd%" (surrogate int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, id int UNIQUE,
           team int REFERENCES team ON DELETE CASCADE, boss int REFERENCES "o'dd%" (id) ON DELETE SET NULL);
         ALTER TABLE team ADD CONSTRAINT "Lead" FOREIGN KEY (lead) REFERENCES "o'dd%" (id) DEFERRABLE INITIALLY DEFERRED;
         COMMENT ON CONSTRAINT "Lead" ON team IS 'it''s';
         CREATE TABLE plain (id int, n int);
         CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''fired''; END';
         CREATE TRIGGER on_plain BEFORE INSERT OR DELETE ON plain FOR EACH ROW EXECUTE FUNCTION fail();
         CREATE TRIGGER unused BEFORE INSERT ON team EXECUTE FUNCTION fail(); ALTER TABLE team DISABLE TRIGGER unused"#,
        r#"CREATE TABLE team (id INTEGER PRIMARY KEY, lead INT, place INT); CREATE TABLE Plain (Id INT PRIMARY KEY, N INT);
         CREATE TABLE "o'dd%" (id INTEGER PRIMARY KEY, team INT, boss INT);
         WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 9) INSERT INTO team SELECT i, 10 - i, i FROM n;
         INSERT INTO "o'dd%" SELECT id, id, 9 FROM team; INSERT INTO plain SELECT id, 0 FROM team"#,
    );
    let (before, mut random) = (server.sql(DEFINITIONS), Random(3));
    let mut replicator = app.replication().replicator().unwrap().rows_per_read(2).reads_per_commit(2);
    for _ in 0..40 {
        let (one, other) = (random.next() % 9 + 1, random.next() % 9 + 1);
        let sql = match random.next() % 4 {
            0 => format!("UPDATE team SET place = 10 - place, lead = {one}"),
            1 => format!("REPLACE INTO \"o'dd%\" VALUES ({one}, {other}, {other})"),
            2 => format!("DELETE FROM plain WHERE id = {one}"),
            _ => format!("REPLACE INTO plain VALUES ({one}, {other})"),
        };
        app.db.execute_batch(&sql).unwrap();
        replicator.step().unwrap();
    }
    replicator.catch_up().unwrap();
    assert_eq!(server.sql(DEFINITIONS), before);
    for query in ["id, lead, place FROM team", "id, team, boss FROM \"o'dd%\"", "* FROM plain"] {
        let query = format!("SELECT {query} ORDER BY id");
        assert_eq!(server.sql(&query), rows(&app.db, &query));
    }
    app.assert_verified();
    let untranslated = app.replication().cutover(false).unwrap().untranslated;
    assert!(matches!(&untranslated[..], [only] if only.starts_with("the sequence of o'dd%")), "{untranslated:?}");
    assert_eq!(server.sql(DEFINITIONS), before);
    assert_eq!(server.sql("SELECT count(*) FROM pg_constraint WHERE NOT convalidated"), "0");
}

fn rows_without_a_parent_leave_the_key_not_valid(server: &Server) {
    const TABLES: &str = "CREATE TABLE a (id INT PRIMARY KEY); CREATE TABLE b (id INT PRIMARY KEY, a INT REFERENCES a);
        CREATE TABLE c (id INT PRIMARY KEY, a INT REFERENCES a);";
    for is_superuser in [false, true] {
        let mut app = app(server, TABLES, &format!("{TABLES} INSERT INTO b VALUES (1, 5)"));
        if is_superuser {
            app.target = server.address();
        }
        app.sync("");
        for _ in 0..2 {
            let untranslated = app.replication().cutover(false).unwrap().untranslated;
            assert!(matches!(&untranslated[..], [only] if only.contains("b_a_fkey")), "{untranslated:?}");
        }
        let validity = "SELECT conname, convalidated FROM pg_constraint WHERE contype = 'f' ORDER BY 1";
        assert_eq!(server.sql(validity), "b_a_fkey|f\nc_a_fkey|t");
    }
}

fn every_sequence_continues_after_the_rows(server: &Server) {
    let app = app(
        server,
        "CREATE SEQUENCE shared; CREATE SEQUENCE down INCREMENT -1; CREATE SEQUENCE codes;
         CREATE SEQUENCE typed; CREATE DOMAIN ident AS int DEFAULT nextval('typed'); CREATE TABLE d (id ident PRIMARY KEY);
         CREATE TABLE a (id int PRIMARY KEY DEFAULT nextval('shared'), n serial, late int GENERATED ALWAYS AS IDENTITY (START 500),
           below int DEFAULT nextval('down'), code text DEFAULT 'A-' || nextval('codes'), at bigint);
         CREATE TABLE b (id int PRIMARY KEY DEFAULT nextval('shared')); CREATE TABLE c (id serial PRIMARY KEY);
         CREATE TABLE empty (id serial PRIMARY KEY)",
        "CREATE TABLE a (id BIGINT PRIMARY KEY, n INT, late INT, below INT, code TEXT, at INT);
         INSERT INTO a VALUES (20, 1, 3, -70, 'A-41', 1700000000000);
         CREATE TABLE b (id INTEGER PRIMARY KEY); INSERT INTO b VALUES (9); CREATE TABLE empty (id INTEGER PRIMARY KEY);
         CREATE TABLE c (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO c VALUES (30); DELETE FROM c;
         CREATE TABLE d (id INTEGER PRIMARY KEY); INSERT INTO d VALUES (6)",
    );
    app.sync("");
    let done = app.replication().cutover(false).unwrap();
    assert!(done.untranslated.is_empty(), "{done:?}");
    assert_eq!(server.sql("INSERT INTO a DEFAULT VALUES RETURNING *"), "21|2|500|-71|A-42|");
    assert_eq!(server.sql("INSERT INTO d DEFAULT VALUES RETURNING id"), "7");
    let next = "SELECT nextval('shared'), nextval('c_id_seq'), nextval('empty_id_seq')";
    assert_eq!(server.sql(next), "22|31|1");
    assert_eq!(app.replication().cutover(false).unwrap().untranslated, done.untranslated);
    assert_eq!(server.sql(next), "23|32|2");
}

fn a_sequence_that_no_column_uses_needs_evidence_or_a_choice(server: &Server) {
    const NAMES: [&str; 7] = ["t_id_seq", "counter", "t_n_seq", "\"Two\"", "rest", "kept", "down"];
    let create = NAMES.map(|name| format!("CREATE SEQUENCE {name};")).concat().replace("down", "down INCREMENT -1");
    let mut app = app(
        server,
        &format!("{create} CREATE TABLE t (id int PRIMARY KEY, n int, code text)"),
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, n INT, code TEXT);
         INSERT INTO t VALUES (3, 40, 'A-70'), (8, 0, ''); DELETE FROM t WHERE id = 8;
         CREATE TABLE counter (next_val INT); INSERT INTO counter VALUES (51)",
    );
    app.options.exclude.insert("counter".into());
    app.sync("");
    let cutover = |choices: &str| {
        let pairs = choices.split(' ').filter_map(|choice| choice.split_once('='));
        app.replication()
            .with_sequences(pairs.map(|(name, after)| (name.into(), after.into())).collect())
            .cutover(false)
    };
    for (choices, ending) in [
        ("", ": Two, down, kept, rest, t_n_seq"),
        ("*=keep rset=5", ": rset (there is no such sequence, or a column uses it)"),
        ("*=keep rest=t.m", ": rest (t.m is not a replicated column)"),
    ] {
        let refusal = cutover(choices).unwrap_err().to_string();
        assert!(refusal.ends_with(ending), "{refusal}");
    }
    server.sql("ALTER SEQUENCE rest MAXVALUE 39");
    for (choice, dry_run) in [("40", true), ("t.n", true), ("40", false)] {
        let choices = vec![("rest".into(), choice.into()), ("*".into(), "keep".into())];
        let refusal = app.replication().with_sequences(choices).cutover(dry_run).unwrap_err();
        assert_eq!(refusal.to_string(), "the sequence rest cannot continue after 40, because its range is 1 to 39");
        assert!(refusal.hint().render(&HintScope::default()).contains("ALTER SEQUENCE"), "{refusal:?}");
    }
    server.sql("ALTER SEQUENCE rest NO MAXVALUE");
    app.sync("UPDATE t SET n = 41");
    let done = cutover("t_n_seq=t.n two=t.code two=t.n *=1000 kept=keep down=-9").unwrap();
    assert!(!done.untranslated.concat().contains("sequence"), "{done:?}");
    assert!(done.notes.concat().contains("in counter; that table stays writable in the source"), "{done:?}");
    let next = format!("SELECT {}", NAMES.map(|name| format!("nextval('{name}')")).join(", "));
    assert_eq!(server.sql(&next), "9|52|42|71|1001|1|-10");
    cutover("rest=5").unwrap();
    assert_eq!(server.sql(&next), "10|53|43|72|1002|2|-11");
}

fn values_take_the_types_of_the_application(server: &Server) {
    let columns = [
        ("BOOLEAN", "'t'", "boolean", "t"),
        ("BOOLEAN", "1", "smallint", "1"),
        ("INT", "0", "boolean", "f"),
        ("CHAR(32)", "'550e8400e29b41d4a716446655440000'", "uuid", "550e8400-e29b-41d4-a716-446655440000"),
        ("TEXT", r#"CAST('{"b":1,"a":[]}' AS BLOB)"#, "jsonb", r#"{"a": [], "b": 1}"#),
        ("JSON", "'7'", "json", "7"),
        ("TEXT", "CAST('né' AS BLOB)", "text", "né"),
        ("", "'ab'", "bytea", r"\x6162"),
        ("TEXT", "'1.50'", "float8", "1.5"),
        ("TEXT", "'sad'", "mood", "sad"),
        ("JSON", r#"'["sad", null]'"#, "mood[]", "{sad,NULL}"),
        ("JSON", r#"'["a,b", "\"\\", "NULL", ""]'"#, "text[]", r#"{"a,b","\"\\","NULL",""}"#),
        ("JSON", "'[[1, 2], [3, 4]]'", "int[]", "{{1,2},{3,4}}"),
        ("JSON", "'[true, 0]'", "boolean[]", "{t,f}"),
        ("JSON", r#"'[{"b": 1, "a": 2}]'"#, "jsonb[]", r#"{"{\"a\": 2, \"b\": 1}"}"#),
        ("TEXT", "'{1.50, 2}'", "numeric(5,2)[]", "{1.50,2.00}"),
        ("DATETIME", "'1970-01-02 00:01:30.000500'", "interval", "24:01:30.0005"),
        ("DATETIME", "'1969-12-31 23:59:59.500000'", "interval", "-00:00:00.5"),
        ("INT", "1704067260", "timestamptz", "2024-01-01 00:01:00+00"),
        ("INT", "1704067260123", "timestamp", "2024-01-01 00:01:00.123"),
        ("REAL", "1704067260.25", "timestamp", "2024-01-01 00:01:00.25"),
        ("INT", "1704067200000", "date", "2024-01-01"),
        ("TEXT", "'2024-01-01 02:00:00.5 +0200 EET m=+0.1'", "timestamptz", "2024-01-01 00:00:00.5+00"),
    ];
    let list = |part: &dyn Fn(usize) -> String| (0..columns.len()).map(part).collect::<Vec<_>>().join(", ");
    let mut app = app(
        server,
        &format!(
            "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE t (id int PRIMARY KEY, {})",
            list(&|at| format!("c{at} {}", columns[at].2))
        ),
        &format!(
            "CREATE TABLE t (id INT PRIMARY KEY, {}); INSERT INTO t VALUES (1, {})",
            list(&|at| format!("c{at} {}", columns[at].0)),
            list(&|at| columns[at].1.to_owned())
        ),
    );
    load(&app.replication());
    assert_eq!(server.sql("SELECT * FROM t"), format!("1|{}", columns.map(|column| column.3).join("|")));
    assert_eq!(app.unfit("UPDATE t SET c19 = -86400000"), "t 1 c19");
    app.options.types.insert("t.c19".into(), "timestamp:ms".into());
    load(&app.replication());
    assert_eq!(server.sql("SELECT c19 FROM t"), "1969-12-31 00:00:00");
}

fn keys_take_the_types_of_the_application(server: &Server) {
    const UUID: &str = "550E8400E29B41D4A716446655440000";
    let keys = [
        ("BLOB", format!("x'{UUID}'"), "uuid"),
        ("TEXT", format!("'{UUID}'"), "uuid"),
        ("TEXT", "'sad'".into(), "mood"),
        ("INT", "5".into(), "text"),
        ("TEXT", "'5'".into(), "int"),
        ("DATETIME", "'2024-01-01T00:00:00.000Z'".into(), "timestamptz"),
        ("INT", "1704067260123".into(), "timestamp"),
    ];
    let list = |part: &dyn Fn(usize) -> String| (0..keys.len()).map(part).collect::<Vec<_>>().join(", ");
    let key = format!("n int, PRIMARY KEY ({})", list(&|at| format!("k{at}")));
    let app = app(
        server,
        &format!(
            "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE t ({}, {key})",
            list(&|at| format!("k{at} {}", keys[at].2))
        ),
        &format!("CREATE TABLE t ({}, {key})", list(&|at| format!("k{at} {}", keys[at].0))),
    );
    app.sync("");
    app.sync(&format!("INSERT INTO t VALUES ({}, 1)", list(&|at| keys[at].1.clone())));
    app.sync("UPDATE t SET n = 2");
    app.assert_verified();
    assert_eq!(server.sql("SELECT k0 = k1, k6, n FROM t"), "t|2024-01-01 00:01:00.123|2");
    assert!(app.unfit("INSERT INTO t SELECT k0, lower(k1), k2, k3, k4, k5, k6, 3 FROM t").ends_with(" k1"));
    app.sync("DELETE FROM t");
    assert_eq!(server.sql("SELECT count(*) FROM t"), "0");
}

fn rounding_agrees_with_the_server(server: &Server) {
    let app = app(
        server,
        "CREATE TABLE t (id int PRIMARY KEY, written text, amount numeric(9,2), single real, whole int, nanos text, at timestamp)",
        "CREATE TABLE t (id INT PRIMARY KEY, written TEXT, amount DECIMAL, single REAL, whole INT, nanos TEXT, at DATETIME)",
    );
    let mut random = Random(5);
    let mut numbers = vec![0.1 + 0.2, 2.665, -2.675, 99.995, -0.004, 0.5, 1.15 * 3.0 + 0.005];
    numbers.extend((0..200).map(|_| f64::from(u16::try_from(random.next() >> 48).unwrap()) * 1.19 / 200.0 - 99.0));
    for (id, number) in (0_i64..).zip(numbers) {
        // The server rounds a tie through a float.
        let nanos = if id == 0 { 999_999_999 } else { (random.next() % 1_000_000_000) | 1 };
        let values = (id, number.to_string(), number, format!("2024-12-31 23:59:59.{nanos:09}"));
        app.db.execute("INSERT INTO t VALUES (?1, ?2, ?3, ?3, ?3, ?4, ?4)", values).unwrap();
    }
    assert!(app.try_sync("").unwrap_err().to_string().ends_with("--round permits this"));
    load(&app.replication().rounding(true));
    let differing = "SELECT * FROM t WHERE (amount, single, whole, at) IS DISTINCT FROM
        (written::float8::numeric(9,2), written::float8::real, written::numeric::int, nanos::timestamp)";
    assert_eq!(server.sql(differing), "");
    // Django rounds ties to even when it reads from SQLite.
    app.db.execute_batch("CREATE TABLE django_migrations (id INT PRIMARY KEY); UPDATE t SET id = -id").unwrap();
    load(&app.replication().rounding(true));
    assert_eq!(server.sql("SELECT amount FROM t WHERE id IN (-1, -2) ORDER BY id"), "-2.68\n2.66");
}

fn seed_rows_are_replaced_and_the_migration_history_is_kept(server: &Server) {
    let tables = |row: &str| {
        let table = |name| format!("CREATE TABLE {name} (v TEXT PRIMARY KEY); INSERT INTO {name} VALUES ('{row}');");
        ["alembic_version", "bird_migrations", "roles"].map(table).concat()
    };
    let refusal = |app: &App| match app.try_sync("") {
        Err(Error::Refused { message, hint }) => format!("{message}: {}", hint.render(&HintScope::default())),
        other => panic!("{other:?}"),
    };
    let mut app = app(server, &tables("seed"), &tables("ours"));
    let refused = refusal(&app);
    assert!(
        refused.contains("tables bird_migrations, roles have rows") && refused.contains("--overwrite"),
        "{refused}"
    );
    app.options.overwrite = true;
    app.sync("");
    app.options.overwrite = false;
    app.sync("UPDATE alembic_version SET v = 'later'");
    app.assert_verified();
    assert_eq!(server.sql("SELECT * FROM alembic_version, bird_migrations, roles"), "seed|ours|ours");

    server.sql("CREATE TABLE a (v text PRIMARY KEY); INSERT INTO a VALUES ('seed')");
    let refused = refusal(&App::new(server, &format!("CREATE TABLE a (v TEXT PRIMARY KEY); {}", tables("theirs"))));
    assert!(refused.contains("another database") && !refused.contains("--overwrite"), "{refused}");

    // A table that was created again is copied again, but not after the cutover.
    let create_again = "SET ROLE app; DROP TABLE roles; CREATE TABLE roles (v text PRIMARY KEY)";
    server.sql(create_again);
    app.sync("");
    assert_eq!(server.sql("SELECT * FROM roles"), "ours");
    server.sql("UPDATE alembic_version SET v = 'later'");
    assert!(app.replication().cutover(false).unwrap().notes.iter().any(|note| note.contains("alembic_version")));
    server.sql(create_again);
    app.sync("");
    assert_eq!(server.sql("SELECT count(*) FROM roles"), "0");
}

fn the_scan_finds_every_problem(server: &Server) {
    let app = app(
        server,
        "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE seeded (id int PRIMARY KEY); INSERT INTO seeded VALUES (1);
         CREATE TABLE t (id int, code int PRIMARY KEY, name varchar(2) NOT NULL, m mood, mac macaddr, parent int REFERENCES seeded,
           extra int NOT NULL)",
        "CREATE TABLE seeded (id INT PRIMARY KEY); INSERT INTO seeded VALUES (2);
         CREATE TABLE t (id INTEGER PRIMARY KEY, code INT, name TEXT, m TEXT, mac TEXT, parent INT);
         WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 6000) INSERT INTO t SELECT i, i, 'ok', 'sad', NULL, 2 FROM n;
         UPDATE t SET name = 'long' WHERE id IN (7, 6000); UPDATE t SET name = NULL, m = 'glad', mac = 'x', code = 1, parent = 1 WHERE id = 5999;
         UPDATE t SET mac = '08:00:2b:01:02:03' WHERE id = 3",
    );
    let problems = app.replication().scan().unwrap();
    let found = problems.iter().map(|found| {
        format!(
            "{} {} {} {}",
            found.column,
            found.rows,
            found.example.as_deref().unwrap_or("-"),
            found.stops_replication
        )
    });
    assert_eq!(
        found.collect::<Vec<_>>(),
        [
            " 0 - true",
            "name 2 key 7: 'long' true",
            "name 1 key 5999: NULL true",
            "m 1 key 5999: 'glad' true",
            "extra 6000 - true",
            "code 2 key 1: '1' true",
            "mac 1 key 5999: 'x' true",
            "parent 1 key 5999: '1' false"
        ]
    );
}

fn the_scan_evaluates_checks_and_partial_indexes(server: &Server) {
    let app = app(
        server,
        "CREATE DOMAIN small AS int CHECK (VALUE < 10); CREATE TABLE other (kept int, gone int); ALTER TABLE other DROP gone;
         CREATE TABLE t (id int PRIMARY KEY, n int CHECK (n >= 0), s small, mail text, live boolean, d int CHECK (6 / d > 0),
           extra int, at timestamp DEFAULT now(), CHECK (extra IS NOT NULL OR n <> 5), CHECK (n < 99 OR at IS NULL));
         CREATE UNIQUE INDEX live_mail ON t (mail) WHERE live; CREATE UNIQUE INDEX any_case ON t (lower(mail), n)",
        "CREATE TABLE t (id INTEGER PRIMARY KEY, n INT, s INT, mail TEXT, live BOOLEAN, d INT);
         INSERT INTO t VALUES (1, 1, 1, 'a', 1, 1), (2, 2, NULL, 'a', 0, 1), (3, NULL, 1, 'A', 0, 1), (4, NULL, 1, 'a', 0, 1),
           (5, 1, 1, NULL, 1, 1), (6, 1, 1, NULL, 1, 1)",
    );
    assert_eq!(problems(&app.replication()), ["n 0 false"]);
    let rows = "(7, -1, 1, 'b', 1, 1), (8, -2, 10, 'b', 1, 1), (9, 1, 1, 'A', 0, 0), (10, 5, 1, 'c', 0, 1)";
    app.db.execute_batch(&format!("INSERT INTO t VALUES {rows}")).unwrap();
    let mut found = problems(&app.replication());
    found.sort();
    let expected = ["d 1 true", "mail, live 2 true", "n 0 false", "n 1 true", "n 2 true", "n, mail 2 true", "s 1 true"];
    assert_eq!(found, expected);
    app.sync("DELETE FROM t WHERE id > 6");
}

fn tables_that_divert_writes_are_refused(server: &Server) {
    const TABLE: &str = "CREATE TABLE t (id INT PRIMARY KEY);";
    const SECURED: &str = "ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY p ON t";
    for cause in [
        "CREATE TABLE child () INHERITS (t)",
        "CREATE RULE r AS ON DELETE TO t DO INSTEAD NOTHING",
        &format!("{SECURED} USING (id > 0)"),
    ] {
        assert!(app(server, &format!("{TABLE} {cause}"), TABLE).refusal("").contains("could miss its row"), "{cause}");
    }
    app(server, &format!("{TABLE} {SECURED} USING (true)"), TABLE).sync("INSERT INTO t VALUES (1)");
    assert_eq!(server.sql("TABLE t"), "1");
}

fn nothing_is_reported_as_exact_that_the_target_changes(server: &Server) {
    let app = app(
        server,
        "CREATE TABLE t (id int PRIMARY KEY, r real[], at timestamp[], b bytea[], twice int GENERATED ALWAYS AS (2 * id) STORED)",
        r#"CREATE TABLE t (id INT PRIMARY KEY, r TEXT, at TEXT, b TEXT, twice INT);
           INSERT INTO t VALUES (1, '{0.5}', '{"2024-01-01 10:00:00"}', '{"\\x00ff",ab}', 2)"#,
    );
    load(&app.replication());
    assert_eq!(server.sql("SELECT r, at[1], b[1], b[2] FROM t"), r"{0.5}|2024-01-01 10:00:00|\x00ff|\x6162");
    assert_eq!(app.unfit("UPDATE t SET r = '{0.123456789012}'"), "t 1 r");
    assert_eq!(app.unfit(r#"UPDATE t SET r = NULL, at = '{"2024-01-01 10:00:00+02"}'"#), "t 1 at");
    app.sync("UPDATE t SET at = NULL, twice = 3");
    // The target's own value of a generated column is not compared.
    assert!(app.replication().verify().unwrap().is_equal());
    assert_eq!(server.sql("SELECT twice FROM t"), "2");
}

/// The column, number of rows and severity of each problem.
fn problems(replication: &Replication) -> Vec<String> {
    let problems = replication.scan().unwrap();
    problems.iter().map(|found| format!("{} {} {}", found.column, found.rows, found.stops_replication)).collect()
}

fn a_value_of_an_unknown_type_must_come_back_unchanged(server: &Server) {
    let app = app(
        server,
        "CREATE TABLE t (id int PRIMARY KEY, span tsrange, prices money[], words tsvector, zoned tstzrange, n int4range)",
        r#"CREATE TABLE t (id INT PRIMARY KEY, span TEXT, prices TEXT, words TEXT, zoned TEXT, n TEXT);
           WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2100) INSERT INTO t (id, n) SELECT i, '[' || i || ',)' FROM n;
           UPDATE t SET span = '["2024-01-01 10:00:00",)', prices = '["$1.50", null]', words = '''a'' ''b''',
             zoned = '["2024-01-01 10:00:00+00",)' WHERE id = 1"#,
    );
    assert_eq!(problems(&app.replication()), [""; 0]);
    load(&app.replication());
    let altered = [
        ("span", r#"'["2024-01-01 10:00:00+02",)'"#),
        ("prices", r#"'["$1.505"]'"#),
        ("words", "'''a'' ''a'''"),
        ("zoned", r#"'["2024-01-01 10:00:00",)'"#),
        // It sorts after the values of the scan's first query.
        ("n", "'[9999,9999)'"),
    ];
    for (column, value) in altered {
        let stop = app.try_sync(&format!("UPDATE t SET {column} = {value} WHERE id = 7")).unwrap_err().to_string();
        assert!(stop.starts_with(&format!("table t, key 7, column {column}:")) && stop.contains("--round"), "{stop}");
        app.db.execute_batch(&format!("UPDATE t SET {column} = NULL WHERE id = 7")).unwrap();
    }
    let all = altered.map(|(column, value)| format!("{column} = {value}")).join(", ");
    app.db.execute_batch(&format!("UPDATE t SET {all} WHERE id = 7")).unwrap();
    for rounds in [false, true] {
        let expected = altered.map(|(column, _)| format!("{column} 1 {}", !rounds));
        assert_eq!(problems(&app.replication().rounding(rounds)), expected);
    }
    let rounding = app.replication().rounding(true);
    load(&rounding);
    server.sql("UPDATE t SET span = 'empty' WHERE id = 7");
    assert_eq!(rounding.repair().unwrap().tables[0].changed, 1);
    rounding.cutover(false).unwrap();
}

fn irregular_arrays_do_not_fit(server: &Server) {
    let app = app(
        server,
        "CREATE TABLE t (id serial PRIMARY KEY, a int[])",
        r#"CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT);
           INSERT INTO t (a) VALUES ('[]'), ('{}'), ('{{1, NULL}, {3, 4}}'), ('[[[1]], [[2]]]'),
             ('[[1, 2], [3]]'), ('[1, [2]]'), ('[[], []]'), ('{{1},{{2}}}'), ('{"1" "2"}'), ('{1,,2}'), ('{1'), ('{1}{2}')"#,
    );
    assert_eq!(problems(&app.replication()), ["a 8 true"]);
    assert_eq!(app.unfit(""), "t 5 a");
    app.sync("DELETE FROM t WHERE id > 4");
    app.assert_verified();
}
