//! Whose a target table is, and how it follows the source's schema.

use super::{App, Server};

pub(super) fn unusual_names_work(server: &Server) {
    let long = "n".repeat(70);
    let app = App::new(
        server,
        &format!(
            "CREATE TABLE \"or\"\"d`er'\" (\"select\" INTEGER PRIMARY KEY, \"a b?\" TEXT, xmin INT, {long} INT, twice INT AS (xmin * 2));
             INSERT INTO \"or\"\"d`er'\" VALUES (1, 'x', 2, 3), (2, 'y', 0, 0)"
        ),
    );
    app.sync("");
    app.sync("UPDATE \"or\"\"d`er'\" SET xmin = 4; DELETE FROM \"or\"\"d`er'\" WHERE \"select\" = 2");
    assert_eq!(server.sql("SELECT * FROM \"or\"\"d`er'\""), "1|x|4|3|8");
    app.assert_verified();
    if !server.is_sqlite() {
        assert!(app.refusal(&format!("ALTER TABLE \"or\"\"d`er'\" ADD {long}2 INT")).contains("would both be named"));
    }
}

pub(super) fn foreign_tables_need_permission(server: &Server) {
    const THEIRS: &str = "CREATE TABLE theirs (id INTEGER PRIMARY KEY, n INT); INSERT INTO theirs VALUES (9, 9)";
    const OURS: &str = "CREATE TABLE theirs (id INTEGER PRIMARY KEY, n INT); INSERT INTO theirs VALUES (1, 1)";
    let mut app = App::new(server, OURS);
    app.sync("");
    assert!(App::new(server, OURS).refusal("").contains("replica of another database"));
    server.sql(&format!("DROP TABLE theirs; {THEIRS}"));
    assert!(app.refusal("UPDATE theirs SET n = 2").contains("did not create it"));
    assert_eq!(server.sql("SELECT * FROM theirs"), "9|9");
    app.options.overwrite = true;
    app.sync("");
    assert_eq!(server.sql("SELECT * FROM theirs"), "1|2");
    server.sql("DROP TABLE theirs");
    app.sync("");
    assert_eq!(server.sql("SELECT * FROM theirs"), "1|2");
    if server.is_mysql() {
        server.sql("ALTER TABLE theirs ENGINE = MyISAM");
        assert!(app.refusal("").contains("not a table with transactions"));
    }
}

pub(super) fn an_empty_table_keeps_its_constraints(server: &Server) {
    server.sql(
        "CREATE TABLE team (id INT PRIMARY KEY, place INT UNIQUE, size INT CHECK (size < 100));
         CREATE TABLE member (id INT PRIMARY KEY, team_id INT, FOREIGN KEY (team_id) REFERENCES team (id) ON DELETE CASCADE)",
    );
    let app = App::new(
        server,
        "CREATE TABLE team (id INTEGER PRIMARY KEY, place INT, size INT); INSERT INTO team VALUES (1, 1, 5), (2, 2, 5);
         CREATE TABLE member (id INTEGER PRIMARY KEY, team_id INT); INSERT INTO member VALUES (1, 1), (2, 2)",
    );
    app.sync("");
    app.db.execute_batch("UPDATE team SET place = 3 - place").unwrap();
    app.replication().replicator().unwrap().rows_per_read(1).catch_up().unwrap();
    assert_eq!(server.sql("SELECT team.id, place FROM team JOIN member ON team_id = team.id ORDER BY 1"), "1|2\n2|1");
    if !matches!(server, Server::Libsql(..)) {
        assert!(app.unfit("UPDATE team SET size = 50 * id").starts_with("team 2 "));
    }
    app.sync("UPDATE team SET size = 6");
    app.assert_verified();
}

pub(super) fn schema_changes_follow_and_drop_nothing(server: &Server) {
    let rebuild = |columns: &str, values: &str| {
        format!(
            "CREATE TABLE fresh ({columns}); INSERT INTO fresh SELECT {values} FROM item; DROP TABLE item; ALTER TABLE fresh RENAME TO item"
        )
    };
    let mut app = App::new(
        server,
        "CREATE TABLE item (id INTEGER PRIMARY KEY, code INT, old TEXT NOT NULL); INSERT INTO item VALUES (1, 10, 'x'), (2, 20, 'y');
         CREATE TABLE obsolete (id INTEGER PRIMARY KEY); INSERT INTO obsolete VALUES (1)",
    );
    app.sync("");
    app.sync("ALTER TABLE item ADD added INT DEFAULT 5; ALTER TABLE item DROP old; DROP TABLE obsolete");
    app.sync("INSERT INTO item VALUES (3, 30, 6); UPDATE item SET added = 4 WHERE id = 1");
    assert_eq!(server.sql("SELECT id, old, added FROM item ORDER BY id"), "1|x|4\n2|y|5\n3||6");
    app.sync(&rebuild("id INTEGER PRIMARY KEY, code TEXT, added INT", "id, 'c' || code, added"));
    assert_eq!(server.sql("SELECT id, code, old FROM item ORDER BY id"), "1|c10|x\n2|c20|y\n3|c30|");
    app.sync(&rebuild("id INT, code TEXT, added INT, PRIMARY KEY (code, added)", "NULL, code, added"));
    app.sync("INSERT INTO item VALUES (NULL, 'c10', 9)");
    assert_eq!(server.sql("SELECT code, added, id FROM item ORDER BY 1, 2"), "c10|4|\nc10|9|\nc20|5|\nc30|6|");
    assert_eq!(server.sql("SELECT count(*) FROM obsolete"), "1");
    app.assert_verified();
    app.options.drop_removed = true;
    app.sync("");
    assert_eq!(server.sql("SELECT * FROM item WHERE code = 'c30'"), "|c30|6");
    assert!(server.refuses("SELECT count(*) FROM obsolete"));
    assert_eq!(app.replication().plan().unwrap().statements, [""; 0]);
}

pub(super) fn rows_evicted_unseen_are_deleted(server: &Server) {
    let app = App::new(server, "CREATE TABLE seats (id INTEGER PRIMARY KEY, n INT); INSERT INTO seats VALUES (1, 7)");
    app.sync("");
    app.sync("CREATE UNIQUE INDEX one ON seats (n); REPLACE INTO seats VALUES (2, 7); DROP INDEX one");
    assert_eq!(server.sql("SELECT id FROM seats"), "2");
}
