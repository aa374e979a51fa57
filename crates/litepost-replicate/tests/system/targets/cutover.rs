//! After the cutover the target enforces what the source did.

use super::{App, Server};

const SHOP: &str = "
    CREATE TABLE customer (id INTEGER PRIMARY KEY AUTOINCREMENT, email VARCHAR(80) NOT NULL UNIQUE, active BOOL NOT NULL DEFAULT 1,
      note TEXT DEFAULT 'it''s', joined DATETIME DEFAULT CURRENT_TIMESTAMP, CHECK (active IN (0, 1)), CHECK (email GLOB '*@*'));
    CREATE TABLE purchase (id INTEGER PRIMARY KEY, customer_id INT REFERENCES customer ON DELETE CASCADE, amount INT CHECK (amount > 0),
      twice INT AS (amount * 2));
    CREATE INDEX by_note ON customer (note DESC);
    CREATE UNIQUE INDEX one_active ON customer (lower(note)) WHERE active = 1;
    CREATE UNIQUE INDEX one_email ON customer (lower(email));
    CREATE VIEW everyone AS SELECT * FROM customer;
    INSERT INTO customer (id, email, note) VALUES (0, 'z@x', 'z'), (1, 'a@x', 'a'), (40, 'gone@x', 'g');
    DELETE FROM customer WHERE id = 40;
    INSERT INTO purchase VALUES (1, 1, 5)";

pub(super) fn the_application_can_take_over(server: &Server) {
    let app = App::new(server, SHOP);
    app.sync("");
    let predicted = app.replication().cutover(true).unwrap();
    assert!(!predicted.statements.is_empty());
    let mut expected = vec!["view everyone"];
    expected.extend((!server.is_sqlite()).then_some("CHECK (email GLOB '*@*') on customer"));
    expected.extend(server.is_mysql().then_some("unique index one_active on customer"));
    let lacks_expressions = matches!(server, Server::MySql(server) if !server.is_mysql());
    expected.extend(lacks_expressions.then_some("unique index one_email on customer"));
    expected.sort_unstable();
    for round in 0..2 {
        let untranslated = app.replication().cutover(false).unwrap().untranslated;
        let mut named: Vec<&str> = untranslated.iter().map(|line| line.split(": ").next().unwrap()).collect();
        named.sort_unstable();
        assert_eq!(named, expected, "{untranslated:?}");
        if round == 0 {
            assert_eq!(predicted.untranslated, untranslated);
            app.assert_verified();
            server.sql("INSERT INTO customer (email) VALUES ('b@x')");
        }
    }
    server.sql("INSERT INTO customer (email, note) VALUES ('c@x', 'c'); INSERT INTO purchase (customer_id, amount) VALUES (41, 4)");
    assert_eq!(
        server.sql("SELECT id, note FROM customer WHERE active AND joined > '2020-01-01' ORDER BY id"),
        "0|z\n1|a\n41|it's\n42|c"
    );
    for violation in [
        "INSERT INTO customer (email, note) VALUES ('a@x', 'n')",
        "INSERT INTO customer (email, note) VALUES (NULL, 'n')",
        "INSERT INTO purchase (customer_id, amount) VALUES (99, 1)",
        "INSERT INTO purchase (customer_id, amount) VALUES (1, 0)",
    ] {
        assert!(server.refuses(violation), "{violation}");
    }
    assert_eq!(server.refuses("INSERT INTO customer (email, note) VALUES ('d@x', 'C')"), !server.is_mysql());
    server.sql("DELETE FROM customer WHERE id = 1");
    assert!(
        app.db.execute_batch("INSERT INTO purchase VALUES (2, 1, 99)").unwrap_err().to_string().contains("cutover")
    );
    assert!(app.refusal("ALTER TABLE purchase ADD late INT").contains("cutover"));
    assert_eq!(server.sql("SELECT id, twice FROM purchase"), "2|8");
}

