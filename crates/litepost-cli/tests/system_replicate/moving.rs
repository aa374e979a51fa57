//! What a move to PostgreSQL needs besides the rows: the right types, and the inbox.

use litepost_inbox::{Dialect, Inbox, InboxOptions};

use crate::site::{has, postgres, site};

#[test]
fn the_owner_can_correct_a_duration_after_the_cutover() {
    let project = site(
        "CREATE TABLE django_migrations (id integer PRIMARY KEY);
         CREATE TABLE team (id integer PRIMARY KEY);
         CREATE TABLE job (id integer PRIMARY KEY, team_id bigint REFERENCES team, after_id bigint REFERENCES job,
           took bigint NOT NULL DEFAULT 0);
         CREATE TABLE step (id integer PRIMARY KEY, job_id bigint REFERENCES job ON DELETE CASCADE);
         INSERT INTO team VALUES (1); INSERT INTO job VALUES (1, 1, NULL, 90000000); INSERT INTO step VALUES (1, 1)",
    );
    let server = postgres();
    server.psql("CREATE ROLE app LOGIN; ALTER DATABASE postgres OWNER TO app");
    let url = format!("postgres://app@127.0.0.1:{}/postgres", server.port());
    let run = |flags: &[&str]| project.output(0, &[&["replicate", "app.db", &url], flags].concat());
    for flags in [&["--dry-run"][..], &["--until-idle"], &["--dry-run"], &["--cutover", "--dry-run"]] {
        let output = run(flags);
        has(&output, &["note: if job.took is a DurationField", "--type job.took=interval"]);
        assert_eq!(output.matches("DurationField").count(), 1, "{output}");
    }
    has(&run(&["--cutover"]), &["note: if job.took is a DurationField", "alter its type"]);

    run(&["--type", "job.took=interval", "--overwrite", "--until-idle"]);
    assert!(!run(&["--cutover"]).contains("DurationField"));
    assert_eq!(server.psql("SELECT took FROM job JOIN step ON job_id = job.id"), "00:01:30");
    assert_eq!(server.psql("SELECT count(*) FROM pg_constraint WHERE contype = 'f' AND convalidated"), "3");
}

#[test]
fn a_dry_run_lists_what_does_not_fit_and_rounding_is_remembered() {
    let project = site(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, at DATETIME, height INT);
         INSERT INTO t VALUES (1, '2025-05-06 07:08:09.123456789', 172.5), (2, '2025-05-06 07:08:09.987654321', 180)",
    );
    let server = postgres();
    let url = server.url();
    let run = |code: i32, flags: &[&str]| project.output(code, &[&["replicate", "app.db", &url], flags].concat());
    has(&run(1, &["--dry-run"]), &["t.at, 2 rows: ", "--round permits this", "t.height, 1 row: ", "key 1: 172.5"]);
    run(0, &["--round", "--type", "t.height=numeric", "--dry-run"]);
    run(0, &["--round", "--type", "t.height=numeric", "--until-idle"]);
    project.execute("app.db", "UPDATE t SET height = 1 WHERE id = 2");
    run(0, &["--until-idle"]);
    run(0, &["--verify"]);
    assert_eq!(server.psql("SELECT at FROM t ORDER BY id"), "2025-05-06 07:08:09.123457\n2025-05-06 07:08:09.987654");
    has(&run(1, &["--new-selection", "--dry-run"]), &["--round permits this"]);
}

