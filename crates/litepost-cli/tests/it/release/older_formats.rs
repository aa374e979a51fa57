//! An outbox of 0.1.0 or 0.1.1 takes events, and can be backed up and restored. Everything else asks for `litepost migrate`.

use litepost_testkit::FORMAT_1;
use litepost_testkit::cli::Project;

use super::data::{deliver, ids};
use super::{format_1, installation};

const SINK: &str = "[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'events.jsonl'\n";

/// Checks that the commands refuse the project's outbox, and returns the relay's refusal.
pub(super) fn assert_refused(project: &Project) -> String {
    for command in [&["status"][..], &["verify"], &["prune", "--now"], &["preflight"], &["doctor"]] {
        let answer = project.litepost(command);
        assert!(answer.code == 1 && answer.says("schema version") && answer.says("`litepost migrate"), "{answer:#?}");
    }
    project.bad(1, &["run", "--until-idle"])
}

/// Runs the `litepost migrate` that `message` suggests.
pub(super) fn paste_hint(project: &Project, message: &str) {
    let command = message.split('`').find(|part| part.starts_with("litepost migrate"));
    let answer = project.script(command.unwrap_or_else(|| panic!("no hint in {message}")));
    assert!(answer.code == 0 && answer.says("upgraded from schema version"), "{answer:#?}");
}

/// Checks that the commands refuse `database` and leave it unchanged, and then follows their hint.
pub(super) fn refuse_and_migrate(project: &Project, database: &str) {
    let before = contents(project, database);
    let refusal = assert_refused(project);
    assert!(contents(project, database) == before, "a refusal has changed {database}");
    paste_hint(project, &refusal);
}

/// The file's bytes, with its WAL written back.
fn contents(project: &Project, database: &str) -> Vec<u8> {
    project.execute(database, "PRAGMA wal_checkpoint(TRUNCATE)");
    std::fs::read(project.path(database)).unwrap()
}

fn format_of(project: &Project, database: &str) -> u32 {
    project.column(database, "SELECT max(version) FROM litepost_schema")[0]
}

/// Creates an outbox as a framework migration from `litepost schema` of 0.1.0 does, and writes one event.
fn create_format_1(project: &Project, database: &str, id: &str) {
    project.execute(database, &format!("PRAGMA journal_mode = WAL; {FORMAT_1}"));
    project.good(&["enqueue", "--database", database, "--topic", "orders", "--id", id, "--payload", "{}"]);
}

#[test]
fn a_backup_keeps_its_format_and_is_restored_in_the_current_one() {
    for (project, format) in [(format_1(), 1), (installation("0.1.1/sqlite-outbox"), 2)] {
        project.good(&["backup", "--database", "shop.db", "backup.db"]);
        let backup = contents(&project, "backup.db");

        project.good(&["restore", "backup.db", "--database", "shop.db", "--replace"]);
        assert!(contents(&project, "backup.db") == backup, "the backup has changed");
        assert_eq!([format_of(&project, "backup.db"), format_of(&project, "shop.db")], [format, 3]);

        project.good(&["verify"]);
        deliver(&project);
        assert_eq!(ids(&project, "orders"), ["order-1", "order-2", "order-3", "order-4", "binary"]);
    }
}

#[test]
fn enqueue_writes_to_every_format_without_upgrading_it() {
    for (project, format) in [(format_1(), 1), (installation("0.1.1/sqlite-outbox"), 2)] {
        litepost::schema::set_max_pending(&mut project.database("shop.db"), Some(1_000)).unwrap();
        project.good(&["enqueue", "--topic", "orders", "--id", "command", "--payload", &"x".repeat(2_000)]);
        let mut outbox = litepost::Outbox::open(project.path("shop.db")).unwrap();
        outbox.enqueue(&litepost::NewEvent::new("orders", "{}").id("library")).unwrap();
        assert_eq!(format_of(&project, "shop.db"), format);

        project.good(&["migrate"]);
        deliver(&project);
        assert_eq!(ids(&project, "orders")[5..], ["command", "library"]);
    }
}

#[test]
fn an_old_tenant_stops_only_itself_and_resumes_without_a_restart() {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = 'tenants/*.db'\n{SINK}"));
    project.good(&["migrate", "--database", "tenants/new.db"]);
    project.good(&["enqueue", "--database", "tenants/new.db", "--topic", "orders", "--id", "new", "--payload", "{}"]);
    create_format_1(&project, "tenants/an old one.db", "old");

    let mut relay = project.relay();
    relay.until_logged("`litepost migrate");
    relay.until("the other tenant is delivered", |_| ids(&project, "orders") == ["new"]);
    assert!(project.output(1, &["preflight"]).contains("an old one.db: needs `litepost migrate`"));

    // A pause that cannot cover the old file says so.
    assert!(project.bad(1, &["pause", "shop.audit"]).contains("run this command again"));
    project.good(&["resume", "shop.audit", "--database", "tenants/new.db"]);

    let status = project.litepost(&["status"]);
    assert_eq!(status.code, 1, "{status:#?}");
    paste_hint(&project, &status.stderr);
    relay.until("the old tenant is delivered", |_| ids(&project, "orders") == ["new", "old"]);

    // A migration of the whole pattern reaches a file that has appeared since.
    create_format_1(&project, "tenants/later.db", "later");
    project.good(&["migrate"]);
    relay.until("the later tenant is delivered", |_| ids(&project, "orders") == ["new", "old", "later"]);
    assert_eq!(relay.terminate(), Some(0));
}

#[test]
fn a_supervised_application_starts_on_an_old_outbox() {
    let project = Project::new();
    project.write("relay.toml", format!("[app.shop]\ndatabase = 'shop.db'\n{SINK}"));
    create_format_1(&project, "shop.db", "before");
    let application = "\"$LITEPOST\" enqueue -d shop.db --topic orders --id during --payload x && exec sleep 600";
    project.write(
        "application.sh",
        application.replace("$LITEPOST", project.command(&[]).get_program().to_str().unwrap()),
    );

    let mut relay = project.start(&["run", "--config", "relay.toml", "--", "sh", "application.sh"]);
    let stored_count = || project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_outbox")[0];
    relay.until("the application has written", |_| stored_count() == 2);
    relay.until_logged("`litepost migrate");

    paste_hint(&project, &relay.log());
    relay.until("both events are delivered", |_| ids(&project, "orders") == ["before", "during"]);
    relay.terminate();
}

#[test]
fn check_fails_until_the_outbox_is_migrated() {
    let project = format_1();
    let answer = project.litepost(&["check"]);
    assert_eq!(answer.code, 1, "{answer:#?}");

    paste_hint(&project, &answer.stderr);
    project.good(&["check"]);
}

#[test]
fn a_replica_does_not_upgrade_its_source() {
    let project = installation("0.1.1/changes");
    let before = contents(&project, "shop.db");
    let replicate = |flag| ["replicate", "shop.db", "copy.db", "--name", "copy", flag];

    assert!(project.bad(1, &replicate("--dry-run")).contains("`litepost migrate"));
    let refusal = project.bad(1, &replicate("--until-idle"));
    assert!(contents(&project, "shop.db") == before, "the source has changed");

    paste_hint(&project, &refusal);
    project.good(&replicate("--until-idle"));
    assert_eq!(project.column::<f64>("copy.db", "SELECT total FROM orders"), [10.5]);
}
