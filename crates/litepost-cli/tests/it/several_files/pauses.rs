//! A pause of a pattern or a `db_dir` holds every file, also those that come later. One tenant's pause holds no other.

use litepost_testkit::cli::Project;

use super::{SINK, count, damage, enqueue_statement, words};

const CONFIG: &str = "[app.shop]\ndatabase = 'tenants/*.db'\n";

/// More tenants than a relay reads to find out that there is no pause.
fn opened_tenants() -> Project {
    let project = Project::with_config(&format!("{CONFIG}{SINK}"));
    std::fs::create_dir(project.path("tenants")).unwrap();
    for name in ["a", "b", "c", "d", "e"] {
        project.good(&["migrate", "--database", &format!("tenants/{name}.db")]);
    }
    project.good(&["run", "--until-idle"]);
    project
}

/// Creates a tenant with one event of the topic `mail` and one of `audit`.
fn sign_up(project: &Project, name: &str) {
    let file = format!("tenants/{name}.db");
    project.good(&["migrate", "--database", &file]);
    project.execute(&file, "INSERT INTO litepost_outbox (topic, payload) VALUES ('mail', '1'), ('audit', '2')");
}

fn deliver(project: &Project) -> usize {
    project.litepost(&["run", "--until-idle"]);
    project.json_lines("events.jsonl").len()
}

#[test]
fn a_pause_holds_unopened_and_later_tenants_until_it_is_resumed() {
    for (scope, unpaused_events) in [(&[][..], 0), (&["--topic", "mail"], 2)] {
        let project = opened_tenants();
        sign_up(&project, "before");
        project.good(&[&["pause", "shop.audit", "--reason", "rebuild"], scope].concat());
        sign_up(&project, "after");

        assert_eq!(deliver(&project), unpaused_events, "{scope:?}");
        assert_eq!(project.column::<String>("tenants/after.db", "SELECT reason FROM litepost_pause"), ["rebuild"]);

        project.good(&[&["resume", "shop.audit"], scope].concat());
        sign_up(&project, "last");
        assert_eq!(deliver(&project), 6, "{scope:?}");
    }
}

#[test]
fn resume_ends_the_pause_of_a_file_that_no_relay_has_opened() {
    let project = opened_tenants();
    sign_up(&project, "new");
    project.good(&["pause", "shop.audit"]);
    project.good(&["resume", "shop.audit"]);

    assert_eq!(deliver(&project), 2);
    assert!(project.bad(1, &["resume", "shop.audit"]).contains("no matching pause"));
}

#[test]
fn a_shared_pause_lasts_while_any_tenant_has_it_and_an_own_pause_never_spreads() {
    let project = opened_tenants();
    let in_file = |command: &str, name: &str| {
        project.good(&[command, "shop.audit", "--database", &format!("tenants/{name}.db")]);
    };
    project.good(&["pause", "shop.audit"]);
    for name in ["a", "b", "c", "d"] {
        in_file("resume", name);
    }
    sign_up(&project, "first");
    assert_eq!(deliver(&project), 0);

    in_file("resume", "e");
    in_file("resume", "first");
    in_file("pause", "a");
    sign_up(&project, "second");
    assert_eq!(deliver(&project), 4);
}

#[test]
fn a_pause_fails_if_a_file_stays_uncovered() {
    let project = opened_tenants();
    sign_up(&project, "new");
    project.bad(1, &words("pause shop.audit --database tenants/new.db"));

    damage(&project, "tenants/b.db");
    assert!(project.bad(1, &["pause", "shop.audit"]).contains("failed: tenants/b.db"));
    assert_eq!(count(&project, "tenants/e.db", "litepost_pause"), 1);
}

#[test]
fn a_pause_holds_a_table_whose_file_is_created_later() {
    let project = Project::with_config(
        "[app.shop]\ndb_dir = 'data'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['orders', 'lines']\n\
         connection.path = 'remote.sqlite'",
    );
    project.execute("remote.sqlite", "CREATE TABLE lines (id)");
    std::fs::create_dir(project.path("data")).unwrap();
    project.good(&["migrate", "--database", "data/orders.db"]);
    let mut relay = project.relay();
    relay.until("the table is registered", |_| count(&project, "data/orders.db", "litepost_cursor") > 0);
    project.good(&["pause", "shop.copy"]);

    project.good(&["migrate", "--database", "data/lines.db"]);
    enqueue_statement(&project, "data/lines.db", "lines", "INSERT INTO lines VALUES (1)");
    relay.until("the new table is registered", |_| count(&project, "data/lines.db", "litepost_cursor") > 0);
    assert_eq!(count(&project, "data/lines.db", "litepost_pause"), 1);

    project.good(&["resume", "shop.copy"]);
    relay.until("the statement arrives", |_| count(&project, "remote.sqlite", "lines") == 1);
}
