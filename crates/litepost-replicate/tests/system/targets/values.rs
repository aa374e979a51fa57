//! Values arrive exactly, or replication stops.

use rusqlite::params;

use super::histories::Random;
use super::{App, Server, rows};

pub(super) fn extreme_values_arrive_exactly(server: &Server) {
    let app = App::new(server, "CREATE TABLE extremes (id INTEGER PRIMARY KEY, r REAL, t TEXT, b BLOB)");
    let mut random = Random(7);
    let mut floats = vec![0.1, 0.1 + 0.2, 0.0, -1.0, 5e-324, f64::MIN_POSITIVE, f64::MAX, f64::MIN, 1e23, 9e15];
    floats.extend((0..300).map(|_| f64::from_bits(random.next())).filter(|number| number.is_finite()));
    let texts =
        ["", " ", "a'b\"c", "\\", "\\N", "\\.", "\t\r\n", "é\u{1f600}", "?", ":a", "$1", "');--", "NULL", "\u{1a}"];
    let ids: Vec<i64> = [i64::MIN, i64::MAX, 0].into_iter().chain(1..).take(floats.len()).collect();
    // First through the copy, then through the log.
    for shift in 0..2 {
        for (at, id) in ids.iter().enumerate() {
            let at = at + shift;
            let blob: Vec<u8> = (0..=255).take(at % 257).collect();
            let values = params![id, floats[at % floats.len()], texts[at % texts.len()], blob];
            app.db.execute("REPLACE INTO extremes VALUES (?1, ?2, ?3, ?4)", values).unwrap();
        }
        app.sync("");
        let query =
            format!("SELECT id, {}, {}, r FROM extremes ORDER BY id", server.hex("t", true), server.hex("b", false));
        let expected = rows(&app.db, "SELECT id, lower(hex(t)), lower(hex(b)), r FROM extremes ORDER BY id");
        let bits = |text: &str| -> Vec<(String, u64)> {
            let fields = text.lines().map(|line| line.rsplit_once('|').unwrap());
            fields.map(|(rest, real)| (rest.to_owned(), real.parse::<f64>().unwrap().to_bits())).collect()
        };
        let (found, expected) = (bits(&server.sql(&query)), bits(&expected));
        assert_eq!(found.len(), expected.len());
        assert_eq!(found.iter().zip(&expected).find(|(found, expected)| found != expected), None);
        assert_eq!(server.sql("SELECT count(t), count(b) FROM extremes"), format!("{0}|{0}", ids.len()));
        app.assert_verified();
    }
    app.sync(
        "CREATE TABLE typed (id INTEGER PRIMARY KEY, ok BOOLEAN, price DECIMAL(10,2), day DATE, at DATETIME, clock TIME, doc JSON, u UUID, n);
         INSERT INTO typed VALUES (1, 1, 12345678.9, '0001-01-01', '2024-03-10T02:30:00.123456Z', '23:59:59.5', '{\"b\": 1.0,  \"a\": 2}',
           '550e8400-e29b-41d4-a716-446655440000', 9007199254740993), (2, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)",
    );
    let start = match server {
        Server::Postgres(_) => "t|12345678.90|0001-01-01|2024-03-10 02:30:00.123456|23:59:59.5",
        Server::MySql(_) => "1|12345678.90|0001-01-01|2024-03-10 02:30:00.123456|23:59:59.500000",
        _ => "1|12345678.9|0001-01-01|2024-03-10T02:30:00.123456Z|23:59:59.5",
    };
    let rest = "{\"b\": 1.0,  \"a\": 2}|550e8400-e29b-41d4-a716-446655440000|9007199254740993\n2||||||||";
    assert_eq!(server.sql("SELECT * FROM typed ORDER BY id"), format!("1|{start}|{rest}"));
    app.assert_verified();
}

