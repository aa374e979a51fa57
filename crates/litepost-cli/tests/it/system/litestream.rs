//! A machine that is killed under load, and restores its database with Litestream at every boot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::servers::Postgres;
use litepost_testkit::until;
use rusqlite::Connection;

const KEYS: i64 = 7;

fn conda_litestream() -> Option<PathBuf> {
    let own = std::env::current_exe().unwrap();
    own.ancestors().map(|folder| folder.join("conda-litestream-0.5.10/bin/litestream")).find(|path| path.exists())
}

/// Uses the default settings, except with 0.5.10. Its checkpoints can drop a concurrent commit from the backup, and its
/// snapshots can include commits past their position, so neither may run under load.
fn configure_litestream(project: &Project) {
    let defaults = "dbs:\n  - path: shop.db\n    replica:\n      type: file\n      path: replica\n";
    if conda_litestream().is_none() {
        project.write("litestream.yml", defaults);
        return;
    }
    let no_checkpoints = "    min-checkpoint-page-count: 1000000\n    checkpoint-interval: 0s\n";
    project.write("litestream.yml", format!("{defaults}{no_checkpoints}"));
    let snapshot = litestream(project, &["replicate", "-once", "-force-snapshot"]).output().unwrap();
    assert!(snapshot.status.success(), "{snapshot:?}");
}

fn litestream(project: &Project, arguments: &[&str]) -> Command {
    let mut command = Command::new(conda_litestream().unwrap_or_else(|| PathBuf::from("litestream")));
    command.current_dir(project.folder()).arg(arguments[0]).args(["-config", "litestream.yml"]).args(&arguments[1..]);
    command
}

/// Commits a row and its statement. Every tenth is scheduled, and so applied out of log order under a key of its own.
fn write(application: &Connection, n: i64) {
    let (key, due) = if n % 10 == 0 { (n + KEYS, "unixepoch('subsec') * 1000 + 150") } else { (n % KEYS, "NULL") };
    let sql = format!(
        r#"BEGIN IMMEDIATE; INSERT INTO written VALUES ({n});
        INSERT INTO litepost_outbox (topic, key, type, payload, deliver_after)
        VALUES ('applied', '{key}', 'sql', '{{"sql": "INSERT INTO applied (key, n) VALUES (?, ?)", "args": [{key}, {n}]}}',
          CAST({due} AS INTEGER));
        COMMIT"#
    );
    application.execute_batch(&sql).unwrap();
}

fn restore_after_each_kill(rounds: i64) {
    let (project, server) = (Project::new(), Postgres::start_with(&["fsync=off"]));
    server.psql("CREATE TABLE applied (position serial, key bigint, n bigint)");
    let destination =
        format!("type = 'postgres'\ntables = ['applied']\nlanes = 2\nconnection.url = '{}'", server.url());
    project.configure(&format!(
        "[app.shop]\ndatabase = 'shop.db'\non_copy = 'continue'\n[app.shop.db.copy]\n{destination}\n"
    ));
    let open = || project.database("shop.db");
    open().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE written (n INTEGER PRIMARY KEY)").unwrap();
    project.good(&["migrate"]);
    configure_litestream(&project);

    let mut n = 0;
    for round in 0..rounds {
        let mut replicator = Relay::spawn(litestream(&project, &["replicate"]));
        replicator.until("there is a backup", |_| {
            project.path("replica/ltx/0").read_dir().is_ok_and(|mut files| files.any(is_ltx))
        });
        let (application, first) = (open(), n + 1);
        let mut relay = project.start(&["run"]);
        let mut load = |events| {
            for _ in 0..events {
                n += 1;
                write(&application, n);
                std::thread::sleep(Duration::from_millis(3));
            }
        };
        relay.until("the relay delivers again", |_| {
            load(20);
            server.psql(&format!("SELECT EXISTS (SELECT FROM applied WHERE n >= {first})")) == "t"
        });
        load(round * 137 % 400);
        // Both are killed without warning.
        drop((relay, replicator, application));

        for name in ["shop.db", "shop.db-wal", "shop.db-shm"] {
            let _ = std::fs::remove_file(project.path(name));
        }
        let _ = std::fs::remove_dir_all(project.path(".shop.db-litestream"));
        let restored = litestream(&project, &["restore", "shop.db"]).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
        let verified = project.litepost(&["verify"]);
        assert_eq!(verified.code, 0, "the backup of round {round} is inconsistent: {verified:?}");
    }
    until("the last backup is delivered", || project.litepost(&["run", "--until-idle"]).code == 0);

    let (mut applied, mut last) = (BTreeSet::new(), BTreeMap::new());
    for row in server.psql("SELECT key, n FROM applied ORDER BY position").lines() {
        let (key, n) = row.split_once('|').map(|(key, n)| (key.to_owned(), n.parse::<i64>().unwrap())).unwrap();
        assert!(applied.insert(n), "{n} was applied twice");
        assert!(last.insert(key, n) < Some(n), "{n} was applied out of order");
    }
    let survived = BTreeSet::from_iter(project.column::<i64>("shop.db", "SELECT n FROM written"));
    assert_eq!(survived.difference(&applied).next(), None, "a statement of the backup is missing");
    assert!(applied.len() > survived.len(), "no backup was behind the destination");
    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead"), [0]);
    project.good(&["verify", "--remote"]);
}

fn is_ltx(file: std::io::Result<std::fs::DirEntry>) -> bool {
    file.is_ok_and(|file| file.path().extension().is_some_and(|extension| extension == "ltx"))
}

#[test]
fn every_statement_that_survives_is_applied_once_and_in_order() {
    restore_after_each_kill(4);
}

mod extended {
    #[test]
    fn fifty_boots_need_no_operator() {
        super::restore_after_each_kill(50);
    }
}
