//! After a destination's restore, every report suggests the same commands, and they work when pasted.

use litepost_testkit::cli::Project;

use crate::incidents::remedies::suggested;

const TARGET: &str =
    "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['orders', 'lines']\nconnection.path = 'copy.sqlite'\n";
const SCHEMA: &str = "CREATE TABLE orders (id); CREATE TABLE lines (order_id);
    CREATE TRIGGER cascade AFTER DELETE ON orders BEGIN DELETE FROM lines WHERE order_id = old.id; END";

fn project_with_target(app_keys: &str) -> Project {
    let project = Project::new();
    let is_db_dir = app_keys.contains("db_dir");
    let table_order = if is_db_dir { "ordered_tables = true" } else { "" };
    project.configure(&format!("[app.shop]\n{app_keys}\n{TARGET}{table_order}"));
    project.execute("copy.sqlite", SCHEMA);

    if !is_db_dir {
        project.good(&["migrate", "--create"]);
    }
    project
}

fn enqueue(project: &Project, table: &str, sql: &str) {
    let payload = serde_json::json!({ "sql": sql }).to_string();
    project.good(&["enqueue", "--topic", table, "--key", "k", "--type", "sql", "--payload", &payload]);
}

/// Delivers the orders 1 and 2, three statements each, and restores the destination to the state between them.
fn lose_second_order(project: &Project) {
    for id in [1, 2] {
        std::fs::copy(project.path("copy.sqlite"), project.path("backup")).unwrap();
        enqueue(project, "orders", &format!("DELETE FROM orders WHERE id = {id}"));
        enqueue(project, "orders", &format!("INSERT INTO orders VALUES ({id})"));
        enqueue(project, "lines", &format!("INSERT INTO lines VALUES ({id})"));
        project.good(&["run", "--until-idle"]);
        project.execute("copy.sqlite", "PRAGMA wal_checkpoint(TRUNCATE)");
    }

    project.good(&["prune"]);
    std::fs::copy(project.path("backup"), project.path("copy.sqlite")).unwrap();
}

fn paste(project: &Project, command: &str) {
    let answer = project.script(command);
    assert_eq!(answer.code, 0, "{command}: {answer:?}");
}

/// What the commands that ask the destination report, before a relay has noticed the loss.
fn remote_reports(project: &Project) -> [String; 2] {
    [project.litepost(&["verify", "--remote"]).stdout, project.bad(1, &["drain", "shop.copy"])]
}

fn lines(project: &Project) -> Vec<i64> {
    project.column("copy.sqlite", "SELECT order_id FROM lines ORDER BY 1")
}

#[test]
fn where_and_check_name_the_file_that_their_commands_are_about() {
    let project = project_with_target("db_dir = 'data'\nretain = '1h'");
    lose_second_order(&project);
    enqueue(&project, "lines", "INSERT INTO lines VALUES (3)");
    project.litepost(&["run", "--until-idle"]);
    let report = project.good(&["where", "--seq", "3"]);
    assert!(report.contains("`litepost skip shop.copy --lost --database data/lines.db`"), "{report}");

    project.execute("data/lines.db", &format!("VACUUM INTO '{}'", project.path("copy").display()));
    for suffix in ["-wal", "-shm"] {
        let _ = std::fs::remove_file(project.path(&format!("data/lines.db{suffix}")));
    }
    std::fs::rename(project.path("copy"), project.path("data/lines.db")).unwrap();
    assert_eq!(suggested(&project.bad(1, &["check"]), "adopt"), "litepost adopt --database data/lines.db");
}

#[test]
fn the_rewind_for_a_db_dir_covers_all_tables() {
    const REWIND: &str = "litepost rewind shop.copy --lost";
    let project = project_with_target("db_dir = 'data'\nretain = '1h'");
    lose_second_order(&project);

    let mut reports = Vec::from(remote_reports(&project));
    let mut relay = project.relay();
    relay.until("both tables stop", |_| project.good(&["status"]).matches(" has stopped: ").count() == 2);
    reports.extend([relay.get("/api/status").1, relay.get("/ready").1, relay.log()]);
    relay.stop("TERM");
    for selection in [&[][..], &["--db-dir", "data"], &["--database", "data/lines.db"]] {
        reports.push(project.good(&[&["status"], selection].concat()));
    }
    reports.push(project.litepost(&["run", "--until-idle", "--json"]).stdout);

    for report in &reports {
        assert!(report.contains(&format!("`{REWIND}`")) && !report.contains(&format!("{REWIND} ")), "{report}");
        assert!(report.contains("`litepost skip shop.copy --lost --database data/"), "{report}");
    }
    let status = project.good(&["status", "--config", "litepost.toml"]);
    assert_eq!(suggested(&status, "rewind"), format!("{REWIND} --config litepost.toml"));

    paste(&project, REWIND);
    project.good(&["run", "--until-idle"]);
    assert_eq!(lines(&project), [1, 2]);
}

#[test]
fn the_rewind_after_pruning_starts_at_the_oldest_event() {
    const REWIND: &str = "litepost rewind shop.copy --lost --to seq:6";
    let project = project_with_target("database = 'shop.db'");
    lose_second_order(&project);
    for report in remote_reports(&project) {
        assert_eq!(suggested(&report, "rewind"), REWIND);
    }
    assert!(project.litepost(&["verify", "--remote", "--json"]).says(REWIND));
    assert_eq!(suggested(&project.bad(1, &["rewind", "shop.copy", "--lost"]), "rewind"), REWIND);
    project.bad(1, &["run", "--until-idle"]);

    let status = project.good(&["status"]);
    assert_eq!(suggested(&status, "rewind"), REWIND);

    // The hint stays valid, although the newest event is no longer the one that it names.
    enqueue(&project, "lines", "INSERT INTO lines VALUES (3)");
    project.litepost(&["prune"]);
    paste(&project, suggested(&status, "rewind"));
    project.good(&["run", "--until-idle"]);
    assert_eq!(lines(&project), [1, 2, 3]);
}

#[test]
fn a_pruned_table_of_a_db_dir_gets_no_rewind() {
    let project = project_with_target("db_dir = 'data'");
    lose_second_order(&project);
    for report in remote_reports(&project).into_iter().chain([project.bad(1, &["rewind", "shop.copy", "--lost"])]) {
        assert!(report.contains("events before 4 are pruned") && !report.contains("--to"), "{report}");
    }
    project.bad(1, &["run", "--until-idle"]);

    let status = project.good(&["status", "--database", "data/orders.db"]);
    assert!(status.contains("events before 4 are pruned") && !status.contains("rewind"), "{status}");
    assert_eq!(suggested(&status, "skip"), "litepost skip shop.copy --lost --database data/orders.db");
    paste(&project, suggested(&status, "skip"));
}
