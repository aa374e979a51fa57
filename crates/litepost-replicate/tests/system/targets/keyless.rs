//! Tables without a primary key arrive, and have no key of litepost's after the cutover.

use super::{App, Server};

fn source(prefix: &str) -> String {
    format!(
        "CREATE TABLE {prefix}_heap (a INT, b TEXT); CREATE TABLE {prefix}_login (name VARCHAR(9) UNIQUE, n INT);
         INSERT INTO {prefix}_heap VALUES (1, 'x'), (1, 'x'), (1, 'x'), (NULL, NULL);
         INSERT INTO {prefix}_login VALUES ('ann', 1), ('bob', 2)"
    )
}

fn follow_and_cut_over(server: &Server, prefix: &str) {
    let (heap, login) = (format!("{prefix}_heap"), format!("{prefix}_login"));
    let app = App::new(server, &source(prefix));
    app.sync("");
    app.sync(&format!("DELETE FROM {heap} WHERE rowid = 1; UPDATE {login} SET name = 'cy' WHERE n = 2"));
    app.sync(&format!("VACUUM; UPDATE {heap} SET a = 2 WHERE rowid = 3; REPLACE INTO {login} VALUES ('ann', 3)"));
    app.assert_verified();
    for _ in 0..2 {
        assert_eq!(app.replication().cutover(false).unwrap().untranslated, [""; 0]);
        app.assert_verified();
    }
    assert_eq!(server.sql(&format!("SELECT * FROM {heap} ORDER BY a")), "1|x\n1|x\n2|");
    server.sql(&format!("INSERT INTO {heap} VALUES (1, 'x'); INSERT INTO {login} VALUES (NULL, 4), (NULL, 4)"));
    assert!(server.refuses(&format!("INSERT INTO {login} VALUES ('cy', 5)")));
    let found = app.replication().verify().unwrap().tables;
    assert_eq!(found.iter().map(|table| (table.missing, table.extra)).collect::<Vec<_>>(), [(0, 1), (0, 2)]);
}

pub(super) fn in_new_tables(server: &Server) {
    follow_and_cut_over(server, "made");
}

pub(super) fn in_the_applications_tables(server: &Server) {
    server.sql("CREATE TABLE own_heap (a INT, b TEXT); CREATE TABLE own_login (name VARCHAR(9) UNIQUE, n INT)");
    if server.is_mysql() {
        server.sql("ALTER TABLE own_login MODIFY name VARCHAR(9) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin");
    }
    follow_and_cut_over(server, "own");
}

pub(super) fn on_a_server_that_requires_keys(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE tagged (post INT NOT NULL, tag INT NOT NULL, UNIQUE (post, tag)); INSERT INTO tagged VALUES (1, 1);
         CREATE TABLE line (n INT); CREATE INDEX by_n ON line (n); INSERT INTO line VALUES (5), (5)",
    );
    app.sync("");
    for dry_run in [true, false] {
        let cutover = app.replication().cutover(dry_run).unwrap();
        assert_eq!((cutover.untranslated.len(), cutover.notes.len()), (0, 1), "{cutover:?}");
    }
    app.assert_verified();
    server.sql("INSERT INTO line VALUES (5); INSERT INTO tagged VALUES (1, 2)");
    assert_eq!(server.sql("SELECT * FROM line"), "5\n5\n5");
    assert!(server.refuses("INSERT INTO tagged VALUES (1, 2)"));
}

pub(super) fn keys_with_a_collation_of_the_application(server: &Server) {
    let mut app = App::new(server, "");
    app.db.create_collation("FOLDED", |one, other| one.to_lowercase().cmp(&other.to_lowercase())).unwrap();
    let create = "CREATE TABLE setting (name VARCHAR(20) COLLATE FOLDED NOT NULL PRIMARY KEY, n INT, wide TEXT, other COLLATE FOLDED);
        INSERT INTO setting (name, n) VALUES ('a', 1), ('B', 2), ('É', 3);
        CREATE TABLE alias (name TEXT COLLATE FOLDED NOT NULL UNIQUE); INSERT INTO alias VALUES ('x');
        CREATE TABLE compact (name TEXT COLLATE FOLDED PRIMARY KEY) WITHOUT ROWID";
    assert!(app.refusal(create).contains("the table compact"));
    app.options.exclude.insert("compact".into());
    app.sync("");
    app.sync("UPDATE setting SET n = 4 WHERE name = 'b'; REPLACE INTO setting (name, n) VALUES ('é', 5); REPLACE INTO alias VALUES ('X')");
    // After a schema change, the rows are counted too.
    app.sync("CREATE INDEX by_setting_n ON setting (n); DELETE FROM setting WHERE name = 'A'");
    assert_eq!(server.sql("SELECT name, n FROM setting ORDER BY n"), "B|4\né|5");
    app.assert_verified();
    let omitted = app.replication().cutover(false).unwrap().untranslated.join("\n");
    assert!(omitted.contains("the collation FOLDED of setting.name"), "{omitted}");
    assert!(server.refuses("INSERT INTO setting (name) VALUES ('B')"));
    server.sql("INSERT INTO setting VALUES ('c', 6, NULL, NULL)");
}