pub(super) fn long_text_keeps_its_defaults_and_uniqueness(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE page (id INTEGER PRIMARY KEY, site INT NOT NULL DEFAULT 1, url TEXT, state VARCHAR(9) NOT NULL DEFAULT 'né',
           UNIQUE (site, url))",
    );
    app.sync("");
    for _ in 0..2 {
        assert_eq!(app.replication().cutover(false).unwrap().untranslated, [""; 0]);
    }
    let insert = |end: &str| format!("INSERT INTO page (url) VALUES ('{}{end}')", "x".repeat(1_000));
    server.sql(&format!("{}; {}; INSERT INTO page (url) VALUES (NULL), (NULL)", insert("a"), insert("A")));
    assert!(server.refuses(&insert("a")) && server.refuses("INSERT INTO page (state) VALUES (NULL)"));
    assert_eq!(server.sql("SELECT count(*), max(state) FROM page"), "4|né");
}

pub(super) fn defaults_are_kept_and_dropped_data_is_named(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE score (id INTEGER PRIMARY KEY, mean FLOAT NOT NULL DEFAULT '0.5', tries INT DEFAULT '3.0', word TEXT DEFAULT bare,
           card TEXT); CREATE TABLE token (id INTEGER PRIMARY KEY)",
    );
    app.sync("");
    app.sync("ALTER TABLE score DROP card; DROP TABLE token");
    let done = app.replication().cutover(false).unwrap();
    let named: Vec<&str> = done.notes.iter().map(|note| note.split(" is ").next().unwrap()).collect();
    assert_eq!((named, done.untranslated.len()), (vec!["table token", "column score.card"], 0), "{done:?}");
    server.sql("INSERT INTO score (id) VALUES (1)");
    assert_eq!(server.sql("SELECT mean, tries, word FROM score"), "0.5|3|bare");
}

pub(super) fn rows_without_a_parent_are_reported(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE shelf (id INTEGER PRIMARY KEY); CREATE TABLE book (id INTEGER PRIMARY KEY, shelf INT REFERENCES shelf);
         CREATE TABLE lamp (id INTEGER PRIMARY KEY, shelf INT REFERENCES shelf);
         INSERT INTO book VALUES (1, 5), (2, 6); INSERT INTO lamp VALUES (1, NULL)",
    );
    app.sync("");
    let untranslated = app.replication().cutover(false).unwrap().untranslated;
    assert_eq!(untranslated.len(), usize::from(!server.is_sqlite()), "{untranslated:?}");
    assert!(
        untranslated.iter().all(|line| line.starts_with("checking existing rows against the foreign key from book"))
    );
}

/// Active Record dumps an identity column as one without a default.
pub(super) fn rails_gets_serial_keys(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE ar_internal_metadata (key varchar NOT NULL PRIMARY KEY, value varchar);
         CREATE TABLE tags (id integer PRIMARY KEY AUTOINCREMENT NOT NULL); INSERT INTO tags VALUES (7)",
    );
    app.sync("");
    for _ in 0..2 {
        assert_eq!(app.replication().cutover(false).unwrap().untranslated, [""; 0]);
        server.sql("INSERT INTO tags DEFAULT VALUES");
    }
    assert_eq!(server.sql("SELECT id FROM tags ORDER BY id"), "7\n8\n9");
    let default = "SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = 'tags'::regclass";
    assert_eq!(server.sql(default), "nextval('tags_id_seq'::regclass)");
}

