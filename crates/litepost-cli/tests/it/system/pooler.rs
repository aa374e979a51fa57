//! The commands that connect to PostgreSQL, through a PgBouncer that other clients use too.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::{PgBouncer, Postgres};

#[test]
fn no_command_leaves_session_state_in_the_pool() {
    let (project, server) = (Project::new(), Postgres::start());
    let pooler = PgBouncer::start_busy(&server);
    let url = pooler.url();
    server.psql(&format!(
        "CREATE TABLE stock (id bigint); {}",
        project.good(&["inbox", "schema", "--dialect", "postgres"])
    ));
    project.configure(&format!(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'postgres'\ntables = ['stock']\nconnection.url = '{url}'\n"
        ));
    project.good(&["migrate", "--database", "shop.db"]);
    let event = r#"INSERT INTO litepost_outbox (topic, type, payload)
        VALUES ('stock', 'sql', '{"sql": "INSERT INTO stock VALUES (?)", "args": [7]}')"#;
    project.execute("shop.db", event);
    let keywords =
        format!("host=127.0.0.1 port={} user=postgres sslmode=allow target_session_attrs=primary", pooler.port());
    for command in [
        &["check", "--connect"][..],
        &["run", "--until-idle"],
        &["verify", "--remote"],
        &["check", "--connect"],
        &["inbox", "claim", "--url", &url, "--scope", "s", "--id", "1"],
        &["inbox", "status", "--url", &keywords],
        &["inbox", "clean", "--url", &url, "--retention", "0s", "--redelivery", "0s"],
    ] {
        project.good(command);
        assert_eq!(pooler.session_state(), [""; 0], "{command:?}");
    }
    assert_eq!(server.psql("SELECT id, (SELECT count(*) FROM inbox) FROM stock"), "7|0");
    let with_options = format!("{url}?options=-c%20search_path%3Dother");
    let refused = project.bad(2, &["inbox", "status", "--url", &with_options]);
    assert!(refused.contains("search_path"), "{refused}");
}
