//! Statements that travel in one message: PostgreSQL and MariaDB must find in them what they find in each by itself.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{BindValue, Event, EventRef, Lane, LogChunk, Outcome, Seq, Statement};
use litepost_relay::sink::Batch;
use litepost_testkit::servers::{MariaDb, Postgres};

use crate::desk::Desk;
use crate::lanes::context;
use crate::memory::factory;
use crate::targets::Target;

const TABLE: &str = "DROP TABLE IF EXISTS stock; \
     CREATE TABLE stock (id bigint PRIMARY KEY, x bigint, f double precision, t text, d numeric(30,10), y boolean)";
const INSERT: &str = "INSERT INTO stock (id, x, f, t, d, y) VALUES (?, ?, ?, ?, ?, ?)";

fn desk(kind: &str, url: &str, batch_size: usize) -> Desk {
    let desk = Desk::new();
    let text = format!(
        "[app.shop]\ndatabase = \"shop.db\"\n[app.shop.db.copy]\ntype = \"{kind}\"\ntables = [\"stock\"]\n\
         batch_size = {batch_size}\nconnection = {{ url = \"{url}\" }}\n"
    );
    std::fs::write(desk.path("litepost.toml"), text).unwrap();
    desk
}

/// An INSERT and an UPDATE in turn, so that no two neighbours are rows of one INSERT; then everything is delivered.
async fn deliver(kind: &str, url: &str, batch_size: usize, blob: &str) {
    let mut desk = desk(kind, url, batch_size);
    let reals = [0.1, -0.0, 1.0, f64::MIN_POSITIVE, f64::MAX, -1.5e-300, 5e-324, 123_456_789.123_456_79];
    let texts = ["", "it's", "\\", "\\' OR 1=1; --", "\"\n\r\t", "\u{20AC}\u{1F4E6}", "'';", "$1 ? :a @b {}"];
    let whole = [i64::MIN, i64::MAX, 0, -1, 1, 1 << 53, (1 << 53) + 1, -(1 << 40)];
    let decimals = ["12.30", "-0.0000000001", "99999999999999999999.9999999999", "0", "1", "-7", "0.5", "1000"];
    for at in 0..8_usize {
        let id = BindValue::Integer(i64::try_from(at).unwrap());
        let nothing = |value: BindValue| if at == 5 { BindValue::Null } else { value };
        let values = vec![
            id.clone(),
            nothing(BindValue::Integer(whole[at])),
            nothing(BindValue::Real(reals[at])),
            BindValue::Text(texts[at].into()),
            nothing(BindValue::Decimal(decimals[at].into())),
            nothing(BindValue::Bool(at % 2 == 0)),
        ];
        desk.values(INSERT, values);
        desk.values("UPDATE stock SET t = ? WHERE id = ?", vec![BindValue::Text(texts[7 - at].into()), id.clone()]);
        desk.values(&format!("UPDATE stock SET {blob} WHERE id = ?"), vec![BindValue::Blob(vec![0, 39, 92, 255]), id]);
    }
    desk.drain_everything().await;
    desk.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_finds_the_same_values_as_one_by_one() {
    let server = Postgres::start();
    let mut found = Vec::new();
    for batch_size in [1, 500] {
        // The statement itself says by what it is executed.
        let more = "ALTER TABLE stock ADD b bytea, ADD together boolean";
        server.psql(&format!("{TABLE}; {more}"));
        let blob = "b = ?, together = current_query() LIKE 'DO %'";
        deliver("postgres", &server.url(), batch_size, blob).await;
        let rows = server.psql("SELECT (id, x, f, t, d, y, b)::text FROM stock ORDER BY id");
        found.push((server.psql("SELECT count(*) FROM stock WHERE together").trim().to_owned(), rows));
    }
    assert_eq!((found[0].0.as_str(), found[1].0.as_str()), ("0", "8"));
    assert_eq!(found[0].1, found[1].1);
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_finds_the_same_values_as_one_by_one() {
    let server = MariaDb::start();
    let mut found = Vec::new();
    for batch_size in [1, 500] {
        server.sql(&format!("{TABLE}; ALTER TABLE stock ADD b blob"));
        deliver("mysql", &server.url(), batch_size, "b = ?").await;
        let named = server.sql("SHOW GLOBAL STATUS LIKE 'Com_execute_sql'");
        found.push((
            named.replace("Com_execute_sql\t", ""),
            server.sql("SELECT id, x, f, hex(t), d, y, hex(b) FROM stock ORDER BY id"),
        ));
    }
    // A BLOB goes by itself, the two before it together; in MySQL each does.
    let together = if server.is_mysql() { "0" } else { "16" };
    assert_eq!((found[0].0.as_str(), found[1].0.as_str()), ("0", together));
    assert_eq!(found[0].1, found[1].1);
}

/// What PL/pgSQL would take for something else is executed by itself; the rest in a block.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_a_block_would_change_goes_by_itself() {
    let server = Postgres::start();
    server.psql(
        "CREATE DOMAIN size AS int CHECK (VALUE < 100); CREATE TYPE mood AS ENUM ('it''s \"ok\"', 'bad');
         CREATE TABLE stock (id bigint PRIMARY KEY, k text, seen bigint DEFAULT 0, found boolean DEFAULT true,
           area box, list int[], s size, m mood, u uuid, j jsonb, c name, \"litepost at\" bigint DEFAULT 7)",
    );
    let mut desk = desk("postgres", &server.url(), 500);
    let text = |text: &str| BindValue::Text(text.into());
    // Each is written often enough for a block, with what comes before it in the text, and what it changes.
    let alone = [
        ("a variable", "UPDATE stock SET {} WHERE id = ? AND found", None),
        ("a collation", "UPDATE stock SET {}, c = ? WHERE id = ?", Some(text("C"))),
    ];
    let together = [
        ("a result", "UPDATE stock SET {} WHERE id = ? RETURNING id", None),
        ("a comment", "/* first */ UPDATE stock SET {} WHERE id = ?", None),
        ("a delimiter", "UPDATE stock SET {}, area = ? WHERE id = ?", Some(text("(1,1),(0,0)"))),
        ("a domain", "UPDATE stock SET {}, s = ? WHERE id = ?", Some(BindValue::Integer(99))),
        ("an array", "UPDATE stock SET {}, list = ? WHERE id = ?", Some(text("{1,NULL,3}"))),
        ("an enum", "UPDATE stock SET {}, m = ? WHERE id = ?", Some(text("it's \"ok\""))),
        ("a uuid", "UPDATE stock SET {}, u = ? WHERE id = ?", Some(BindValue::Blob((0..16).collect()))),
        ("json", "UPDATE stock SET {}, j = ? WHERE id = ?", Some(BindValue::Json(r#"{"a": "\\ \""}"#.into()))),
        ("a comment behind", "UPDATE stock SET {} WHERE id = ? -- 'behind'", None),
        ("its own name", "UPDATE stock SET {} WHERE id = ? AND \"litepost at\" = 7", None),
    ];
    let cases = alone.iter().chain(&together);
    let seen = "seen = seen + (current_query() LIKE 'DO %')::int";
    for (id, (name, sql, value)) in (0..).zip(cases) {
        desk.values("INSERT INTO stock (id, k) VALUES (?, ?)", vec![BindValue::Integer(id), text(name)]);
        for _ in 0..16 {
            desk.values(&sql.replace("{}", seen), value.iter().cloned().chain([BindValue::Integer(id)]).collect());
        }
    }
    desk.drain_everything().await;
    let said = |seen: &str, cases: &[(&str, &str, Option<BindValue>)]| {
        cases.iter().fold(String::new(), |said, (name, ..)| said + name + ": " + seen + "\n")
    };
    let found = server.psql("SELECT k || ': ' || seen FROM stock ORDER BY id");
    assert_eq!(found.trim(), (said("0", &alone) + &said("16", &together)).trim());
    let values = "SELECT max(area::text), max(list::text), max(s), max(m::text), max(u::text), max(j::text) FROM stock";
    let (uuid, json) = ("00010203-0405-0607-0809-0a0b0c0d0e0f", r#"{"a": "\\ \""}"#);
    assert_eq!(server.psql(values).trim(), format!("(1,1),(0,0)|{{1,NULL,3}}|99|it's \"ok\"|{uuid}|{json}"));
    desk.verify();
}

/// `{NULL}` holds the text NULL where the server is set up so.
#[tokio::test(flavor = "multi_thread")]
async fn a_null_is_one_whatever_the_server_makes_of_it_in_an_array() {
    let server = Postgres::start_with(&["array_nulls=off"]);
    server.psql("CREATE TABLE stock (id bigint, t text)");
    let mut desk = desk("postgres", &server.url(), 500);
    for id in 0..9 {
        desk.values("INSERT INTO stock (id) VALUES (?)", vec![BindValue::Integer(id)]);
        desk.values("UPDATE stock SET t = ? WHERE id = ?", vec![BindValue::Null, BindValue::Integer(id)]);
    }
    desk.drain_everything().await;
    assert_eq!(server.psql("SELECT count(*), count(t) FROM stock").trim(), "9|0");
}

/// Columns have other types from one batch to the next, and the block's variables with them.
#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_changes_its_type_is_written_in_the_new_one() {
    let target = Target::Postgres(Postgres::start());
    target.sql(
        "CREATE TYPE mood AS ENUM ('good'); CREATE TABLE stock (n bigint, x text, m mood, together boolean);
         INSERT INTO stock SELECT generate_series(1, 9)",
    );
    let factory = factory(&target, "");
    let mut sink = factory.connect(&context(0, Lane::ONLY, 1, &[])).await.unwrap();
    let sql = "UPDATE stock SET x = ?, m = ?, together = current_query() LIKE 'DO %' WHERE n = ?";
    let event = |seq: i64| {
        let row = BindValue::Integer((seq - 1) % 9 + 1);
        let payload =
            Statement::new(sql, vec![BindValue::Integer(seq), BindValue::Text("good".into()), row]).to_payload();
        Event { kind: "sql".into(), ..Event::new(Seq(seq), &format!("id-{seq}"), "stock", &payload) }
    };
    let changes = [
        "SELECT 1",
        "ALTER TABLE stock ALTER x TYPE bigint USING x::bigint",
        "ALTER TABLE stock ALTER m TYPE text; DROP TYPE mood",
    ];
    let mut next = 1;
    for change in changes {
        target.sql(change);
        // The first batch finds the new types, and the second is a block again.
        for _ in 0..2 {
            let chunk = LogChunk::new((next..next + 18).map(event).collect());
            let events: Vec<_> = (0..chunk.events().len()).filter_map(|at| EventRef::new(&chunk, at)).collect();
            let batch = Batch { order: DeliveryOrder::InOrder, events, begin_until: None };
            assert_eq!(sink.deliver(&batch).await, vec![Outcome::Delivered; 18], "{change}");
            next += 18;
            assert_eq!(target.rows("SELECT DISTINCT x::bigint - n FROM stock"), (next - 10).to_string());
        }
        assert_eq!(target.rows("SELECT count(*) FROM stock WHERE together"), "9");
    }
}
