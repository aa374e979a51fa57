//! A configuration key has its effect, or `check` says that it has none.

use litepost_testkit::cli::Project;

const DATABASE: &str = "database = 'a.db'";
const PATTERN: &str = "database = 'a*.db'";
const DB_DIR: &str = "db_dir = 'data'";

// The starts of a destination's section.
const FILE: &str = "[app.a.sink.s]\ntype = 'file'\nconnection.path = 'out.jsonl'";
const WEBHOOK: &str = "[app.a.sink.s]\ntype = 'webhook'\nconnection.url = 'https://hooks.invalid/'";
const HANDLER: &str = "[app.a.sink.s]\ntype = 'handler'\nconnection.command = ['true']";
const SQLITE: &str = "[app.a.db.d]\ntype = 'sqlite'\nconnection.path = 'target.db'";
const WRITER: &str = "[app.a.db.d]\nwriter_class = 'writers:Writer'";
const REPLICA: &str = "[app.a.replica.r]\ntype = 'sqlite'\nconnection.path = 'replica.db'";

/// A project whose only warnings are about the keys.
fn migrated_project() -> Project {
    let project = Project::new();
    project.good(&["migrate", "--database", "a.db"]);
    project
}

/// The warnings for `[app.a]` with these lines, in which `;` separates keys. They must pass `--strict`.
fn warnings(project: &Project, lines: &[&str]) -> Vec<String> {
    project.configure(&format!("[app.a]\n{}\n", lines.join("\n").replace("; ", "\n")));
    let answer = project.litepost(&["check", "--strict", "--json"]);
    assert_eq!(answer.code, 0, "{lines:?}: {}", answer.stdout);

    let report = answer.json();
    let problems = report["problems"].as_array().unwrap();
    problems.iter().map(|problem| format!("{} ({})", problem["message"].as_str().unwrap(), problem["hint"])).collect()
}

/// Each case is an outbox, the app's keys, a destination, its keys, and the start of the only warning after `app.a.`.
fn assert_warnings(cases: &[[&str; 5]]) {
    let project = migrated_project();
    for [lines @ .., expected] in cases {
        let warnings = warnings(&project, lines);
        let is_expected = matches!(&warnings[..], [warning] if warning.starts_with(&format!("app.a.{expected}")));
        assert!(is_expected, "{lines:?} should give {expected:?}, but gives {warnings:?}");
    }
}

#[test]
fn check_warns_of_keys_that_the_layout_ignores() {
    assert_warnings(&[
        [DB_DIR, "", FILE, "max_pending = 5", "sink.s.max_pending has no effect"],
        [DB_DIR, "", FILE, "durable_reads = false", "sink.s.durable_reads has no effect"],
        [DB_DIR, "", SQLITE, "events_table = 'e'; cleanup_every = 5", "db.d.cleanup_every has no effect"],
        [DB_DIR, "", SQLITE, "events_table = 'e'; ordered_tables = true", "db.d.ordered_tables has no effect"],
        [DB_DIR, "retain = '7d'", FILE, "retain = '1d'", "sink.s.retain has no effect"],
        [DB_DIR, "retain_rows = 9", FILE, "retain_rows = 5", "sink.s.retain_rows has no effect"],
        [DATABASE, "", SQLITE, "tables = ['t']; retain_log_days = 7", "db.d.retain_log_days has no effect"],
        [DB_DIR, "", FILE, "priority = ['t']", "sink.s.priority gives no topic priority"],
        [DB_DIR, "", FILE, "topics = ['t', 'u']; rate_limit = 5", "sink.s.rate_limit counts for each table"],
        [PATTERN, "rate_limit = 5", FILE, "", "rate_limit counts for each file"],
        [DB_DIR, "", SQLITE, "tables = [{ name = 't', concurrency = 2 }]", "db.d.tables[0].concurrency has no effect"],
    ]);
}

