//! Databases that appear, are replaced, come in numbers, are named by URL, or belong to another user.

use std::collections::BTreeSet;

use litepost_testkit::cli::Project;

const AUDIT: &str = "[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";

fn project_with_database(database: &str, rest: &str) -> Project {
    Project::with_config(&format!("[app.shop]\ndatabase = '{database}'\n{rest}"))
}

fn create(project: &Project, file: &str, journal_mode: &str) {
    let mut connection = project.database(file);
    connection.pragma_update(None, "journal_mode", journal_mode).unwrap();
    litepost::schema::migrate(&mut connection).unwrap();
}

fn enqueue(project: &Project, file: &str, topic: &str) {
    project.execute(file, &format!("INSERT INTO litepost_outbox (topic, payload) VALUES ('{topic}', '1')"));
}

fn delivered(project: &Project, field: &str) -> Vec<String> {
    project.json_lines("events.jsonl").iter().map(|event| event[field].as_str().unwrap().to_owned()).collect()
}

#[test]
fn run_waits_for_the_database_and_its_tables() {
    let project = project_with_database("shop.db", &format!("{AUDIT}start = 'now'"));
    let mut relay = project.relay();
    relay.until_logged("waiting for the database");
    assert!(!project.path("shop.db").exists());
    project.execute("shop.db", "CREATE TABLE orders (id)");
    project.good(&["migrate"]);
    enqueue(&project, "shop.db", "first");
    relay.until("the event arrives", |_| delivered(&project, "topic") == ["first"]);
    assert_eq!(relay.log().matches("waiting for the database").count(), 1);
}

#[cfg(unix)]
#[test]
fn run_follows_a_replaced_database_and_leaves_the_new_one_intact() {
    for (old_mode, deletes) in [("WAL", true), ("WAL", false), ("DELETE", true), ("DELETE", false)] {
        let project = project_with_database("shop.db", AUDIT);
        create(&project, "shop.db", old_mode);
        let mut relay = project.relay();
        enqueue(&project, "shop.db", "old");
        relay.until("the old event arrives", |_| delivered(&project, "topic") == ["old"]);
        create(&project, "new.db", "WAL");
        enqueue(&project, "new.db", "new");
        if deletes {
            std::fs::remove_file(project.path("shop.db")).unwrap();
            relay.until_logged("waiting for the database");
        }
        std::fs::rename(project.path("new.db"), project.path("shop.db")).unwrap();
        relay.until("the new event arrives", |_| delivered(&project, "topic") == ["old", "new"]);
        project.good(&["verify"]);
    }
}

#[cfg(unix)]
#[test]
fn a_copy_that_replaces_the_database_is_refused_until_it_is_adopted() {
    let project = project_with_database("shop.db", AUDIT);
    create(&project, "shop.db", "WAL");
    let mut relay = project.relay();
    enqueue(&project, "shop.db", "old");
    relay.until("the event is settled", |_| {
        project.column::<i64>("shop.db", "SELECT acked FROM litepost_cursor") == [1]
    });
    project.good(&["backup", "--database", "shop.db", "copy.db"]);
    enqueue(&project, "copy.db", "copied");
    std::fs::rename(project.path("copy.db"), project.path("shop.db")).unwrap();
    relay.until_logged("litepost adopt");
    let check = project.litepost(&["check"]);
    assert!(check.code == 1 && !check.stdout.contains("good"), "{check:?}");
    assert_eq!(delivered(&project, "topic"), ["old"]);
    project.good(&["adopt", "--force", "--wait", "0"]);
    relay.until("the copy is delivered", |_| delivered(&project, "topic") == ["old", "copied"]);
}

#[test]
fn tenants_copied_from_one_template_have_separate_ledgers() {
    let copy = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\ninject_outbox_seq = false\n\
                connection = { path = 'copy.sqlite' }\n";
    let project = project_with_database("tenant-?.db", copy);
    create(&project, "template.db", "WAL");
    project.execute("copy.sqlite", "CREATE TABLE t (n)");
    for n in 1..=2 {
        let file = format!("tenant-{n}.db");
        std::fs::copy(project.path("template.db"), project.path(&file)).unwrap();
        let statement = format!(r#"{{"sql": "INSERT INTO t VALUES ({n})", "args": []}}"#);
        project.good(&["enqueue", "--database", &file, "--topic", "t", "--type", "sql", "--payload", &statement]);
    }
    project.good(&["run", "--until-idle"]);
    assert_eq!(project.column::<i64>("copy.sqlite", "SELECT n FROM t ORDER BY n"), [1, 2]);
    project.good(&["verify"]);
}

#[test]
fn lanes_share_one_heartbeat() {
    let project = project_with_database(
        "shop.db",
        "lease = '3s'\n[app.shop.sink.none]\ntype = 'blackhole'\nlanes = 4\nconnection = {}",
    );
    create(&project, "shop.db", "WAL");
    let mut relay = project.relay();
    let file = project.database("shop.db");
    let number = |sql: &str| file.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
    let beats = || number("SELECT coalesce(min(beat), 0) FROM litepost_cursor");
    // Each commit appends the cursors' page to the WAL, so the frames count the commits.
    let frames = || file.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get::<_, i64>(1)).unwrap();
    relay.until("the lanes are renewed", |_| beats() >= 3);
    let (first, before) = (beats(), frames());
    relay.until("they are renewed again", |_| beats() >= first + 2);
    let written = frames() - before;
    assert!(written <= beats() - first, "{written} frames");
}

