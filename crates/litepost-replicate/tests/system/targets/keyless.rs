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