#[test]
fn check_warns_of_keys_that_no_destination_uses() {
    let two_tables = "tables = ['t', { name = 'u', dedupe = 'none' }]";
    assert_warnings(&[
        [DATABASE, "dedupe = 'none'", FILE, "", "dedupe has no effect"],
        [DATABASE, "inject_outbox_seq = ['t']", SQLITE, "events_table = 'e'", "inject_outbox_seq has no effect"],
        [DATABASE, "lanes = 2", REPLICA, "", "lanes has no effect"],
        [DATABASE, "backoff_cap_minutes = 8", REPLICA, "", "backoff_cap_minutes has no effect"],
        [DATABASE, "changes_format = 'debezium'", FILE, "", "changes_format has no effect"],
        [DATABASE, "snapshot_after_gap = true", FILE, "", "snapshot_after_gap has no effect"],
        [DATABASE, "", SQLITE, "tables = ['t']; resend_in_doubt = true", "db.d.resend_in_doubt has no effect"],
        [DATABASE, "", SQLITE, two_tables, "db.d.tables[1].dedupe has no effect"],
        [DATABASE, "", SQLITE, "tables = [{ name = 't', auto_schema = false }]", "db.d.tables[0].auto_schema has no"],
        [DATABASE, "", SQLITE, "tables = ['t']; start = 'continue'", "db.d.start means \"earliest\""],
        [DATABASE, "", WEBHOOK, "batch_size = 100", "sink.s.batch_size forms no batches"],
        [DATABASE, "", HANDLER, "max_batch_bytes = '1KiB'", "sink.s.max_batch_bytes forms no batches"],
        [DATABASE, "", REPLICA, "time_zone = 'UTC'", "replica.r.time_zone has no effect"],
    ]);
}

#[test]
fn check_warns_of_names_that_select_nothing() {
    let other_table = "tables = ['u', { name = 't', inject_outbox_seq = ['u'] }]";
    assert_warnings(&[
        [DB_DIR, "inject_outbox_seq = ['ordres']", WRITER, "tables = ['orders']", "inject_outbox_seq lists \"ordres\""],
        [DB_DIR, "", WRITER, other_table, "db.d.tables[1].inject_outbox_seq lists \"u\""],
        [DATABASE, "", FILE, "topics = ['mail.*']; priority = ['sms']", "sink.s.priority has no effect"],
        [DATABASE, "", FILE, "topics = ['mail.a']; priority = ['mail.*']", "sink.s.priority gives no topic priority"],
        [DATABASE, "", REPLICA, "tables = ['t', 'u']; exclude = ['U']", "replica.r.tables lists \"u\""],
        [DATABASE, "", REPLICA, "tables = ['t']; types = { 'u.id' = 'text' }", "replica.r.types lists \"u.id\""],
    ]);
}

#[test]
fn check_warns_of_keys_that_another_key_cancels() {
    let python = "[app.a.sink.s]\ntype = 'handler'\nconnection.python = 'jobs:run'";
    let libsql = "[app.a.db.d]\ntype = 'libsql'\nconnection.url = 'libsql://db.invalid'\ntables = ['t']";
    assert_warnings(&[
        [DATABASE, "", FILE, "retry.max_age = '3d'", "sink.s.retry.max_age is usually not reached"],
        [DATABASE, "max_attempts = 1", FILE, "retry.max_age = '3d'", "sink.s.retry.max_age has no effect"],
        [DATABASE, "", FILE, "retry = { first = '10m', factor = 3 }", "sink.s.retry.factor has no effect"],
        [DATABASE, "on_dead = 'hold'", FILE, "ordering = 'none'", "on_dead has no effect"],
        [DATABASE, "ordering = 'strict'", FILE, "topics = ['t']; lanes = 2", "sink.s.lanes has no effect"],
        [DB_DIR, "ordering = 'strict'", HANDLER, "concurrency = 2", "sink.s.concurrency has no effect"],
        [DATABASE, "retain = 'never'; retain_rows = 5", FILE, "", "retain_rows has no effect"],
        [DATABASE, "", SQLITE, "tables = ['t']; dedupe = 'none'; retain_ledger = '1d'", "db.d.retain_ledger has no"],
        [DATABASE, "rate_limit = 5", FILE, "batch_size = 50", "sink.s.batch_size is never reached"],
        [DATABASE, "max_pending = 5", FILE, "flush_interval = 1", "sink.s.flush_interval has no effect"],
        [DATABASE, "table_flush_threshold = 1", FILE, "flush_interval = 1", "sink.s.flush_interval has no effect"],
        [DATABASE, "table_flush_threshold = 1", FILE, "table_max_wait = 1", "sink.s.table_max_wait has no effect"],
        [DATABASE, "table_max_wait = 0", FILE, "table_flush_threshold = 9", "sink.s.table_flush_threshold has no"],
        [DATABASE, "max_pending = 5", FILE, "table_flush_threshold = 9", "sink.s.table_flush_threshold is never"],
        [DATABASE, "timeout = 1", WEBHOOK, "connection.timeout_ms = 2000", "sink.s.connection.timeout_ms is never"],
        [DATABASE, "", libsql, "connection.batch_timeout_ms = 60000", "db.d.connection.batch_timeout_ms is never"],
        [DATABASE, "", libsql, "timeout = '1m'", "db.d.timeout gives a batch no more time"],
        [DATABASE, "", python, "connection.processes = 4", "sink.s.connection.processes is never reached"],
    ]);
}