/// The schema is what Django writes for SQLite.
pub(super) fn django_gets_its_types_and_constraints(server: &Server) {
    let mut app = App::new(
        server,
        r#"CREATE TABLE "django_migrations" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "applied" datetime NOT NULL);
        CREATE TABLE "shop_order" ("id" char(32) NOT NULL PRIMARY KEY, "at" datetime NOT NULL, "total" decimal NOT NULL, "took" bigint,
          "data" text NOT NULL CHECK ((JSON_VALID("data") OR "data" IS NULL)), "ip" char(39), "name" varchar(9) NOT NULL,
          "parent_id" char(32) REFERENCES "shop_order" ("id") DEFERRABLE INITIALLY DEFERRED,
          CONSTRAINT "positive" CHECK ("total" >= '0'), CONSTRAINT "one_name" UNIQUE ("name", "ip"));
        CREATE UNIQUE INDEX "shop_order_at_uniq" ON "shop_order" ("at", "name");
        INSERT INTO shop_order VALUES ('550e8400e29b41d4a716446655440000', '2024-03-10 02:30:00.000100', '10.50', 90000000001,
          '{"b": [1e2], "a": null}', '::ffff:1.2.3.4', 'x', '00000000000000000000000000000001')"#,
    );
    app.options.types.insert("shop_order.took".into(), "interval".into());
    app.options.types.insert("shop_order.total".into(), "numeric(9,1)".into());
    app.sync("");
    app.assert_verified();
    assert_eq!(
        server.sql("SELECT id, at, total, took, data, ip FROM shop_order"),
        r#"550e8400-e29b-41d4-a716-446655440000|2024-03-10 02:30:00.0001+00|10.5|25:00:00.000001|{"a": null, "b": [100]}|::ffff:1.2.3.4"#
    );
    assert!(app.unfit(r#"UPDATE shop_order SET data = '{"a": 1, "a": 2}'"#).ends_with(" data"));
    app.sync("UPDATE shop_order SET data = '{}'");
    let untranslated = app.replication().cutover(false).unwrap().untranslated;
    assert!(matches!(&untranslated[..], [orphan] if orphan.starts_with("checking existing rows")), "{untranslated:?}");
    assert_eq!(
        server.sql(
            "SELECT conname, contype, condeferred FROM pg_constraint WHERE conrelid = 'shop_order'::regclass ORDER BY 1"
        ),
        "one_name|u|f\npositive|c|f\nshop_order_at_uniq|u|f\nshop_order_parent_id_fkey|f|t\nshop_order_pkey|p|f"
    );
}

pub(super) fn the_dry_run_names_the_indexes_that_fail(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE link (id INTEGER PRIMARY KEY, address TEXT, packed TEXT, a TEXT, b TEXT, c TEXT, d TEXT, e TEXT);
         CREATE UNIQUE INDEX one_address ON link (address); CREATE INDEX by_packed ON link (packed);
         CREATE INDEX by_all ON link (a, b, c, d, e);
         INSERT INTO link (address, packed) VALUES ('short', ''), (hex(randomblob(2000)), hex(zeroblob(2000)))",
    );
    app.sync("");
    app.db.execute_batch("UPDATE link SET a = 'late'").unwrap();
    assert_eq!(app.replication().cutover(true).unwrap().notes.join("").contains("latest changes"), !server.is_sqlite());
    app.sync("");
    let named = |dry_run: bool| {
        let cutover = app.replication().cutover(dry_run).unwrap();
        assert_eq!(cutover.notes, [""; 0]);
        cutover.untranslated.iter().map(|line| line.split(": ").next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    // PostgreSQL limits the size of a value after compression, and MySQL that of the columns.
    let expected = match server {
        Server::Postgres(_) => vec!["unique index one_address on link"],
        Server::MySql(_) => vec!["index by_all on link"],
        _ => Vec::new(),
    };
    assert_eq!(named(true), expected);
    assert_eq!(named(false), expected);
}

pub(super) fn a_migration_of_only_the_source_is_noticed(server: &Server) {
    // The source remembers a migration whose file was deleted.
    let schema =
        "CREATE TABLE schema_migrations (version text PRIMARY KEY); INSERT INTO schema_migrations VALUES ('2');
        CREATE TABLE alembic_version (version_num text PRIMARY KEY); INSERT INTO alembic_version VALUES ('a')";
    server.sql(schema);
    let app = App::new(
        server,
        &format!("{schema}; INSERT INTO schema_migrations VALUES ('1'); CREATE TABLE plan (id INTEGER PRIMARY KEY)"),
    );
    let warnings = || app.replication().cutover(true).unwrap().obstacles.len();
    app.sync("");
    assert_eq!(warnings(), 0);
    let migration =
        |n: u8| format!("INSERT INTO schema_migrations VALUES ('{n}'); UPDATE alembic_version SET version_num = '{n}'");
    for n in [3, 4] {
        app.sync(&migration(n));
        assert_eq!(warnings(), 2, "migration {n}");
        server.sql(&migration(n));
        assert_eq!(warnings(), 0, "migration {n}");
    }
    app.sync(&migration(5));
    assert!(app.replication().cutover(false).unwrap_err().to_string().contains("has migrated"));
    server.sql("DROP TABLE schema_migrations, alembic_version");
}
