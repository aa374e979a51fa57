//! A URL that selects a schema without an outbox, while another schema has one.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;

const CONFIG: &str = "[app.shop]\ndatabase = '${DATABASE_URL}'\n\
    [app.shop.sink.file]\ntype = 'file'\nconnection.path = 'events.jsonl'";

fn project_for(url: &str) -> Project {
    let mut project = Project::with_config(CONFIG);
    project.set_variable("DATABASE_URL", url);
    project
}

/// Creates an outbox with one event in `schema`, which is an SQL identifier.
fn create_outbox(server: &Postgres, schema: &str) {
    server.psql(&format!(
        "CREATE SCHEMA IF NOT EXISTS {schema}; SET search_path = {schema}; {}; \
         INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '1')",
        litepost_postgres::schema::ddl()
    ));
}

#[test]
fn commands_name_the_other_outbox_and_migrate_needs_a_schema() {
    let server = Postgres::start_with(&["fsync=off"]);
    create_outbox(&server, "litepost");
    let project = project_for(&server.url());

    for command in [
        "status",
        "preflight",
        "check --connect",
        "doctor",
        "verify",
        "run --until-idle",
        "enqueue --topic orders --payload 2",
        "tail",
        "dead list",
        "pause shop.file",
        "prune",
    ] {
        let answer = project.litepost(&command.split(' ').collect::<Vec<_>>());
        assert!(answer.code == 1 && answer.says("?schema=litepost"), "{command}: {answer:#?}");
        assert!(!answer.says("`litepost migrate"), "{command}: {answer:#?}");
    }

    // Unlike a relay, a producer needs the outbox only somewhere in its search path.
    let later_in_path = project_for(&format!("{}?options=-csearch_path%3Dpublic,litepost", server.url()));
    later_in_path.good(&["enqueue", "--topic", "orders", "--payload", "2"]);

    // A second outbox may be intended, so a relay waits for it.
    let mut relay = project.relay();
    relay.until_logged("?schema=litepost");
    assert!(project.bad(1, &["migrate"]).contains("?schema=litepost"));
    project.good(&["migrate", "--database", &format!("{}?schema=public", server.url())]);
    assert_eq!(project.litepost(&["migrate"]).stderr, "");

    project.good(&["enqueue", "--topic", "orders", "--id", "second", "--payload", "2"]);
    relay.until("the new outbox is delivered", |_| !project.json_lines("events.jsonl").is_empty());
    assert_eq!(project.json_lines("events.jsonl")[0]["id"], "second");
}

#[test]
fn the_named_parameter_selects_the_outbox() {
    let server = Postgres::start_with(&["fsync=off"]);
    // A schema with the role's name comes before `public`.
    server.psql("CREATE SCHEMA postgres");

    for schema in ["litepost", "\"Jobs & caf\u{e9}\"", "public"] {
        create_outbox(&server, schema);
        let error = project_for(&server.url()).bad(1, &["status"]);
        let (_, parameter) = error.lines().next().unwrap().rsplit_once(": ").unwrap();

        let project = project_for(&format!("{}{parameter}", server.url()));
        project.good(&["run", "--until-idle"]);
        assert_eq!(project.json_lines("events.jsonl").len(), 1, "{parameter}");
        server.psql(&format!("DROP SCHEMA {schema} CASCADE"));
    }
    assert!(project_for(&server.url()).bad(1, &["status"]).contains("run `litepost migrate`"));
}
