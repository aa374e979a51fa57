//! The warning for a jobs object whose sink has the default ordering, and the effect of its hint.

use litepost_testkit::cli::Project;

const WARNING: &str = "jobs without a key wait behind a job that fails";

/// Reports its argument as the field `jobs`, and confirms every call.
const HOST: &str = r"
import json, sys
sys.stdin.readline()
print(json.dumps({'ready': {'protocol': 1, 'jobs': json.loads(sys.argv[1])}}), flush=True)
for call in map(json.loads, sys.stdin):
    print(json.dumps({'batch': call['batch'], 'outcomes': [{'ok': True}]}), flush=True)
";

fn project(app_settings: &str, sink_settings: &str, jobs_field: &str, files: &[&str]) -> Project {
    let project = Project::with_config(&format!(
        "[app.shop]\n{app_settings}\n[app.shop.sink.jobs]\ntype = 'handler'\n\
         connection.command = ['python3', 'host.py', '{jobs_field}']\n{sink_settings}"
    ));
    project.write("host.py", HOST);

    for file in files {
        project.good(&["migrate", "--database", file]);
        for key in ["a", "b"] {
            project.good(&["enqueue", "--database", file, "--topic", "jobs", "--key", key, "--payload", "{}"]);
        }
    }
    project
}

/// Runs `check --connect` and a relay, which must succeed, and counts the warnings of each.
fn warning_counts(project: &Project) -> [usize; 2] {
    [["check", "--connect"], ["run", "--until-idle"]].map(|arguments| {
        let answer = project.litepost(&arguments);
        assert_eq!(answer.code, 0, "{answer:?}");
        assert_eq!(answer.says(WARNING), answer.says("set ordering = "), "{answer:?}");
        (answer.stdout + &answer.stderr).matches(WARNING).count()
    })
}

#[test]
fn jobs_with_the_default_ordering_get_one_warning_for_all_processes_and_files() {
    let single_file = project("database = 'shop.db'", "concurrency = 2\nlanes = 2", "true", &["shop.db"]);
    assert_eq!(warning_counts(&single_file), [1, 1]);

    let pattern = project("database = 'shop-*.db'", "", "true", &["shop-a.db", "shop-b.db"]);
    assert_eq!(warning_counts(&pattern), [1, 1]);
}

#[test]
fn an_explicit_ordering_or_another_handler_gets_no_warning() {
    for (app_setting, sink_setting, jobs_field) in
        [("ordering = 'key'", "", "true"), ("", "ordering = 'keyed'", "true"), ("", "", "4")]
    {
        let project = project(&format!("database = 'shop.db'\n{app_setting}"), sink_setting, jobs_field, &["shop.db"]);

        assert_eq!(warning_counts(&project), [0, 0], "{app_setting}{sink_setting}");
    }
}

mod system {
    use super::project;

    /// Rejects the event `failing`, and confirms the others.
    const FAILING_HOST: &str = r"
import json, sys
sys.stdin.readline()
print(json.dumps({'ready': {'protocol': 1}}), flush=True)
for call in map(json.loads, sys.stdin):
    is_failing = call['events'][0]['id'] == 'failing'
    outcome = {'rejected': 'not yet', 'retry_after_ms': 3600000} if is_failing else {'ok': True}
    print(json.dumps({'batch': call['batch'], 'outcomes': [outcome]}), flush=True)
";

    #[test]
    fn keyed_ordering_releases_the_waiting_jobs_of_files_that_take_turns() {
        let project = project("database = 'shop-*.db'", "", "true", &[]);
        project.write("host.py", FAILING_HOST);
        let files: Vec<String> = (0..40).map(|tenant| format!("shop-{tenant}.db")).collect();
        for file in &files {
            project.good(&["migrate", "--database", file]);
            let rows = "('failing', 'jobs', '{}'), ('second', 'jobs', '{}'), ('third', 'jobs', '{}')";
            project.execute(file, &format!("INSERT INTO litepost_outbox (id, topic, payload) VALUES {rows}"));
        }
        let holds = |sql: &str| files.iter().all(|file| project.column::<bool>(file, sql) == [true]);
        let are_closed = || holds("SELECT owner IS NULL FROM litepost_cursor");

        let mut relay = project.relay();
        relay
            .until("jobs wait", |_| holds("SELECT waiting = 3 AND attempts = 1 FROM litepost_blocked") && are_closed());

        project.configure(&format!("{}\nordering = 'keyed'", project.read("litepost.toml")));
        project.good(&["reload"]);

        relay.until("the other jobs have run", |_| holds("SELECT delivered = 2 FROM litepost_cursor") && are_closed());
        assert!(holds("SELECT waiting = 1 AND attempts = 1 FROM litepost_blocked"));
    }
}
