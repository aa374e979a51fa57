//! logrotate runs beside a relay, or between a crash inside a batch and the restart.

use litepost_testkit::cli::Project;

const EVENTS: usize = 6;

/// The events are pending, and are sent in batches of two.
fn pending() -> Project {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'shop.db'\nlease = '1s'\nretain = '1h'\nbatch_size = 2\n\
         [app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n",
    );
    project.good(&["migrate", "--database", "shop.db"]);
    let outbox = project.database("shop.db");
    for n in 0..EVENTS {
        outbox.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', ?)", [n.to_string()]).unwrap();
    }
    project
}

/// A relay has crashed at `failpoint`.
fn crashed(failpoint: &str) -> Project {
    let project = pending();
    let outbox = project.database("shop.db");
    let mut relay = project.command(&["run", "--until-idle"]);
    let status = relay.env("LITEPOST_FAILPOINT", format!("{failpoint}=abort")).output().unwrap().status;
    assert_eq!(status.code(), None, "{failpoint} was not reached");
    outbox.execute("UPDATE litepost_cursor SET owner = NULL", []).unwrap();
    project
}

fn shell(project: &Project, line: &str) -> String {
    let answer = project.script(line);
    assert_eq!(answer.code, 0, "{line}: {answer:?}");
    answer.stdout
}

fn rotate(project: &Project, options: &str) {
    project.write("rotate.conf", format!("{} {{\nrotate 4\n{options}\n}}\n", project.path("out.jsonl").display()));
    shell(project, "chmod 700 . && chmod 600 rotate.conf && /usr/sbin/logrotate --force --state state rotate.conf");
}

fn assert_each_event_once(project: &Project, files: &str) {
    let payload = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap()["payload"].to_string();
    let payloads: Vec<String> = shell(project, &format!("gzip -cdf {files} out.jsonl")).lines().map(payload).collect();
    assert_eq!(payloads, (0..EVENTS).map(|n| n.to_string()).collect::<Vec<_>>(), "{files}");
}

#[test]
fn a_renamed_file_shows_what_an_interrupted_batch_wrote() {
    for (failpoint, torn) in [("file.before-write", 0), ("file.after-sync:2", 0), ("file.before-sync:2", 9)] {
        let project = crashed(failpoint);
        if torn > 0 {
            shell(&project, &format!("truncate -s -{torn} out.jsonl"));
        }
        for _ in 0..4 {
            rotate(&project, "create");
        }
        project.good(&["run", "--until-idle"]);
        assert_each_event_once(&project, "out.jsonl.4");
    }
}

#[test]
fn a_crash_between_batches_needs_no_rotated_file() {
    for (options, rotated) in [("compress", "out.jsonl.1.gz"), ("copytruncate", "out.jsonl.1")] {
        let project = crashed("deliver.after:2");
        rotate(&project, options);
        project.good(&["run", "--until-idle"]);
        assert_each_event_once(&project, rotated);
    }
}

#[test]
fn a_copy_shows_what_an_interrupted_batch_wrote() {
    for (failpoint, options, rotated) in [
        ("file.after-sync:2", "compress", "out.jsonl.1.gz"),
        ("file.before-write:2", "compress", "out.jsonl.1.gz"),
        ("file.after-sync", "copytruncate", "out.jsonl.1"),
        ("file.after-sync:2", "copytruncate\ncompress", "out.jsonl.1.gz"),
    ] {
        let project = crashed(failpoint);
        rotate(&project, options);
        project.good(&["run", "--until-idle"]);
        assert_each_event_once(&project, rotated);
    }
}

#[test]
fn lines_that_a_compressor_has_missed_are_written_again() {
    let project = crashed("file.after-sync:2");
    // gzip reached the end of the file before the second batch, and has not deleted it yet.
    shell(&project, "mv out.jsonl out.jsonl.1 && head -n 2 out.jsonl.1 | gzip > out.jsonl.1.gz");
    project.good(&["run", "--until-idle"]);
    assert_each_event_once(&project, "out.jsonl.1.gz");
}

#[test]
fn lines_that_copytruncate_has_missed_stop_delivery_until_a_rewind() {
    let project = pending();
    project.good(&["run", "--until-idle"]);
    // The last batch arrived between the copy and the truncation.
    rotate(&project, "copytruncate\npostrotate\ncd $(dirname $1) && sed -i '5,$d' out.jsonl.1\nendscript");
    let answer = project.litepost(&["run", "--until-idle"]);
    assert!(answer.code == 1 && answer.says("has lost data"), "{answer:?}");
    assert!(project.litepost(&["status"]).says("has lost data"));
    assert!(project.good(&["where", "5", "--json"]).contains("possibly_lost"));
    project.good(&["rewind", "shop.out", "--to", "5"]);
    shell(&project, "rm .litepost-file-*");
    project.good(&["run", "--until-idle"]);
    assert_each_event_once(&project, "out.jsonl.1");
    assert!(!project.good(&["where", "5", "--json"]).contains("possibly_lost"));
}

#[test]
fn drain_asks_whether_a_truncation_has_lost_lines() {
    let project = pending();
    project.good(&["run", "--until-idle"]);
    rotate(&project, "copytruncate");
    project.good(&["drain", "shop.out"]);
    shell(&project, "sed -i '5,$d' out.jsonl.1");
    assert!(project.bad(1, &["drain", "shop.out"]).contains("has lost data"));
}

#[test]
fn deleting_the_journal_does_not_hide_lost_lines() {
    let project = pending();
    project.good(&["run", "--until-idle"]);
    project.write("out.jsonl", "");
    assert!(project.litepost(&["run", "--until-idle"]).says("has lost data"));
    shell(&project, "rm .litepost-file-*");
    project.good(&["enqueue", "--topic", "t", "--payload", "{}"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(
        ["6", "7"].map(|event| project.good(&["where", event, "--json"]).contains("possibly_lost")),
        [true, false]
    );
}

#[test]
fn delivery_stops_until_the_file_of_an_interrupted_batch_is_supplied() {
    for (failpoint, options, rotated) in [
        ("file.after-sync:2", "compress\nolddir old\ncreateolddir", "old/out.jsonl.1.gz"),
        ("file.before-write:2", "olddir old\ncreateolddir", "old/out.jsonl.1"),
        ("file.after-sync", "copytruncate\nolddir old\ncreateolddir", "old/out.jsonl.1"),
    ] {
        let project = crashed(failpoint);
        rotate(&project, options);
        let answer = project.litepost(&["run", "--until-idle"]);
        assert_eq!((answer.code, shell(&project, "cat out.jsonl").as_str()), (1, ""), "{options}: {answer:?}");
        let said = answer.stdout + &answer.stderr;
        let name = &said[said.find("litepost-recover-").unwrap()..][.."litepost-recover-".len() + 16];
        shell(&project, &format!("gzip -cdf {rotated} > {name}"));
        project.good(&["run", "--until-idle"]);
        assert_each_event_once(&project, rotated);
    }
}
