//! A target table has the rows of one source, and no values that the user has left out go unmentioned.

use litepost::SqliteStore;
use litepost_replicate::{Error, Replication, ReplicationOptions};
use litepost_store::operations::{AuditAttribution, Operator};
use rusqlite::backup::Backup;

use super::{App, Server};

pub(super) fn a_source_that_has_lost_a_table_stops_writing_it(server: &Server) {
    let source = |name: &str| {
        let sql =
            format!("CREATE TABLE owned (id INTEGER PRIMARY KEY, origin TEXT); INSERT INTO owned VALUES (1, '{name}')");
        App {
            options: ReplicationOptions { overwrite: true, ..ReplicationOptions::default() },
            ..App::new(server, &sql)
        }
    };
    let (first, second) = (source("first"), source("second"));
    let mut running = first.replication().replicator().unwrap();
    running.catch_up().unwrap();
    second.sync("");
    first.db.execute_batch("UPDATE owned SET origin = 'late'; INSERT INTO owned VALUES (2, 'late')").unwrap();
    let error = running.catch_up().unwrap_err();
    assert_eq!(running.catch_up().unwrap_err().to_string(), error.to_string());
    assert!(
        matches!(&error, Error::Refused { message, .. } if message.contains("replica of another database")),
        "{error}"
    );
    assert_eq!(server.sql("SELECT * FROM owned"), "1|second");
    second.sync("INSERT INTO owned VALUES (3, 'second')");
    second.assert_verified();
    // A new start with `overwrite` is a new request.
    first.sync("");
    assert_eq!(server.sql("SELECT * FROM owned ORDER BY id"), "1|late\n2|late");
}

pub(super) fn an_original_stops_once_its_adopted_copy_has_the_table(server: &Server) {
    let original = App::new(server, "CREATE TABLE twin (id INTEGER PRIMARY KEY); INSERT INTO twin VALUES (1)");
    original.sync("");
    let mut copy = App::new(server, "");
    Backup::new(&original.db, &mut copy.db).unwrap().step(-1).unwrap();
    Operator::open(&SqliteStore::new(&copy.path), AuditAttribution { actor: "test".into(), reason: None })
        .unwrap()
        .adopt()
        .unwrap();
    copy.sync("INSERT INTO twin VALUES (2)");
    assert!(original.refusal("INSERT INTO twin VALUES (3)").contains("replica of another database"));
    assert_eq!(server.sql("SELECT id FROM twin ORDER BY id"), "1\n2");
}

pub(super) fn excluded_values_are_named_until_they_are_removed(server: &Server) {
    let mut app = App::new(
        server,
        "CREATE TABLE holder (id INTEGER PRIMARY KEY, digest TEXT, never TEXT); INSERT INTO holder VALUES (1, 'private', 'x');
         CREATE TABLE token (id INTEGER PRIMARY KEY); INSERT INTO token VALUES (1);
         CREATE TABLE shared (id INTEGER PRIMARY KEY); INSERT INTO shared VALUES (1)",
    );
    app.options.exclude.insert("holder.never".into());
    app.sync("");
    app.options.exclude.extend(["Holder.Digest", "token", "shared"].map(String::from));
    let other = ReplicationOptions { tables: Some(vec!["shared".into()]), ..ReplicationOptions::default() };
    Replication::new(&app.path, "app.other", app.target.clone(), other).replicator().unwrap().catch_up().unwrap();
    let leftovers = || {
        app.sync("");
        let mut notes = app.replication().plan().unwrap().notes;
        notes.retain(|note| note.contains("is left out"));
        notes
    };
    leftovers();
    assert_eq!(server.sql("SELECT count(digest) FROM holder"), "0");

    server.sql("UPDATE holder SET digest = 'earlier'");
    let notes = leftovers();
    let named: Vec<&str> = notes.iter().map(|note| note.split(" is ").next().unwrap()).collect();
    assert_eq!(named, ["table token", "column holder.digest"]);
    for note in &notes {
        server.sql(note.split_once("run there: ").unwrap().1);
    }
    assert_eq!(leftovers(), [""; 0]);
    assert_eq!(server.sql("SELECT * FROM holder"), "1");
}