#[test]
fn a_key_that_has_an_effect_somewhere_gets_no_warning() {
    let project = migrated_project();
    let quiet_configurations: [&[&str]; 12] = [
        &[DATABASE, "dedupe = 'none'; lanes = 2", REPLICA, FILE, SQLITE, "tables = ['t']"],
        &[DATABASE, "batch_size = 7", FILE, "batch_size = 9"],
        &[DATABASE, "timeout = '1m'; retain = '1d'", REPLICA],
        &[DATABASE, FILE, "rate_limit = 5; start = 2020-01-01T00:00:00Z"],
        &[DATABASE, FILE, "max_attempts = 'never'; retry.max_age = '3d'"],
        &[DATABASE, FILE, "retry.max_age = '1m'"],
        &[DATABASE, FILE, "topics = ['mail.*']; priority = ['*.urgent']; ordering = 'strict'; lanes = 2"],
        &[DATABASE, WEBHOOK, "connection.timeout_ms = 60000; batch_size = 1"],
        &[DB_DIR, "retain = '1d'; max_pending = 5", FILE, "retain = '7d'"],
        &[DB_DIR, WEBHOOK, "rate_limit = 5; connection.host_per_second = 5"],
        &[DB_DIR, WRITER, "tables = ['t', { name = 'u', rate_limit = 5, max_pending = 5 }]"],
        &[DB_DIR, "inject_outbox_seq = ['t']", WRITER, "tables = ['t', 'u']"],
    ];
    for lines in quiet_configurations {
        assert_eq!(warnings(&project, lines), [""; 0], "{lines:?}");
    }
}

#[test]
fn a_webhook_s_rate_limit_in_a_db_dir_names_the_shared_limit() {
    let warnings = warnings(&Project::new(), &[DB_DIR, WEBHOOK, "rate_limit = 5"]);
    assert!(warnings[0].contains("host_per_second"), "{warnings:?}");
}

#[test]
fn more_advice_than_is_shown_passes_strict() {
    let tables: Vec<String> = (0..201).map(|number| format!("{{ name = 't{number}', auto_schema = false }}")).collect();
    let warnings = warnings(&migrated_project(), &[DATABASE, SQLITE, &format!("tables = [{}]", tables.join(", "))]);
    assert!(warnings.last().unwrap().starts_with("1 more findings"), "{:?}", warnings.last());
}

#[test]
fn doctor_does_not_fail_for_an_unused_key() {
    let project = migrated_project();
    assert_eq!(warnings(&project, &[DATABASE, "dedupe = 'none'", FILE]).len(), 1);
    assert!(!project.litepost(&["doctor"]).says("dedupe"));
}