#[test]
fn a_django_decimal_keeps_the_15_digits_that_django_shows() {
    let project = site(
        "CREATE TABLE django_migrations (id integer PRIMARY KEY);
         CREATE TABLE t (id integer PRIMARY KEY, amount decimal, ratio real, n integer);
         INSERT INTO t VALUES (1, '1234567.1234567891', 1234567.1234567891, 3000000000)",
    );
    let server = postgres();
    server.psql("CREATE TABLE t (id serial PRIMARY KEY, amount numeric(30,10), ratio numeric(30,10), n integer)");
    let url = server.url();
    let command = |flags: &[&'static str]| [&["replicate", "app.db", &url], flags].concat();
    has(&project.litepost(&command(&["--dry-run"])).stdout, &["t.amount, 1 row: ", "--round permits this"]);
    has(&project.bad(1, &command(&["--round", "--until-idle"])), &["out of range", "in the target if the application"]);
    server.psql("ALTER TABLE t ALTER n TYPE bigint");
    project.good(&command(&["--until-idle"]));
    project.good(&command(&["--verify"]));
    assert_eq!(server.psql("SELECT amount, ratio FROM t"), "1234567.1234567900|1234567.1234567892");
    server.psql("UPDATE t SET amount = ratio");
    project.bad(1, &command(&["--verify"]));
}

#[test]
fn a_cutover_asks_for_the_value_of_a_sequence_that_no_column_uses() {
    let (server, project) = (postgres(), site("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (7)"));
    server.psql("CREATE TABLE t (id int PRIMARY KEY); CREATE SEQUENCE stream");
    let url = server.url();
    let command = |flags: &[&'static str]| [&["replicate", "app.db", &url], flags].concat();
    project.good(&command(&["--until-idle"]));
    for flags in [&["--cutover", "--dry-run"][..], &["--cutover"]] {
        let answer = project.litepost(&command(flags));
        assert_eq!(answer.code, 1, "{answer:#?}");
        has(&answer.stderr, &["no column uses: stream", "--sequence NAME=TABLE.COLUMN"]);
    }
    project.execute("app.db", "INSERT INTO t VALUES (8)");
    project.good(&command(&["--cutover", "--sequence", "stream=t.id"]));
    assert_eq!(server.psql("SELECT nextval('stream')"), "9");
}

#[test]
fn a_moved_outbox_takes_no_snapshot_and_asks_for_no_resume() {
    let (server, project) = (postgres(), site("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)"));
    let url = server.url();
    let config = "[app.shop]\ndatabase = 'app.db'\nchanges = ['t']\nchanges_format = 'debezium'\n\
        [app.shop.sink.file]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";
    project.configure(config);
    project.good(&["migrate"]);
    project.good(&["replicate", "app.db", &url, "--until-idle"]);
    project.good(&["run", "--until-idle"]);
    has(&project.good(&["replicate", "app.db", &url, "--cutover"]), &["moved the outbox"]);
    let status = project.good(&["status"]);
    assert!(status.contains("has moved to PostgreSQL") && !status.contains("litepost resume"), "{status}");
    for command in [&["resume", "shop.file"][..], &["migrate", "--snapshot", "t"]] {
        has(&project.bad(1, command), &["has moved to PostgreSQL", "set `database`"]);
    }
}

#[test]
fn the_error_for_an_untyped_column_names_its_cure() {
    let (server, project) =
        (postgres(), site("CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'a')"));
    let url = server.url();
    let command = ["replicate", "app.db", &url, "--until-idle"];
    project.execute("app.db", "INSERT INTO t VALUES (2, 7)");
    has(&project.bad(1, &command), &["table t, key 2, column v", "1 and '1'", "--type t.v=text"]);
    project.good(&[&command[..], &["--type", "t.v=text"]].concat());
    assert_eq!(server.psql("SELECT v FROM t ORDER BY id"), "a\n7");
}

#[test]
fn the_cutover_copies_the_inbox() {
    let (server, project) = (postgres(), site("CREATE TABLE t (id INTEGER PRIMARY KEY)"));
    let url = server.url();
    let inbox =
        Inbox::with_options("litepost_inbox", InboxOptions { digests: true, ..InboxOptions::default() }).unwrap();
    project.execute("app.db", &inbox.schema(Dialect::Sqlite));
    project.execute(
        "app.db",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
         INSERT INTO litepost_inbox SELECT 'it''s', i, 1700000000000 + i, iif(i = 7, x'00ff', NULL) FROM n",
    );
    let run = |flags: &[&str]| project.good(&[&["replicate", "app.db", &url], flags].concat());
    run(&["--until-idle"]);
    has(&run(&["--cutover", "--dry-run"]), &["would copy the inbox litepost_inbox"]);
    assert_eq!(server.psql("SELECT to_regclass('litepost_inbox')"), "");
    for _ in 0..2 {
        has(&run(&["--cutover"]), &["copied the inbox litepost_inbox"]);
        assert_eq!(server.psql("SELECT count(*), count(digest) FROM litepost_inbox"), "2000|1");
    }
    let marker = "SELECT scope, processed_at AT TIME ZONE 'UTC', encode(digest, 'hex') FROM litepost_inbox WHERE message_id = '7'";
    assert_eq!(server.psql(marker), "it's|2023-11-14 22:13:20.007|00ff");
}

#[test]
fn an_inbox_with_the_default_name_works_after_the_cutover() {
    let (server, project) = (postgres(), site(&Inbox::new("inbox").unwrap().schema(Dialect::Sqlite)));
    project.execute("app.db", "INSERT INTO inbox VALUES ('mail', 'old', 1700000000007)");
    let url = server.url();
    let run = |flag: &str| project.good(&["replicate", "app.db", &url, flag]);
    run("--until-idle");
    run("--verify");
    let cutover = run("--cutover");
    assert!(!cutover.contains("inbox"), "{cutover}");

    for id in ["old", "new"] {
        project.litepost(&["inbox", "claim", "--url", &url, "--scope", "mail", "--id", id, "--", "/bin/touch", id]);
    }
    assert_eq!(["old", "new"].map(|id| project.path(id).exists()), [false, true]);
    let times = "SELECT min(processed_at) AT TIME ZONE 'UTC', max(processed_at) > now() - interval '1 hour' FROM inbox";
    assert_eq!(server.psql(times), "2023-11-14 22:13:20.007|t");
}

#[test]
fn time_zones_are_remembered_and_every_start_names_excluded_values() {
    let project = site(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, starts DATETIME, made DATETIME, secret TEXT);
         INSERT INTO t VALUES (1, '2025-01-15 09:00:00', '2025-01-15 09:00:00', 'x')",
    );
    let server = postgres();
    server.psql("CREATE TABLE t (id serial PRIMARY KEY, starts timestamptz, made timestamptz, secret text)");
    let url = server.url();
    let run = |flags: &[&str]| project.output(0, &[&["replicate", "app.db", &url], flags].concat());
    for flag in ["--dry-run", "--until-idle"] {
        let output = run(&[flag]);
        has(&output, &["note: the times in t.starts, t.made have no offset"]);
        assert_eq!(output.matches("--time-zone").count(), 1, "{output}");
    }
    let hours = || {
        server.psql(
            "SELECT extract(hour FROM starts AT TIME ZONE 'UTC'), extract(hour FROM made AT TIME ZONE 'UTC') FROM t",
        )
    };
    run(&["--time-zone", "America/Chicago", "--time-zone", "t.made=UTC", "--until-idle"]);
    let output = run(&["--exclude", "t.secret", "--until-idle"]);
    has(&output, &["keeping --time-zone t.made=UTC", "note: column t.secret is left out now"]);
    server.psql("UPDATE t SET secret = 'earlier'");
    has(&run(&["--until-idle"]), &["keeping --time-zone t.made=UTC", r#"SET "secret" = NULL"#]);
    assert_eq!(hours(), "15|9");
    run(&["--verify"]);
    run(&["--new-selection", "--until-idle"]);
    assert_eq!(hours(), "9|9");
    let wrong = project.litepost(&["replicate", "app.db", &url, "--time-zone", "Chicago"]);
    assert!(wrong.code != 0 && wrong.says("is not a time zone"), "{wrong:#?}");
}
