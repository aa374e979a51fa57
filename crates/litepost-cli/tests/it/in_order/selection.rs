//! A replay in order takes only what was asked for. The number 9 is always a statement that an operator has skipped.

use litepost_testkit::cli::Project;
use serde_json::Value;

use super::{REPLAY, holding, statement};
use crate::aside::{outbox, route, settle, write};
use crate::recovery::{HOLD, applied, run, target};

/// Skips 9 (dead letter 1) and delivers 4. Then 1 (dead letter 2) holds 3, and the destination is repaired.
fn held_after_skip(settings: &str, keys: [&str; 4]) -> Project {
    let project = holding();
    route(&project, &format!("{HOLD}\n{settings}"), &["a", "b"]);
    run(&project);
    write(&project, &[("a", keys[0], 9), ("a", keys[1], 4), ("a", keys[2], 1), ("a", keys[3], 3)]);
    project.good(&["skip", "shop.copy", "1"]);
    run(&project);
    target(&project, "DELETE FROM bad");
    project
}

fn held_key() -> Project {
    held_after_skip("", ["k"; 4])
}

fn replay_with(arguments: &str) -> Vec<&str> {
    REPLAY.into_iter().chain(arguments.split(' ')).collect()
}

/// The arguments of the replay that `text` recommends.
fn hint_in(text: &str) -> Vec<&str> {
    let command = text.split('`').find(|part| part.contains("--in-order"));
    command.unwrap_or_else(|| panic!("no hint: {text}")).split(' ').skip(1).collect()
}

fn deliver(project: &Project) -> String {
    settle(project);
    applied(project)
}

#[test]
fn an_earlier_skipped_event_is_left_out_and_counted() {
    let project = held_key();
    let preview: Value = serde_json::from_str(&project.good(&replay_with("--dry-run --json"))).unwrap();
    assert_eq!(preview["left_open"], 1);

    assert!(project.good(&REPLAY).contains("left 1 other dead letter open"));
    assert_eq!(deliver(&project), "4 1 3");
}

#[test]
fn a_skipped_event_is_replayed_if_it_is_named() {
    let project = held_key();
    project.good(&replay_with("2 1 --out-of-order"));
    assert_eq!(deliver(&project), "4 9 1 3");
}

#[test]
fn an_edit_takes_a_skipped_event_only_if_it_edits_it() {
    for (dead_id, expected) in [("1", "4 7 1 3"), ("2", "4 7 3")] {
        let project = held_key();
        let output =
            project.good(&["dead", "edit", dead_id, "--in-order", "--out-of-order", "--payload", &statement(7)]);
        assert_eq!(deliver(&project), expected);
        assert_eq!(output.contains("left 1 other dead letter open"), dead_id == "2", "{output}");
    }
}

#[test]
fn every_filter_narrows_the_replay_and_none_may_omit_the_holding_letter() {
    let project = held_key();
    let distinguish = "UPDATE litepost_dead SET reason = 'permanent', topic = 'b', type = 'old', error_code = 'old', dead_at = 1 \
        WHERE dead_id = 1; UPDATE litepost_dead SET error_code = 'new' WHERE dead_id = 2";
    outbox(&project).execute_batch(distinguish).unwrap();

    for selection in ["2", "--why max_attempts", "--topic a", "--type sql", "--error-code new", "--since 1d"] {
        let output = project.good(&replay_with(&format!("{selection} --dry-run")));
        assert!(output.contains("dead letter 2 ") && !output.contains("dead letter 1 "), "{selection}: {output}");
    }
    for selection in ["1", "--why permanent", "--topic b", "--type old", "--error-code old", "--until 1d"] {
        assert!(project.bad(1, &replay_with(selection)).contains("dead letter 2 holds"), "{selection}");
    }

    assert!(project.bad(1, &replay_with("2 77")).contains("there is no dead letter 77"));
    assert!(project.bad(1, &replay_with("--why typo")).contains("unknown reason"));
    assert!(project.bad(1, &replay_with("--why expired")).contains("the open ones are not selected"));
}

#[test]
fn a_key_that_is_not_held_honours_the_selection() {
    let project = held_key();
    project.good(&["resume", "shop.copy", "--key", "k"]);
    project.good(&replay_with("2"));
    assert_eq!(deliver(&project), "4 1 3");
}

