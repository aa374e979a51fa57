//! Real migrations by Django and Alembic while their database is replicated.

use crate::site::{has, postgres, python, query, site};

#[test]
fn a_django_application_is_migrated_while_replicating_and_then_moves_to_postgres() {
    let (server, project) = (postgres(), site(""));
    let (url, port) = (server.url(), server.port().to_string());
    let on_sqlite = |steps: &[&str]| python(&project, "django_site/manage.py", steps, &[]);
    let on_postgres = |steps: &[&str]| python(&project, "django_site/manage.py", steps, &[("POSTGRES_PORT", &port)]);
    on_sqlite(&["install"]);
    // In SQLite, a DurationField is an ordinary bigint.
    let types = ["--type=shop_order.delay=interval", "--round", "--type=shop_order.total=numeric(12,2)"];
    let command = [&["replicate", "app.db", &url, "--drop-removed"], &types[..]].concat();
    let mut running = project.start(&command);
    running.until_logged("following changes");

    let expected = on_sqlite(&["evolve", "dump"]);
    has(
        &expected,
        &["auth.User", "sessions.Session", "contenttypes.ContentType", "shop.Review", "Decimal('1234567.89')"],
    );
    // The last row is written after the rebuilds, so only new triggers or a new copy can bring it.
    let last = "SELECT count(*) FROM shop_order WHERE to_jsonb(shop_order) ->> 'comment' = 'after the migration'";
    running.until("the migrated tables arrive", |_| server.psql(last) == "1");
    project.good(&["replicate", "app.db", &url, "--verify"]);
    project.good(&["replicate", "app.db", &url, "--cutover"]);
    project.good(&["replicate", "app.db", &url, "--remove"]);
    assert_eq!(running.wait().code(), Some(0), "{}", running.log());

    assert_eq!(on_postgres(&["dump", "carry_on"]), expected);
}

#[test]
fn alembic_rebuilds_tables_while_they_are_replicated() {
    let (server, project) = (postgres(), site(""));
    let url = server.url();
    python(&project, "alembic_batch.py", &["install"], &[]);
    let mut running = project.start(&["replicate", "app.db", &url]);
    running.until_logged("following changes");

    python(&project, "alembic_batch.py", &["upgrade"], &[]);
    running.until("the last row arrives", |_| server.psql("SELECT count(*) FROM account WHERE id = 5") == "1");
    let rows = "SELECT id, login, plan, credit FROM account ORDER BY id";
    assert_eq!(query(&project, "app.db", rows), "1|ada|pro|7\n4|dee|free|0\n5|cy|free|1");
    assert_eq!(server.psql(rows), query(&project, "app.db", rows));
    project.good(&["replicate", "app.db", &url, "--verify"]);
}

/// Superset declares its UUIDs like this.
#[test]
fn the_error_for_a_blob_in_a_numeric_column_names_an_option_that_works() {
    let server = postgres();
    for (table, bytes, sql_type) in [("dashboards", 16, "uuid"), ("files", 20, "bytea")] {
        let project = site(&format!(
            "CREATE TABLE {table} (id INTEGER PRIMARY KEY, ref NUMERIC(16)); INSERT INTO {table} VALUES (1, randomblob({bytes}))"
        ));
        let replicate = |flags: &[&str]| {
            project.litepost(&[&["replicate", "app.db", &server.url(), "--name", table], flags].concat())
        };
        let option = format!("{table}.ref={sql_type}");
        for mode in ["--dry-run", "--until-idle"] {
            let answer = replicate(&[mode]);
            assert!(answer.code == 1 && answer.says(&format!("; use --type {option}")), "{answer:#?}");
        }
        assert_eq!(replicate(&["--until-idle", "--type", &option]).code, 0);
        assert_eq!(server.psql(&format!("SELECT pg_typeof(ref) FROM {table}")), sql_type);
    }
}
