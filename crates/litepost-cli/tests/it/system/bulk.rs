//! Operator commands over many events: dry runs only read, and an interrupted command can be run again.

use litepost_testkit::cli::Project;
use serde_json::Value;

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\nretain = 'never'\n\
    [app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n";

fn enqueue(project: &Project, events: i64, expires_at: Option<i64>) {
    let sql = "INSERT INTO litepost_outbox (topic, key, payload, expires_at) \
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
        SELECT 'orders', 'k' || (i % 7), '{}', ?2 FROM n";
    project.database("shop.db").execute(sql, (events, expires_at)).unwrap();
}

fn with_dead_letters(letters: i64) -> Project {
    let project = Project::with_config(CONFIG);
    project.good(&["migrate"]);
    enqueue(&project, letters, Some(1_700_000_000_000));
    project.good(&["run", "--until-idle"]);
    project
}

fn words(command: &str) -> Vec<&str> {
    command.split(' ').chain(["--database", "shop.db"]).collect()
}

fn json(project: &Project, command: &str) -> Value {
    project.json(&words(command))
}

fn number(project: &Project, query: &str) -> i64 {
    project.column::<i64>("shop.db", &format!("SELECT {query}"))[0]
}

#[test]
fn a_dry_run_takes_no_write_lock_and_predicts_the_result() {
    let project = with_dead_letters(1_500);
    enqueue(&project, 20, None);
    let producer = project.database("shop.db");
    for command in [
        "pause shop.audit --key k1",
        "resume shop.audit --key k1",
        "retry shop.audit",
        "skip shop.audit 1501 1501",
        "dead edit 1 --payload [1]",
        "dead discard --key k2",
        "dead replay --destination shop.audit --key k3 --in-order",
        "dead replay --all",
        "skip shop.audit --all",
        "rewind shop.audit --to 1400",
        "dead purge --older-than 0s --key k4",
        "adopt --in-place",
        "fast-forward --in-place",
        "forget shop.audit --reapply",
    ] {
        producer.execute_batch("BEGIN IMMEDIATE").unwrap();
        let mut predicted = json(&project, &format!("{command} --dry-run"));
        producer.execute_batch("COMMIT").unwrap();
        predicted["dry_run"] = false.into();
        assert_eq!(predicted, json(&project, command), "{command}");
        project.good(&words("verify"));
    }
}

#[test]
fn a_long_replay_keeps_the_order_of_the_log_and_lists_every_dead_letter() {
    let project = with_dead_letters(10_500);
    let file = project.database("shop.db");
    file.execute_batch("UPDATE litepost_dead SET dead_id = 50000 - dead_id").unwrap();
    let answer = json(&project, "dead replay --all");
    let replayed = answer["replayed"].as_array().unwrap();
    assert!(replayed.iter().map(|one| one["seq"].as_i64().unwrap()).eq(1..=10_500));
    assert_eq!(answer["put_back"], false);
    assert_eq!(number(&project, "count(*) FROM litepost_dead WHERE replayed_as = seq + 10500"), 10_500);
    assert_eq!(number(&project, "sum(json_array_length(detail, '$.letters')) FROM litepost_audit"), 10_500);
}

#[cfg(feature = "failpoints")]
mod interrupted {
    use super::*;

    const LETTERS: i64 = 1_000;

    /// Kills `command` before and after a commit, then finishes it. `done` counts its work. A slow trigger on `change`
    /// keeps chunks small on any machine.
    fn kill_and_finish(project: &Project, command: &str, change: &str, done: &str) {
        let file = project.database("shop.db");
        file.execute_batch(&format!("CREATE TRIGGER slow AFTER {change} BEGIN SELECT length(randomblob(200000)); END"))
            .unwrap();
        for point in ["operate.before-commit:2=abort", "operate.after-commit:2=abort"] {
            let output = project.command(&words(command)).env("LITEPOST_FAILPOINT", point).output().unwrap();
            assert_eq!(output.status.code(), None, "{command} was not killed: {output:?}");
            assert!((1..LETTERS).contains(&number(project, done)), "{command} is partly done");
            project.good(&words("verify"));
        }
        let holds_delivery = !command.starts_with("dead");
        assert_eq!(number(project, "count(*) FROM litepost_pause"), i64::from(holds_delivery), "{command}");
        if holds_delivery {
            let advice = format!("if `{}` was interrupted, ", words(command)[0]);
            assert!(project.litepost(&["status"]).stdout.contains(&advice), "{command}");
            assert!(project.bad(1, &["resume", "shop.audit"]).contains("unfinished command"), "{command}");
        }
        file.execute_batch("DROP TRIGGER slow").unwrap();
        project.good(&words(command));
        assert_eq!((number(project, done), number(project, "count(*) FROM litepost_pause")), (LETTERS, 0), "{command}");
        project.good(&words("verify"));
    }

    #[test]
    fn replay_and_purge_finish_without_repeats() {
        let project = with_dead_letters(LETTERS);
        kill_and_finish(
            &project,
            "dead replay --all",
            "UPDATE ON litepost_dead",
            "count(only_for) FROM litepost_outbox",
        );
        kill_and_finish(
            &project,
            "dead purge --older-than 0s",
            "DELETE ON litepost_dead",
            "purged FROM litepost_cursor",
        );
        project.good(&["run", "--until-idle"]);
        assert_eq!(number(&project, "delivered FROM litepost_cursor"), LETTERS);
    }

    #[test]
    fn discard_and_forget_finish() {
        let project = with_dead_letters(LETTERS);
        kill_and_finish(
            &project,
            "dead discard --all",
            "UPDATE ON litepost_dead",
            "count(discarded_at) FROM litepost_dead",
        );
        kill_and_finish(
            &project,
            "forget shop.audit --reapply",
            "DELETE ON litepost_dead",
            "1000 - count(*) FROM litepost_dead",
        );
        assert_eq!(number(&project, "count(*) FROM litepost_cursor"), 0);
    }

    #[test]
    fn only_a_skip_that_includes_an_unfinished_one_ends_its_pause() {
        let project = with_dead_letters(LETTERS);
        project.good(&words("rewind shop.audit --to 1"));
        let topic = &project.column::<String>("shop.db", "SELECT topic FROM litepost_outbox LIMIT 1")[0];
        let slow_trigger =
            "CREATE TRIGGER slow AFTER INSERT ON litepost_skip BEGIN SELECT length(randomblob(200000)); END";
        project.execute("shop.db", slow_trigger);
        let mut interrupted = project.command(&["skip", "shop.audit", "--topic", topic]);
        interrupted.env("LITEPOST_FAILPOINT", "operate.after-commit:2=abort").output().unwrap();
        project.execute("shop.db", "DROP TRIGGER slow");

        for narrower in ["--key other", "--topic other", "--all --up-to 5", &format!("--topic {topic} --type other")] {
            project.good(&words(&format!("skip shop.audit {narrower}")));
            assert_eq!(number(&project, "count(*) FROM litepost_pause"), 1, "{narrower}");
        }

        let status = project.litepost(&["status"]).stdout;
        let finishing_command = status.split('`').find_map(|part| part.strip_prefix("litepost skip ")).unwrap();
        project.good(&words(&format!("skip {finishing_command}")));
        let counts = ["skip", "pause"].map(|table| number(&project, &format!("count(*) FROM litepost_{table}")));
        assert_eq!(counts, [LETTERS, 0]);
    }

    #[test]
    fn rewind_and_skip_finish() {
        let project = with_dead_letters(LETTERS);
        let resolved = "count(replayed_at) FROM litepost_dead";
        kill_and_finish(&project, "rewind shop.audit --to 1", "UPDATE ON litepost_dead", resolved);
        assert_eq!(number(&project, "again FROM litepost_tally"), LETTERS);
        kill_and_finish(&project, "skip shop.audit --all", "INSERT ON litepost_skip", "count(*) FROM litepost_skip");
        project.good(&["run", "--until-idle"]);
        assert_eq!(number(&project, "count(*) FROM litepost_dead WHERE replayed_at IS NULL"), LETTERS);
        project.good(&words("verify"));
    }
}
