//! The partial copy of a backup or a restore: private, and removed after an interruption.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::until_transient;

const BACKUP: [&str; 5] = ["backup", "--database", "shop.db", "out/night.db", "--replace"];
const RESTORE: [&str; 5] = ["restore", "shop.db", "--database", "out/night.db", "--replace"];

/// A database that takes long enough to copy for a signal to arrive.
fn large_shop() -> Project {
    let project = Project::new();
    project.good(&["migrate", "--database", "shop.db"]);
    project.execute("shop.db", "PRAGMA synchronous = OFF; CREATE TABLE files AS SELECT zeroblob(30000000)");
    std::fs::set_permissions(project.path("shop.db"), std::fs::Permissions::from_mode(0o640)).unwrap();
    std::fs::create_dir(project.path("out")).unwrap();
    project
}

/// The files in `out` beside the backup.
fn other_files(project: &Project) -> Vec<String> {
    let entries = std::fs::read_dir(project.path("out")).unwrap();
    let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| name != "night.db");
    names.sort();
    names
}

fn mode(project: &Project, name: &str) -> u32 {
    project.path("out").join(name).metadata().unwrap().permissions().mode() & 0o777
}

/// Starts a command, and suspends it while it copies. A run that was too fast is repeated.
fn suspend_while_copying(project: &Project, arguments: &[&str]) -> Relay {
    let is_copying = || other_files(project).iter().any(|name| name.ends_with(".part-journal"));
    for _ in 0..20 {
        let mut process = project.start(arguments);
        until_transient("the copy", || is_copying() || !process.is_running());
        if process.is_running() {
            process.signal("STOP");
            if is_copying() {
                return process;
            }
            process.stop("CONT");
        }
    }
    panic!("no copy was seen");
}

#[test]
fn a_stop_signal_removes_the_private_partial_copy() {
    let project = large_shop();
    for (arguments, signal, signal_number) in [(BACKUP, "INT", 2), (BACKUP, "TERM", 15), (RESTORE, "TERM", 15)] {
        let mut process = suspend_while_copying(&project, &arguments);
        for name in other_files(&project) {
            assert_eq!(mode(&project, &name), 0o600, "{name}");
        }

        process.signal(signal);
        process.signal("CONT");
        let status = process.wait();
        // The copy may have ended before the handler could run.
        assert!(status.code().is_some() || status.signal() == Some(signal_number), "{status}");
        assert_eq!(other_files(&project), [""; 0], "{arguments:?} after {signal}");
    }
}

#[test]
fn the_next_backup_removes_only_the_copies_that_nobody_writes() {
    let project = large_shop();
    let mut process = suspend_while_copying(&project, &BACKUP);
    let files_in_use = other_files(&project);
    project.good(&BACKUP);
    assert_eq!(other_files(&project), files_in_use);
    process.stop("KILL");

    // Earlier releases have no lock file.
    let id = "0123456789abcdef".repeat(2);
    project.write(&format!("out/night.db.{}.part", "f".repeat(32)), "abandoned");
    let kept_files = [format!("day.db.{id}.part"), format!("night.db.{id}.part"), "night.db.mine.part".to_owned()];
    for name in &kept_files {
        project.write(&format!("out/{name}"), "");
    }
    let earlier_release = project.database(&format!("out/{}", kept_files[1]));
    earlier_release.execute_batch("PRAGMA journal_mode = OFF; BEGIN EXCLUSIVE").unwrap();

    project.good(&BACKUP);
    assert_eq!(other_files(&project), kept_files);
    assert_eq!(mode(&project, "night.db"), 0o640);
    assert_eq!(project.column::<String>("out/night.db", "PRAGMA quick_check"), ["ok"]);
}
