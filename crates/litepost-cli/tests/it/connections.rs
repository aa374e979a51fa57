//! Warnings about connections, and errors that lead to their cause.

use litepost_testkit::cli::Project;

/// A migrated project whose app has these sections.
fn project_with(sections: &str) -> Project {
    let project = Project::with_config(&format!("[app.a]\ndatabase = 'a.db'\n{sections}\n"));
    project.good(&["migrate", "--database", "a.db"]);
    project
}

fn file_sink(app: &str, name: &str, path: &str) -> String {
    format!("[app.{app}.sink.{name}]\ntype = 'file'\nconnection.path = '{path}'\n")
}

#[test]
#[cfg(unix)]
fn two_file_sinks_with_one_file_fail_a_strict_check() {
    let project = project_with("");
    project.good(&["migrate", "--database", "b.db"]);
    std::fs::create_dir(project.path("logs")).unwrap();
    std::os::unix::fs::symlink("logs", project.path("current")).unwrap();
    // Its file does not exist yet.
    std::os::unix::fs::symlink("current/out.jsonl", project.path("link.jsonl")).unwrap();
    let configure = |app: &str, path: &str| {
        let sinks = file_sink("a", "first", "logs/out.jsonl") + &file_sink(app, "second", path);
        let other_app = if app == "b" { "[app.b]\ndatabase = 'b.db'\n" } else { "" };
        project.configure(&format!("[app.a]\ndatabase = 'a.db'\n{other_app}{sinks}"));
    };

    let absolute_path = project.path("logs/out.jsonl").display().to_string();
    for (app, path) in [
        ("a", "logs/out.jsonl"),
        ("a", "./logs/../logs/out.jsonl"),
        ("a", "current/out.jsonl"),
        ("a", "link.jsonl"),
        ("b", &absolute_path),
    ] {
        configure(app, path);
        for arguments in [&["check"][..], &["run", "--until-idle"]] {
            let answer = project.litepost(arguments);
            assert!(answer.code == 1 && answer.says("is also the file of app.a.sink.first"), "{path}: {answer:#?}");
        }
    }

    configure("a", "logs/other.jsonl");
    project.good(&["check", "--strict"]);
}

#[test]
fn an_option_of_a_sqlite_url_is_named_once_without_its_value() {
    let url = "sqlite:///copy.db?_foreign_keys=on&_hint=hunter2";
    for section in ["db.copy]\ntables = ['t']\nconnection.create = true", "replica.copy]"] {
        let mut project = project_with(&format!("[app.a.{section}\ntype = 'sqlite'\nconnection.path = '{url}'"));
        project.execute("a.db", "CREATE TABLE t (id INTEGER PRIMARY KEY)");
        project.forbid_in_output("hunter2");

        for arguments in [&["check", "--strict"][..], &["run", "--until-idle"]] {
            let answer = project.litepost(arguments);
            assert_eq!(
                (answer.code, answer.stderr.matches("`_hint`, which is ignored").count()),
                (0, 1),
                "{answer:#?}"
            );
            assert_eq!(answer.says("set connection.foreign_keys"), section.starts_with("db"), "{answer:#?}");
        }
    }

    let project = project_with("[app.a.db.d]\ntype = 'sqlite'\ntables = ['t']\nconnection.path = 'what?a=b.db'");
    assert!(!project.litepost(&["check"]).says("warning"));
}

#[test]
fn replicate_warns_of_its_target() {
    let project = project_with("");
    project.execute("a.db", "CREATE TABLE t (id INTEGER PRIMARY KEY)");

    let answer = project.litepost(&["replicate", "a.db", "sqlite:///copy.db?mode=rwc", "--dry-run"]);
    assert!(answer.code == 0 && answer.says("warning: the target has the option `mode`"), "{answer:#?}");
}

#[test]
fn preflight_advises_a_newer_release_only_for_a_newer_outbox() {
    let project = project_with("");
    project.write("text.db", "This is no database, although it is long enough to have a header. ".repeat(20));
    let answer = project.litepost(&["preflight", "--database", "text.db"]);
    assert!(answer.code == 2 && answer.says("hint: check the path") && !answer.says("newer"), "{answer:#?}");

    let answer = project.litepost(&["preflight", "--database", "text.db", "--json"]);
    let row = answer.json()["databases"][0].as_object().unwrap().clone();
    assert_eq!(row.keys().collect::<Vec<_>>(), ["database", "state", "verdict"]);
    assert_eq!(row["verdict"], "incompatible");

    project.execute("a.db", "UPDATE litepost_schema SET version = version + 100");
    assert!(project.bad(2, &["preflight"]).contains("use a newer litepost"));
}

#[test]
fn a_refused_content_type_header_names_its_key() {
    let project = project_with(
        "[app.a.sink.s]\ntype = 'webhook'\nconnection.url = 'https://hooks.invalid/'\n\
         connection.headers.Content-Type = 'text/xml'",
    );
    assert!(project.bad(1, &["check"]).contains("use connection.content_type"));
}

#[test]
fn a_missing_working_directory_is_not_blamed_on_the_program() {
    for kind in ["exec", "handler"] {
        let project = project_with(&format!(
            "[app.a.sink.s]\ntype = '{kind}'\nconnection = {{ command = ['cat'], cwd = 'gone' }}"
        ));
        let report = project.output(1, &["check", "--connect"]);
        assert!(report.contains("gone does not exist; correct connection.cwd"), "{report}");
    }
}