#[test]
fn the_hint_replays_only_the_holding_event_however_often_it_is_pasted() {
    for (settings, keys) in [("", ["k"; 4]), ("ordering = 'strict'", ["h", "i", "j", "k"])] {
        let project = held_after_skip(settings, keys);
        let status = project.good(&["status"]);
        project.good(&hint_in(&status));
        assert_eq!(deliver(&project), "4 1 3");

        assert!(project.bad(1, &hint_in(&status)).contains("already replayed"));
    }
}

#[test]
fn the_hint_avoids_an_event_id_that_would_be_misread() {
    let project = held_key();
    for (event_id, argument) in [("new", "new"), ("1", "2"), ("-x", "2"), ("a `b`", "2"), ("old", "2")] {
        outbox(&project).execute("UPDATE litepost_dead SET id = iif(dead_id = 2, ?, 'old')", [event_id]).unwrap();
        assert_eq!(hint_in(&project.good(&["status"]))[2], argument);
    }
}

#[test]
fn a_skipped_event_does_not_take_the_place_of_a_discarded_holding_letter() {
    let project = held_key();
    project.good(&["dead", "discard", "2"]);
    assert!(!project.good(&["status"]).contains("--in-order"));
    project.bad(1, &REPLAY);

    project.good(&replay_with("--why skipped --out-of-order"));
    assert_eq!(deliver(&project), "4 9 3");
}

#[test]
fn a_key_of_a_strict_topic_does_not_release_it_without_the_holding_letter() {
    let project = held_after_skip("ordering = 'strict'", ["k", "h", "i", "j"]);
    assert!(project.bad(1, &replay_with("1")).contains("dead letter 2 holds"));

    project.good(&replay_with("1 2"));
    assert_eq!(deliver(&project), "4 9 1 3");
}

#[test]
fn dead_letters_in_doubt_hold_their_key_together() {
    let project = held_key();
    let code = litepost_core::pipeline::OperatorDecisions::MAY_BE_APPLIED;
    outbox(&project).execute("UPDATE litepost_dead SET reason = 'permanent', error_code = ?", [code]).unwrap();
    assert!(project.bad(1, &replay_with("2")).contains("dead letter 1 holds"));
}

#[test]
fn the_hint_of_a_waiting_move_names_the_holding_event() {
    let project = held_key();
    outbox(&project).execute("UPDATE litepost_dead SET id = 'holder' WHERE dead_id = 2", []).unwrap();
    route(&project, HOLD, &["b"]);
    let second = "[app.shop.db.second]\ntype = 'sqlite'\ntables = ['a']\nconnection.path = 'copy.db'\n";
    project.configure(&(project.read("litepost.toml") + second));

    let answer = project.litepost(&["run", "--until-idle"]);
    assert!(answer.says("`litepost dead replay holder --in-order --destination shop.copy --key=k`"), "{answer:?}");
}

/// Two files have the same key and event ids, and have skipped 9. In the second, 1 holds 3.
fn two_files() -> Project {
    let project = holding();
    let config = project.read("litepost.toml");
    project.configure(&config.replace("shop.db'", "tenant-*.db'"));
    let files = [("tenant-a.db", &[9][..]), ("tenant-b.db", &[9, 1, 3])];
    for (file, _) in files {
        project.good(&["migrate", "--database", file]);
    }
    run(&project);

    let insert = "INSERT INTO litepost_outbox (id, topic, key, type, payload) VALUES (?, 'a', 'k', 'sql', ?)";
    for (file, numbers) in files {
        let connection = project.database(file);
        for (index, &number) in numbers.iter().enumerate() {
            let event_id = if index == numbers.len() / 2 { "shared".into() } else { format!("event-{index}") };
            connection.execute(insert, (event_id, statement(number))).unwrap();
        }
        project.good(&["skip", "shop.copy", "1", "--database", file]);
    }
    run(&project);
    target(&project, "DELETE FROM bad");
    project
}

#[test]
fn a_filter_is_checked_in_every_file_before_one_is_changed() {
    let project = two_files();
    assert!(project.bad(1, &replay_with("--why skipped --all-files")).contains("dead letter 2 holds"));

    project.good(&replay_with("--why max_attempts"));
    run(&project);
    assert_eq!(applied(&project), "1 3");
}
