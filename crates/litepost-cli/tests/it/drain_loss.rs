//! `drain` succeeds only if a destination with a ledger was checked for a loss, by the command or by a relay.

use litepost_testkit::cli::Project;

const SECRETS: [(&str, &str); 1] = [("WAREHOUSE", "warehouse.sqlite")];

/// Each tenant has delivered one statement. Only a process with [`SECRETS`] can reach the destination.
fn delivered_tenants(count: usize) -> Project {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'tenants/*.db'\nretain = '7d'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\n\
         lanes = 2\nconnection.path = '${WAREHOUSE}'",
    );
    project.execute("warehouse.sqlite", "CREATE TABLE t (id)");
    std::fs::create_dir(project.path("tenants")).unwrap();
    for tenant in 0..count {
        project.good(&["migrate", "--database", &format!("tenants/{tenant}.db")]);
        enqueue(&project, tenant);
    }
    deliver(&project);
    project
}

fn enqueue(project: &Project, tenant: usize) {
    project.execute(
        &format!("tenants/{tenant}.db"),
        r#"INSERT INTO litepost_outbox (topic, type, payload) VALUES ('t', 'sql', '{"sql": "INSERT INTO t VALUES (1)"}')"#,
    );
}

fn deliver(project: &Project) {
    assert!(project.command(&["run", "--until-idle"]).envs(SECRETS).output().unwrap().status.success());
}

#[test]
fn an_unchecked_ledger_is_no_success() {
    let project = delivered_tenants(1);

    for flag in ["--dry-run", "--then-pause"] {
        let error = project.bad(1, &["drain", "shop.copy", "--timeout", "0.2", flag]);
        assert!(error.contains("was not checked for lost events") && error.contains("--no-loss-check"), "{error}");
    }
    assert_eq!(project.column::<i64>("tenants/0.db", "SELECT count(*) FROM litepost_pause"), [0]);
    project.good(&["drain", "shop.copy", "--no-loss-check"]);
}

#[test]
fn a_relay_checks_for_a_command_without_secrets() {
    // More than 16 files take turns, and are closed while they are idle.
    for tenant_count in [1, 18] {
        let project = delivered_tenants(tenant_count);
        project.execute("warehouse.sqlite", &format!("VACUUM INTO '{}'", project.path("backup.sqlite").display()));
        enqueue(&project, tenant_count - 1);
        let _relay = project.relay_with(&SECRETS);
        project.good(&["drain", "shop.copy", "--timeout", "60"]);

        let mut warehouse = project.database("warehouse.sqlite");
        warehouse.restore("main", project.path("backup.sqlite"), None::<fn(_)>).unwrap();
        let error = project.bad(1, &["drain", "shop.copy", "--timeout", "60"]);
        assert!(error.contains("--lost"), "{error}");
    }
}
