//! A dead statement holds its key, and nothing else.

use super::*;

const REJECTS_FIRST_EVENT: &str = r"
import json, sys
sys.stdin.readline()
print(json.dumps({'ready': {'protocol': 1}}), flush=True)
for batch in map(json.loads, sys.stdin):
    outcomes = [{'ok': True} if event['seq'] > 1 else {'rejected': 'no'} for event in batch['events']]
    print(json.dumps({'batch': batch['batch'], 'outcomes': outcomes}), flush=True)
";

/// The first statement of wallet 1 is a dead letter, and its second waits.
pub(super) fn held(project: Project) -> Project {
    refuse(&project, &[10]);
    set_balances(&project, &[(1, 10), (1, 11), (2, 20)]);
    assert_eq!(deliver(&project), (1, vec![0, 20]));
    refuse(&project, &[]);
    project
}

#[test]
fn a_discard_or_a_skip_releases_the_key() {
    for command in [&["dead", "discard", "1"][..], &["skip", "shop.copy", "1"]] {
        let project = held(shop(""));
        let preview = project.good(&[command, &["--dry-run"]].concat());
        assert_eq!(deliver(&project), (1, vec![0, 20]), "{preview}");

        project.good(command);
        assert_eq!(deliver(&project), (0, vec![11, 20]), "{command:?}");
    }
}

#[test]
fn a_skipped_or_expired_statement_holds_nothing() {
    let project = shop("");
    deliver(&project);
    set_balances(&project, &[(1, 10), (1, 11)]);
    project.good(&["skip", "shop.copy", "1"]);
    let expired = "INSERT INTO litepost_outbox (topic, key, type, payload, expires_at) VALUES ('wallets', '2', 'sql', '{}', 1700000000000)";
    project.execute("shop.db", expired);
    set_balances(&project, &[(2, 21)]);

    assert_eq!(deliver(&project), (0, vec![11, 21]));
}

#[test]
fn a_hold_fails_a_run_only_once_a_statement_waits() {
    let project = shop("");
    refuse(&project, &[10]);
    set_balances(&project, &[(1, 10), (2, 20)]);
    assert_eq!(deliver(&project), (0, vec![0, 20]));
    project.good(&["drain", "shop.copy"]);

    set_balances(&project, &[(1, 11)]);
    assert_eq!(deliver(&project), (1, vec![0, 20]));
}

#[test]
fn a_letter_that_was_made_without_a_hold_holds_nothing() {
    let project = shop("on_dead = 'continue'");
    refuse(&project, &[10]);
    set_balances(&project, &[(1, 10)]);
    deliver(&project);

    project.configure(&project.read("litepost.toml").replace("on_dead = 'continue'", ""));
    set_balances(&project, &[(1, 11)]);
    assert_eq!(deliver(&project), (0, vec![11, 0]));
}

#[test]
fn another_table_moves_while_a_key_is_held() {
    let project = held(shop(""));
    let second = "[app.shop.db.second]\ntype = 'sqlite'\ntables = ['notes']\nconnection.path = 'copy.db'\n";
    project.configure(&(project.read("litepost.toml").replace(", 'notes'", "") + second));
    enqueue(&project, "notes", None, "INSERT INTO notes VALUES (1)");

    assert_eq!(deliver(&project), (1, vec![0, 20]));
    assert_eq!(project.column::<i64>("copy.db", "SELECT n FROM notes"), [1]);

    project.good(&["dead", "replay", "1"]);
    assert_eq!(deliver(&project), (0, vec![11, 20]));
}

#[test]
fn a_sink_continues_after_a_dead_letter() {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'shop.db'\nmax_attempts = 1\n[app.shop.sink.jobs]\ntype = 'exec'\n\
         connection.command = ['python3', 'sink.py']\n",
    );
    project.write("sink.py", REJECTS_FIRST_EVENT);
    project.good(&["migrate"]);
    set_balances(&project, &[(1, 10), (1, 11)]);

    assert!(project.litepost(&["run", "--until-idle"]).says("1 delivered, 1 dead"));
}
