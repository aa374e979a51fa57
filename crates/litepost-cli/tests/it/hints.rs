//! Suggested commands can be pasted, and act only on the file that their problem names.

use litepost_testkit::cli::Project;

use crate::incidents::Site;
use crate::incidents::remedies::{REMEDIES, Remedy, paste, suggested};
use crate::incidents::tenant::Tenant;

const SINK: &str = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\non_dead = 'hold'\nmax_attempts = 1\n\
                    connection = { path = 'copy.sqlite', create = true }\n";

/// Registers `shop.copy` in the files `0.db`, `1.db` and so on.
fn tenants(count: usize) -> Project {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = '*.db'\n{SINK}"));
    for index in 0..count {
        project.good(&["migrate", "--database", &format!("{index}.db")]);
    }
    project.good(&["run", "--until-idle"]);
    project
}

fn enqueue(project: &Project, file: &str, sql: &str) {
    let payload = serde_json::json!({ "sql": sql }).to_string();
    project.good(&["enqueue", "--database", file, "--topic", "t", "--type", "sql", "--payload", &payload]);
}

#[test]
fn only_the_same_pause_of_all_files_has_one_command() {
    const RESUME_ALL: &str = "`litepost resume shop.copy`";
    let project = tenants(7);
    project.good(&["pause", "shop.copy"]);
    let status = project.good(&["status"]);
    assert!(status.contains(RESUME_ALL) && !status.contains("--database"), "{status}");
    for selection in ["[01].db", "0.db"] {
        let status = project.good(&["status", "--json", "--database", selection]);
        assert!(!status.contains(RESUME_ALL) && status.contains("resume shop.copy --database 0.db`"), "{status}");
    }

    project.good(&["resume", "shop.copy", "--database", "6.db"]);
    project.good(&["pause", "shop.copy", "--database", "6.db", "--reason", "suspended"]);
    let status = project.good(&["status"]);
    assert_eq!(status.matches("`litepost resume shop.copy --database").count(), 5, "{status}");
    assert!(!status.contains(RESUME_ALL) && status.contains("2 more files have this problem"), "{status}");
    assert!(project.good(&["status", "--database", "[56].db"]).contains("(reason: suspended)"));
}

#[test]
fn the_skip_of_a_stuck_row_leaves_it_pending_at_another_destination() {
    let project = tenants(2);
    let copy = project.database("copy.sqlite");
    copy.execute_batch("CREATE TABLE t (n CHECK (n)); INSERT INTO t VALUES (1)").unwrap();
    let retrying = SINK.replace("max_attempts = 1", "max_attempts = 100");
    let other = "[app.shop.sink.log]\ntype = 'stdout'\ntopics = ['t']";
    project.configure(&format!("[app.shop]\ndatabase = '*.db'\n{retrying}{other}"));
    project.good(&["run", "--until-idle"]);
    project.good(&["pause", "shop.log"]);
    enqueue(&project, "1.db", "UPDATE t SET n = 0");
    project.bad(1, &["run", "--until-idle"]);

    let status = project.good(&["status"]);
    assert!(status.contains("has 1 failing event; in 1.db, topic t is blocked"), "{status}");
    paste(&project, suggested(&status, "skip"));

    project.good(&["resume", "shop.log"]);
    assert!(project.litepost(&["run", "--until-idle"]).stdout.contains("UPDATE t"));
}

#[test]
fn only_a_row_without_a_key_makes_its_table_stuck() {
    let project = tenants(1);
    project.execute("copy.sqlite", "CREATE TABLE t (n CHECK (n))");
    let retrying = SINK.replace("max_attempts = 1", "max_attempts = 100");
    project.configure(&format!("[app.shop]\ndatabase = '0.db'\n{retrying}"));
    let payload = r#"{"sql": "INSERT INTO t VALUES (0)"}"#;
    project.good(&["enqueue", "--topic", "t", "--key", "a", "--type", "sql", "--payload", payload]);
    project.bad(1, &["run", "--until-idle"]);

    let status = project.good(&["status"]);
    assert!(status.contains("has 1 blocked key: CHECK") && !status.contains("stuck"), "{status}");
    assert!(status.contains("; it is retried automatically, and `litepost blocked` shows its attempts"), "{status}");
    assert_eq!(project.json(&["status"])["stuck"][0]["position"], 1);

    enqueue(&project, "0.db", "INSERT INTO t VALUES (0)");
    project.bad(1, &["run", "--until-idle"]);
    let status = project.good(&["status"]);
    assert!(status.contains("table t is stuck at row 2") && !status.contains("row 1"), "{status}");
}

#[test]
fn reports_of_a_held_table_name_its_file_and_blame_no_row() {
    let project = tenants(2);
    project.execute("copy.sqlite", "CREATE TABLE t (n CHECK (n))");
    enqueue(&project, "1.db", "INSERT INTO t VALUES (0)");
    enqueue(&project, "1.db", "INSERT INTO t VALUES (1)");
    project.bad(1, &["run", "--until-idle"]);

    for (command, line) in [
        (&["status"][..], "1.db: shop.copy: table t is held behind a dead letter: CHECK"),
        (&["drain", "shop.copy"], "1.db: shop.copy: 1 event is paused or held"),
        (&["dead", "replay", "--all"], "1.db: replayed dead letter 1"),
        (&["skip", "shop.copy", "--lost"], "1.db: nothing to accept"),
    ] {
        let answer = project.litepost(command);
        assert!(answer.says(line) && !answer.says("row 2"), "{answer:?}");
    }
}

