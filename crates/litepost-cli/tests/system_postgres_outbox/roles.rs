//! Commands that connect with another role than the configuration's.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;

const EVENTS: &str = "SELECT 't', '{}' FROM generate_series(1, 5)";

fn url_of(server: &Postgres, role: &str) -> String {
    format!("postgres://{role}@127.0.0.1:{}/postgres", server.port())
}

/// An outbox of `role` in `schema`, with five delivered events that its configuration retains.
fn retained_events(server: &Postgres, role: &str, schema: &str) -> Project {
    let project = Project::with_config(&format!(
        "[app.shop]\ndatabase = '{}'\nretain = '7d'\n[app.shop.sink.file]\ntype = 'file'\nconnection.path = 'events.jsonl'",
        url_of(server, role)
    ));
    project.good(&["migrate", "--database", &format!("{}?schema={schema}", url_of(server, role))]);
    server.psql(&format!("INSERT INTO {schema}.litepost_outbox (topic, payload) {EVENTS}"));
    project.good(&["run", "--until-idle"]);
    project
}

#[test]
fn prune_applies_the_configuration_to_the_same_outbox_only() {
    let server = Postgres::start_with(&["fsync=off"]);
    server.psql("CREATE ROLE ops SUPERUSER LOGIN; CREATE ROLE blog LOGIN; CREATE SCHEMA AUTHORIZATION blog");
    let stored = |schema: &str| server.psql(&format!("SELECT count(*) FROM {schema}.litepost_log"));
    retained_events(&server, "blog", "blog");
    let project = retained_events(&server, "postgres", "public");

    assert_eq!(project.bad(0, &["prune", "--database", &url_of(&server, "ops")]), "");
    assert_eq!(stored("public"), "5");

    let warning = project.bad(0, &["prune", "--database", &url_of(&server, "blog")]);
    assert!(
        warning.contains("the settings of litepost.toml do not apply") && warning.contains("has stored"),
        "{warning}"
    );
    assert_eq!([stored("public"), stored("blog")], ["5", "5"]);

    project.good(&["prune", "--now", "--database", &url_of(&server, "blog")]);
    assert_eq!([stored("public"), stored("blog")], ["5", "1"]);
}

#[test]
fn enqueue_needs_one_connection_and_only_a_producers_rights() {
    let server =
        Postgres::start_with(&["fsync=off", "logging_collector=on", "log_filename=server.log", "log_connections=on"]);
    let project = retained_events(&server, "postgres", "public");
    server.psql("CREATE ROLE producer LOGIN; GRANT INSERT, SELECT ON litepost_outbox TO producer");

    project.good(&["enqueue", "--database", &url_of(&server, "producer"), "--topic", "t", "--payload", "{}"]);

    let read_log = || server.psql("SELECT pg_read_file('log/server.log')");
    server.psql("DO $$ BEGIN RAISE LOG 'the command has ended'; END $$");
    litepost_testkit::until("the log is complete", || read_log().contains("the command has ended"));
    let log = read_log();
    assert!(log.matches("authorized: user=producer").count() == 1 && !log.contains("permission denied"), "{log}");
}