#[test]
fn a_file_of_a_db_dir_keeps_the_longest_retention_of_its_sinks() {
    let project = Project::new();
    let sink =
        |name: &str, keys: &str| format!("[app.a.sink.{name}]\ntype = 'file'\nconnection.path = '{name}'\n{keys}\n");
    let sinks = [
        sink("all", "topics = ['aged', 'counted', 'plain']\nretain = '0s'"),
        sink("by_age", "topics = ['age*']\nretain = '7d'"),
        sink("by_rows", "topics = ['counted']\nretain_rows = 3"),
    ];
    project.configure(&format!("[app.a]\n{DB_DIR}\n{}", sinks.concat()));
    project.good(&["migrate"]);

    let topics = ["aged", "counted", "plain"];
    let lines = topics.map(|topic| format!("{{\"topic\": \"{topic}\", \"payload\": 1}}\n").repeat(5));
    project.write("events.jsonl", lines.concat());
    project.good(&["enqueue", "--jsonl", "events.jsonl"]);
    project.good(&["run", "--until-idle"]);
    project.good(&["prune"]);

    let count_events =
        |topic| project.column::<i64>(&format!("data/{topic}.db"), "SELECT seq FROM litepost_outbox").len();
    assert_eq!(project.json_lines("all").len(), 15);
    // The newest row always stays.
    assert_eq!(topics.map(count_events), [5, 3, 1]);
}

#[cfg(all(unix, feature = "postgres"))]
#[test]
fn check_warns_of_durable_reads_in_postgresql() {
    let project = Project::new();
    let outbox = format!("database = 'postgres://app@/shop?host={}'", project.folder().display());
    let warnings = warnings(&project, &[&outbox, "durable_reads = false", FILE]);
    assert!(warnings[0].starts_with("app.a.durable_reads has no effect"), "{warnings:?}");
}

#[test]
fn check_refuses_two_sinks_that_give_an_event_to_the_same_handler() {
    let project = migrated_project();
    let second = HANDLER.replace("sink.s", "sink.slow");

    for (keys, second_keys, is_refused) in [
        ("", "topics = ['slow']", true),
        ("topics = ['jobs.*']", "topics = ['mail', '*.slow']; connection.cwd = './'", true),
        ("", "where = \"type = 'export'\"", true),
        ("where = \"payload ->> 'paid' = 'true'\"", "", true),
        ("topics = ['jobs']", "topics = ['slow']", false),
        ("topics = ['*.fast']", "topics = ['*.slow']", false),
        ("where = \"type <> 'export'\"", "where = \"type = 'export'\"", false),
        ("", "connection.cwd = 'other'", false),
        ("connection.env.REGION = 'eu'", "connection.env.REGION = 'us'", false),
    ] {
        let lines = [DATABASE, HANDLER, keys, &second, second_keys].join("\n").replace("; ", "\n");
        project.configure(&format!("[app.a]\n{lines}"));
        let answer = project.litepost(&["check"]);

        let has_error = answer.says("app.a.sink.slow has the same handler as app.a.sink.s,");
        assert_eq!((answer.code != 0, has_error), (is_refused, is_refused), "{keys}; {second_keys}: {answer:?}");
    }
    assert_eq!(warnings(&project, &[DATABASE, HANDLER, &second.replace("true", "false")]), [""; 0]);
}

#[test]
fn check_warns_if_flask_has_put_the_outbox_into_its_instance_folder() {
    let project = migrated_project();
    project.write("instance/a.db", "");
    assert_eq!(warnings(&project, &["database = 'sqlite:///a.db'", FILE]), [""; 0]);

    project.execute("instance/a.db", "PRAGMA journal_mode = WAL");
    project.good(&["migrate", "--database", "instance/a.db"]);
    let found = warnings(&project, &["database = 'sqlite:///a.db'", FILE]);
    assert!(matches!(&found[..], [warning] if warning.contains("instance/a.db has an outbox")), "{found:?}");
    assert_eq!(warnings(&project, &["database = 'instance/a.db'", FILE]), [""; 0]);
}