#[test]
fn the_dashboard_ranks_an_outage_above_a_dead_letter() {
    let project = tenants(1);
    project.execute("copy.sqlite", "CREATE TABLE t (n CHECK (n))");
    let missing = "[app.shop.db.missing]\ntype = 'sqlite'\ntables = ['u']\nconnection.path = 'absent/missing.sqlite'";
    project.configure(&format!("[app.shop]\ndatabase = '0.db'\n{SINK}{missing}"));
    enqueue(&project, "0.db", "INSERT INTO t VALUES (0)");
    project.good(&["enqueue", "--topic", "u", "--type", "sql", "--payload", r#"{"sql": "DELETE FROM u"}"#]);

    let outage =
        r#"<ul class="problems"><li class="notice bad"><div><strong>shop.missing: the destination is unavailable"#;
    let dead_letter = r#"<li class="notice warn"><div><strong>shop.copy: the destination has 1 dead letter"#;
    let mut relay = project.relay();
    relay.until("the outage is listed first", |relay| {
        let (_, page) = relay.get("/");
        page.contains(outage) && page.contains(dead_letter)
    });
}

#[test]
fn drain_reports_a_file_that_awaits_its_turn() {
    let project = tenants(2);
    enqueue(&project, "1.db", "DELETE FROM t");
    let drain = || project.bad(1, &["drain", "shop.copy", "--timeout", "0.01"]);
    assert!(drain().contains("no relay delivers"));

    let writer = project.database("1.db");
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let mut relay = project.relay();
    relay.until("drain names the file", |_| drain().contains("1.db: shop.copy waits for its turn"));
}

#[test]
fn the_summary_of_a_db_dir_names_each_file() {
    let project = Project::with_config(&format!("[app.shop]\ndb_dir = 'data'\n{SINK}"));
    project.good(&["enqueue", "--topic", "t", "--type", "sql", "--payload", r#"{"sql": "DELETE FROM t"}"#]);
    let answer = project.litepost(&["run", "--until-idle"]);
    assert!(answer.says("data/t.db: shop.copy: 0 delivered"), "{answer:?}");
}

#[test]
fn a_removed_destination_is_forgotten_in_all_files() {
    let project = tenants(2);
    project.configure("[app.shop]\ndatabase = '*.db'\n[app.shop.sink.log]\ntype = 'stdout'\n");

    paste(&project, suggested(&project.good(&["status"]), "forget"));
    assert!(!project.good(&["status"]).contains("shop.copy"));
}

mod system {
    use super::*;

    /// Checks a remedy in the first of `files`, each with its table. The second has the same incident, and a third has none.
    fn check(remedy: &Remedy, config_name: &str, app_keys: &str, files: &[(&str, &str)]) {
        let project = Project::new();
        for (file, _) in files {
            std::fs::create_dir_all(project.path(file).parent().unwrap()).unwrap();
            project.good(&["migrate", "--create", &format!("--database={file}")]);
        }

        let configure = |text: &str| {
            let text = text.replace("['t']", if files[0].1 == "t" { "['t', 'u']" } else { "['u', 'v']" });
            project.write(config_name, format!("[app.shop]\nretain = '1h'\n{app_keys}\n{text}"));
        };
        let command = |arguments: &[&str]| {
            let mut command = project.command(arguments);
            if config_name != "litepost.toml" && !arguments.iter().any(|word| word.starts_with("--database")) {
                command.args(["--config", config_name]);
            }
            command
        };
        let site = Site { project: &project, command: &command, configure: &configure };

        let mut tenants =
            files.iter().zip(1..).map(|(&(file, table), id)| Tenant { site: &site, file: Some(file), table, id });
        remedy.check(&tenants.next().unwrap(), tenants.next().as_ref());
    }

    /// The tests of PostgreSQL check other remedies for a single outbox.
    #[test]
    fn a_remedy_for_one_file_keeps_the_configuration() {
        for remedy in REMEDIES.iter().filter(|remedy| ["dead replay", "fast-forward"].contains(&remedy.command)) {
            check(remedy, "my shop.toml", "database = 'shop.db'", &[("shop.db", "t")]);
        }
    }

    #[test]
    fn each_remedy_leaves_another_tenant_untouched() {
        let files = [("-tenants/a's `x`.db", "t"), ("-tenants/b.db", "t"), ("-tenants/c.db", "t")];
        for remedy in &REMEDIES {
            check(remedy, "my shop.toml", "database = '-tenants/*.db'", &files);
        }
    }

    /// These commands read the configuration, or select a table.
    #[test]
    fn a_skip_leaves_another_table_untouched() {
        for remedy in REMEDIES.iter().filter(|remedy| ["skip", "skip shop.copy --lost"].contains(&remedy.command)) {
            check(remedy, "litepost.toml", "db_dir = 'data'", &[("data/u.db", "u"), ("data/v.db", "v")]);
        }
    }
}