pub(super) fn an_unfit_value_stops_replication_until_it_is_fixed(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE unfit (id INTEGER PRIMARY KEY, n INT, ok BOOL, price DECIMAL(5,2), at DATETIME, day DATE, t TEXT, r REAL);
         INSERT INTO unfit (id, at, day) VALUES (1, '2024-01-01 10:00:00', '2024-01-01'), (7, NULL, NULL)",
    );
    app.sync("");
    let mut cases = match server {
        Server::Postgres(_) => vec![("t", "'a' || char(0)"), ("t", "CAST(x'ff' AS TEXT)")],
        Server::MySql(_) | Server::Libsql(..) => vec![("r", "9e999"), ("t", "CAST(x'ff' AS TEXT)")],
        Server::Sqlite(_) => Vec::new(),
    };
    if !server.is_sqlite() {
        cases.extend([
            ("n", "'many'"),
            ("n", "1.5"),
            ("ok", "2"),
            ("price", "1.005"),
            ("price", "1000"),
            ("t", "x'00'"),
        ]);
        cases.extend([
            ("at", "'2024-02-30 00:00:00'"),
            ("at", "'2024-01-01 00:00:00.1234567'"),
            ("at", "'now'"),
            ("day", "5"),
        ]);
    }
    for (column, value) in cases {
        assert_eq!(
            app.unfit(&format!("UPDATE unfit SET {column} = {value} WHERE id = 7")),
            format!("unfit 7 {column}")
        );
        app.db.execute_batch(&format!("UPDATE unfit SET {column} = NULL WHERE id = 7")).unwrap();
    }
    app.sync("UPDATE unfit SET n = 3 WHERE id = 7");
    assert_eq!(server.sql("SELECT n FROM unfit WHERE id = 7"), "3");
    if matches!(server, Server::Sqlite(_)) {
        app.sync("UPDATE unfit SET n = 'many', t = CAST(x'ff00' AS TEXT), r = -9e999 WHERE id = 7");
        assert_eq!(server.sql("SELECT n, hex(t), typeof(t), r FROM unfit WHERE id = 7"), "many|FF00|text|-inf");
    }
    app.assert_verified();
}

pub(super) fn keys_stay_distinct(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE pairs (a TEXT, b BLOB, at DATETIME, v INT, PRIMARY KEY (a, b, at)) WITHOUT ROWID;
         INSERT INTO pairs VALUES ('a', x'', '2024-01-01 00:00', 1), ('A', x'', '2024-01-01 00:00', 2), ('a ', x'', '2024-01-01 00:00', 3),
           ('á', x'', '2024-01-01 00:00', 4), ('a', x'00', '2024-01-01 00:00', 5), ('a', x'', '2024-01-01T00:00', 6);
         CREATE TABLE loose (k PRIMARY KEY, v INT); INSERT INTO loose VALUES (1, 1);
         CREATE TABLE named (k TEXT PRIMARY KEY)",
    );
    app.sync("");
    app.sync("DELETE FROM pairs WHERE v = 1; UPDATE pairs SET v = 7 WHERE v = 2");
    assert_eq!(server.sql("SELECT v FROM pairs ORDER BY v"), "3\n4\n5\n6\n7");
    assert_eq!(app.unfit("INSERT INTO named VALUES (NULL)"), "named NULL k");
    app.sync("DELETE FROM named");
    if !server.is_sqlite() {
        assert_eq!(app.unfit("INSERT INTO loose VALUES ('1', 2)"), "loose '1' k");
        app.sync("DELETE FROM loose WHERE v = 2");
        assert_eq!(server.sql("SELECT k, v FROM loose"), "1|1");
        // Only the server knows whether PostgreSQL's index can take a key.
        let stop = app.unfit("INSERT INTO named VALUES ('a'), ('b' || hex(randomblob(5000))), ('c')");
        assert!(stop.starts_with("named 'b") && stop.ends_with("… k"), "{stop}");
        app.sync("UPDATE named SET k = 'b' WHERE length(k) > 1");
        assert_eq!(server.sql("SELECT k FROM named ORDER BY k"), "a\nb\nc");
    }
    app.assert_verified();
}

