//! Command lines that scripts may rely on, but that are probably mistakes: they get a warning, and the command goes on.

use litepost_testkit::cli::{Answer, Project};

fn warnings(answer: &Answer) -> Vec<&str> {
    answer.stderr.lines().filter_map(|line| line.strip_prefix("warning: ")).collect()
}

fn run_line(project: &Project, line: &str) -> Answer {
    project.litepost(&line.split(' ').collect::<Vec<_>>())
}

/// An outbox with one sink, which has started.
fn project_with_started_sink() -> Project {
    let project = Project::with_config(
        "[app.a]\ndatabase = 'a.db'\n[app.a.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n",
    );
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    project
}

fn inbox() -> Project {
    let mut project = Project::new();
    project.execute("inbox.db", &project.good(&["inbox", "schema", "--dialect", "sqlite"]));
    project.set_variable("LITEPOST_INBOX_URL", "sqlite:inbox.db");
    project
}

#[test]
fn a_repeated_option_is_found_in_every_spelling_and_command() {
    let project = project_with_started_sink();
    for (line, expected) in [
        ("verify -d x.db -d a.db", "--database is given more than once, and 'x.db' is"),
        ("status -dx.db --database=y.db --datab a.db", "--database is given more than once, and 'x.db', 'y.db' are"),
        ("migrate --conf=x -c litepost.toml", "--config is given more than once, and 'x' is"),
        ("run --until-idle --timeout 8 --timeout 9", "--timeout is given more than once, and '8' is"),
        ("preflight -c x -c litepost.toml", "--config is given more than once, and 'x' is"),
        ("dead-letter list -n x -n t", "--namespace is given more than once, and 'x' is"),
        ("init new --app x --app y", "--app is given more than once, and 'x' is"),
        ("replicate --verify --source x --source y", "--source is given more than once, and 'x' is"),
        (
            "status -d postgres://app:hunter2@/shop?host=/none -d a.db",
            "--database is given more than once, and all but",
        ),
        ("status --target hunter2 --target unusable", "--target is given more than once, and all but"),
    ] {
        let answer = run_line(&project, line);
        assert!(warnings(&answer).first().is_some_and(|text| text.starts_with(expected)), "{line}: {}", answer.stderr);
        assert!(!answer.says("hunter2"), "{line}: {}", answer.stderr);
    }
}

#[test]
fn a_repetition_that_loses_nothing_or_is_refused_gets_no_warning() {
    let project = project_with_started_sink();
    for line in ["status -d a.db --database a.db --json --json", "init new --topic x --topic y", "doctor -d x -d y"] {
        let answer = run_line(&project, line);
        assert!(!answer.says("more than once"), "{line}: {}", answer.stderr);
    }
}

#[cfg(unix)]
#[test]
fn a_supervisor_warns_once_and_leaves_the_application_s_options_alone() {
    let answer = run_line(&project_with_started_sink(), "run -c x -c litepost.toml -- true -c y -c z");
    assert_eq!((answer.code, warnings(&answer)), (0, vec!["--config is given more than once, and 'x' is ignored"]));
}

#[test]
fn inbox_clean_refuses_a_small_number_without_a_unit() {
    let project = inbox();
    project.execute("inbox.db", "INSERT INTO inbox VALUES ('mail', '1', (unixepoch() - 60) * 1000)");

    for options in
        ["30 --redelivery 14s", "30s --redelivery 14", "30s --redelivery 1s --downtime 1", "999 --redelivery 0"]
    {
        let answer = run_line(&project, &format!("inbox clean --retention {options}"));
        assert!(answer.code == 2 && answer.says("d for days"), "{options}: {answer:?}");
    }

    let answer = run_line(&project, "inbox clean --retention 1000 --redelivery 14s --downtime 0");
    assert_eq!((answer.code, warnings(&answer)), (0, vec![]));
    assert_eq!(project.column::<i64>("inbox.db", "SELECT count(*) FROM inbox"), [1]);
}

#[test]
fn inbox_claim_claims_nothing_if_no_command_follows_the_dashes() {
    let project = inbox();
    let answer = run_line(&project, "inbox claim --scope mail --id 1 --");
    assert!(answer.code == 2 && answer.says("no command follows `--`"), "{answer:?}");
    let arguments = ["inbox", "claim", "--url", "sqlite:inbox.db", "--scope", "mail", "--id", "1", "--", ""];
    assert!(project.bad(2, &arguments).contains("no command follows `--`"));
    assert_eq!(run_line(&project, "inbox claim --scope mail --id 1").stdout, "first\n");

    for (line, code) in [("inbox claim --scope mail --id 1", 1), ("inbox claim --scope mail --id --", 0)] {
        let answer = run_line(&project, line);
        assert_eq!((answer.code, &*answer.stderr), (code, ""), "{line}");
    }
}

#[test]
fn enqueue_refuses_a_delay_in_place_of_a_time() {
    for option in ["deliver_after", "expires_at"] {
        let project = project_with_started_sink();
        let enqueue = |number: i64| {
            let line = |number| format!("{{\"topic\": \"t\", \"payload\": 1, \"{option}\": {number}}}\n");
            project.write("events.jsonl", line(0) + &line(number));
            run_line(&project, "enqueue --jsonl events.jsonl")
        };

        for number in [1, 60, 999_999_999, 100_000_000_000, 946_684_799_999] {
            let answer = enqueue(number);
            assert!(answer.code != 0 && answer.says("before the year 2000"), "{number}: {answer:?}");
        }
        for number in [-1, 1_000_000_000, 946_684_800_000] {
            assert_eq!(enqueue(number).code, 0, "{number}");
        }
    }
}

#[test]
fn enqueue_warns_once_of_exported_dead_letters() {
    let project = project_with_started_sink();
    project.write("events.jsonl", "{\"topic\": \"t\", \"payload\": 1}\n".repeat(2));
    assert_eq!(run_line(&project, "enqueue --jsonl events.jsonl").stderr, "");
    project.good(&["skip", "a.out", "--all"]);
    project.good(&["run", "--until-idle"]);
    project.write("letters.jsonl", project.good(&["dead", "export"]));

    let answer = run_line(&project, "enqueue --jsonl letters.jsonl");
    assert_eq!((answer.code, &*answer.stdout, warnings(&answer).len()), (0, "2 events written\n", 1));
    assert!(answer.says("every destination") && answer.says("litepost dead replay"), "{}", answer.stderr);
}
