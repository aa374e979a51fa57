//! A source whose index has lost a page write, as after a power cut.

use litepost_testkit::cli::{Answer, Project};

use crate::site::{has, query};

fn replicate(project: &Project, flags: &[&str]) -> Answer {
    project.litepost(&[&["replicate", "app.db", "copy.db"], flags].concat())
}

/// Runs `sql`, and then puts back what the only page of `index` was before.
fn lose_index_write(project: &Project, index: &str, sql: &str, meanwhile: impl FnOnce()) {
    let page_sql =
        format!("SELECT rootpage FROM sqlite_schema WHERE name = '{index}' UNION ALL SELECT * FROM pragma_page_size");
    let [page_number, page_size] = project.column::<u32>("app.db", &page_sql)[..] else { panic!("no index {index}") };
    let page = ((page_number - 1) * page_size) as usize..(page_number * page_size) as usize;
    let read_file = || {
        query(project, "app.db", "PRAGMA wal_checkpoint(TRUNCATE)");
        std::fs::read(project.path("app.db")).unwrap()
    };

    let earlier_file = read_file();
    project.execute("app.db", sql);
    meanwhile();

    let mut file = read_file();
    file[page.clone()].copy_from_slice(&earlier_file[page]);
    project.write("app.db", file);
}

/// A replicated table `t` with two rows.
fn replicated(journal_mode: &str, definition: &str) -> Project {
    let project = Project::new();
    let rows = "INSERT INTO t VALUES ('a', 1, 'x'), ('b', 2, 'y')";
    project.execute("app.db", &format!("PRAGMA journal_mode = {journal_mode}; {definition}; {rows}"));
    assert_eq!(replicate(&project, &["--until-idle"]).code, 0);
    project
}

#[test]
fn a_damaged_key_index_loses_no_row() {
    const INSERT: &str = "INSERT INTO t VALUES ('c', 3, 'z')";
    for (journal_mode, definition, lost_write) in [
        ("WAL", "CREATE TABLE t (k TEXT PRIMARY KEY COLLATE NOCASE, n INTEGER, v TEXT)", INSERT),
        (
            "WAL",
            "CREATE TABLE t (k TEXT, n INTEGER, v TEXT, PRIMARY KEY (n DESC, k))",
            "UPDATE t SET n = 3 WHERE n = 2",
        ),
        ("WAL", "CREATE TABLE t (k TEXT NOT NULL UNIQUE, n INTEGER, v TEXT)", INSERT),
        ("DELETE", "CREATE TABLE t (k TEXT PRIMARY KEY, n INTEGER, v TEXT)", INSERT),
    ] {
        let project = replicated(journal_mode, definition);
        let catch_up = || assert_eq!(replicate(&project, &["--until-idle"]).code, 0);
        lose_index_write(&project, "sqlite_autoindex_t_1", lost_write, catch_up);
        let rows_in = |file| query(&project, file, "SELECT k, n, v FROM t NOT INDEXED ORDER BY v");

        let mut hint = String::new();
        for flags in [&["--verify"][..], &["--cutover", "--dry-run"], &["--repair"], &["--cutover"]] {
            let answer = replicate(&project, flags);
            // Without WAL, only a fence or a repair justifies the long read.
            let is_checked = journal_mode == "WAL" || matches!(flags, ["--repair" | "--cutover"]);
            assert_eq!(answer.says("damaged index"), is_checked, "{definition} {answer:#?}");
            assert!(answer.code == 1 || !is_checked, "{definition} {answer:#?}");
            assert_eq!(rows_in("copy.db"), rows_in("app.db"));
            hint = answer.stderr;
        }

        has(&hint, &["back up", "--repair"]);
        project.execute("app.db", hint.split('`').nth(1).unwrap());
        project.execute("app.db", "UPDATE t SET v = v || ' is still writable'");
        for flag in ["--repair", "--cutover"] {
            assert_eq!(replicate(&project, &[flag]).code, 0);
        }
        assert_eq!(rows_in("copy.db"), rows_in("app.db"));
    }
}

#[test]
fn a_damaged_index_that_is_not_read_stops_no_cutover() {
    let definition = "CREATE TABLE t (k TEXT, n INTEGER, v TEXT, PRIMARY KEY (k, n)); CREATE INDEX by_k ON t (k)";
    let project = replicated("WAL", definition);
    lose_index_write(&project, "by_k", "INSERT INTO t VALUES ('c', 3, 'z')", || {});

    assert_eq!(replicate(&project, &["--cutover"]).code, 0);
    assert_eq!(query(&project, "copy.db", "SELECT count(*) FROM t"), "3");
}