#[test]
fn sqlite_urls_name_files_and_other_urls_are_refused() {
    let copy = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection = { path = 'URL', create = true }\n";
    let project = project_with_database("sqlite+aiosqlite:///data/shop.db", &copy.replace("URL", "file:./copy.db"));
    project.good(&["migrate"]);
    project.good(&["status", "--database", &format!("sqlite:///{}", project.path("data/shop.db").display())]);
    project.good(&["run", "--until-idle"]);
    assert!(project.path("copy.db").exists());

    let (url, server) = ("mysql://app:hunter2@localhost/shop", "postgres://app:hunter2@localhost/shop");
    for (project, arguments) in [
        (project_with_database(url, AUDIT), &["migrate"][..]),
        (project_with_database("shop.db", &copy.replace("URL", server)), &["check"]),
        (project_with_database("shop.db", AUDIT), &["restore", "old.db", "--database", server]),
        (project_with_database("shop.db", AUDIT), &["migrate", "--database", url]),
        (project_with_database("shop.db", AUDIT), &["migrate", "--database", "tenants/*.db"]),
    ] {
        let answer = project.litepost(arguments);
        assert!(answer.code != 0 && !answer.stderr.contains("hunter2"), "{answer:?}");
        assert_eq!(std::fs::read_dir(project.folder()).unwrap().count(), 1);
    }
}

mod system {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn other_users_leave_no_file_that_the_application_cannot_write() {
        use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
        use std::os::unix::process::CommandExt as _;

        use litepost_testkit::cli::Answer;

        const APP: u32 = 61_001;
        assert!(rustix::process::geteuid().is_root(), "this test changes users, so it must run as root");
        let project = project_with_database("data/shop.db", AUDIT);
        let chmod =
            |name, mode| std::fs::set_permissions(project.path(name), std::fs::Permissions::from_mode(mode)).unwrap();
        chown(project.folder(), Some(APP), Some(APP)).unwrap();
        project.good(&["migrate"]);
        project.good(&["status"]);
        for name in ["data", "data/shop.db", "data/shop.db-wal", "data/shop.db-shm"] {
            assert_eq!(project.path(name).metadata().unwrap().uid(), APP, "{name}");
        }
        project.execute("data/shop.db", "CREATE TABLE orders (id)");
        chmod("", 0o775);
        chmod("data", 0o775);
        let binary = project.path("litepost");
        let built = env!("CARGO_BIN_EXE_litepost");
        std::fs::hard_link(built, &binary).or_else(|_| std::fs::copy(built, &binary).map(drop)).unwrap();
        let status = || {
            let mut command = std::process::Command::new(&binary);
            Answer::of(command.arg("status").current_dir(project.folder()).uid(APP + 1).gid(APP).output().unwrap())
        };
        let refused = status();
        assert!(refused.code == 1 && refused.stderr.contains("belongs to user 61001"), "{refused:?}");
        assert!(!project.path("data/shop.db-shm").exists());
        chmod("data/shop.db", 0o664);
        assert_eq!(status().code, 0);
    }

    #[test]
    fn many_tenants_are_closed_while_idle_and_opened_for_new_and_due_events() {
        const TENANTS: usize = 24;
        let project = project_with_database("tenants/*", AUDIT);
        project.write("tenants/broken", "not a database ".repeat(100));
        let mut relay = project.relay();
        let files: Vec<String> = (0..TENANTS).map(|n| format!("tenants/{n}.db")).collect();
        for file in &files {
            create(&project, "new.db", "WAL");
            enqueue(&project, "new.db", "first");
            std::fs::rename(project.path("new.db"), project.path(file)).unwrap();
        }
        relay.until("every tenant is delivered", |_| {
            delivered(&project, "source").iter().collect::<BTreeSet<_>>().len() == TENANTS
        });
        let closed = "SELECT count(*) FROM litepost_cursor WHERE owner IS NULL AND holder IS NOT NULL";
        relay.until("every file is closed", |_| files.iter().all(|file| project.column::<i64>(file, closed) == [1]));

        let status = project.litepost(&["status", "--json"]);
        assert!(status.code == 1 && status.stderr.contains("broken"), "{status:?}");
        let row = &status.json()["destinations"][0];
        assert_eq!((&row["condition"], &row["delivered"]), (&"delivering".into(), &TENANTS.into()));
        let total = format!("litepost_events_total{{destination=\"shop.audit\",outcome=\"delivered\"}} {TENANTS}\n");
        assert!(relay.get("/metrics").1.contains(&total));

        let later = "INSERT INTO litepost_outbox (topic, payload, deliver_after) \
                 VALUES ('due', '1', (unixepoch() + 6) * 1000)";
        project.execute(&files[0], later);
        std::fs::remove_file(project.path(&files[1])).unwrap();
        enqueue(&project, &files[2], "second");
        relay.until("both events arrive", |_| delivered(&project, "topic").len() == TENANTS + 2);
        assert!(!project.path(&files[1]).exists());
    }
}