pub(super) fn overrides_choose_the_type(server: &Server) {
    let mut app =
        App::new(server, "CREATE TABLE chosen (id INTEGER PRIMARY KEY, n INT); INSERT INTO chosen VALUES (1, 70000)");
    let choose = |app: &mut App, sql_type: &str| app.options.types.insert("chosen.n".into(), sql_type.into());
    for bad in ["int); DROP TABLE x; --", "int DEFAULT 1", "int, extra int", "int PRIMARY KEY", "int(1,2,3)"] {
        choose(&mut app, bad);
        assert!(app.refusal("").contains("not a type name"), "{bad}");
    }
    choose(&mut app, if server.is_sqlite() { "text" } else { "smallint" });
    assert_eq!(app.unfit(""), "chosen 1 n");
    if server.is_sqlite() {
        return;
    }
    choose(&mut app, "text");
    app.sync("INSERT INTO chosen VALUES (2, 'many'), (3, 1.5)");
    assert_eq!(server.sql("SELECT n FROM chosen ORDER BY id"), "70000\nmany\n1.5");
    app.assert_verified();
    if server.is_postgres() {
        server.sql("CREATE TYPE amount AS ENUM ('70000', '1.5')");
        choose(&mut app, "amount");
        let copy = "WITH n(i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n WHERE i < 99) INSERT INTO chosen SELECT i, 1.5 FROM n";
        let message = app.try_sync(copy).unwrap_err().to_string();
        assert!(message.starts_with("table chosen, key 2, column n:") && !message.contains("many"), "{message}");
    }
}

pub(super) fn large_values_and_wide_tables(server: &Server) {
    let columns: Vec<String> = (0..900).map(|at| format!("c{at} INT DEFAULT {at}")).collect();
    let app = App::new(server, &format!("CREATE TABLE wide (id INTEGER PRIMARY KEY, b BLOB, {})", columns.join(", ")));
    app.sync("INSERT INTO wide (id, b) VALUES (1, zeroblob(1500000)), (2, NULL)");
    assert_eq!(server.sql("SELECT length(b), c899 FROM wide ORDER BY id"), "1500000|899\n|899");
    app.assert_verified();
    if server.is_mysql() {
        server.sql("SET GLOBAL max_allowed_packet = 1048576");
        let stop = app.unfit("UPDATE wide SET b = zeroblob(1100000) WHERE id = 2");
        server.sql("SET GLOBAL max_allowed_packet = 16777216");
        assert_eq!(stop, "wide 2 b");
    }
    if matches!(server, Server::Libsql(..)) {
        // The server reads a BLOB literal above its limit as NULL.
        for value in ["zeroblob(5000001)", "hex(zeroblob(2500001))", "char(0) || hex(zeroblob(2500001))"] {
            assert_eq!(
                app.unfit(&format!("UPDATE wide SET c0 = 1; UPDATE wide SET b = {value} WHERE id = 2")),
                "wide 2 b"
            );
        }
        app.sync("UPDATE wide SET b = x'00' WHERE id = 2");
        assert_eq!(server.sql("SELECT length(b) FROM wide ORDER BY id"), "1500000\n1");
    }
}

pub(super) fn mysql_gets_no_value_that_it_might_alter(server: &Server) {
    server.sql("CREATE TABLE moods (id INT PRIMARY KEY, m ENUM('sad', 'it''s')); CREATE TABLE places (id INT PRIMARY KEY, p POINT)");
    let app = App::new(server, "CREATE TABLE moods (id INTEGER PRIMARY KEY, m TEXT)");
    app.sync("INSERT INTO moods VALUES (1, 'sad'), (2, 'it''s')");
    app.assert_verified();
    assert_eq!(app.unfit("UPDATE moods SET m = 'SAD' WHERE id = 1"), "moods 1 m");
    assert!(app.refusal("CREATE TABLE places (id INTEGER PRIMARY KEY, p TEXT)").contains("does not know"));
}

pub(super) fn numbers_and_text_that_look_alike_stay_apart(server: &Server) {
    let mut app =
        App::new(server, "CREATE TABLE codes (code TEXT PRIMARY KEY, other); INSERT INTO codes VALUES (1067, 10115)");
    app.options.types.insert("codes.other".into(), "varchar(9)".into());
    app.sync("");
    app.sync("INSERT INTO codes VALUES ('007', '01067'), (7, 7), ('07', '07')");
    app.sync("DELETE FROM codes WHERE code IN (1067, '007')");
    assert_eq!(server.sql("SELECT * FROM codes ORDER BY code"), "07|07\n7|7");
}
