//! `replicate --remove` does no more than its command line and its preview say.

use litepost_testkit::cli::Project;

/// `app.db` has two tables, and an outbox that the application has created.
fn replicated_project() -> Project {
    let project = Project::new();
    project
        .execute("app.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY); CREATE TABLE logs (id INTEGER PRIMARY KEY)");
    project.good(&["migrate", "--database", "app.db"]);
    project.good(&["replicate", "app.db", "copy.db", "--until-idle"]);
    project
}

fn schema_names(project: &Project) -> Vec<String> {
    project.column("app.db", "SELECT name FROM sqlite_schema ORDER BY name")
}

#[test]
fn a_removal_is_refused_unless_it_names_all_replicated_tables() {
    let project = replicated_project();
    let names_before = schema_names(&project);

    for selection in ["--tables=logs", "--exclude=orders"] {
        let error = project.bad(1, &["replicate", "app.db", "--remove", selection]);
        assert!(error.contains("cannot leave out orders"), "{error}");
    }
    assert_eq!(schema_names(&project), names_before);

    let output = project.good(&["replicate", "app.db", "--remove", "--tables=LOGS,orders", "--exclude=orders.id"]);
    assert!(output.starts_with("removed"), "{output}");
}

#[test]
fn the_preview_of_a_removal_says_whether_the_outbox_is_dropped() {
    let project = replicated_project();
    let names_before = schema_names(&project);
    let preview =
        |flags: &[&str]| project.litepost(&[&["replicate", "app.db", "--remove", "--dry-run"], flags].concat());

    assert!(preview(&[]).says("litepost's tables stay"));
    assert!(preview(&["--purge"]).says("would drop litepost's tables from app.db"));
    assert_eq!(schema_names(&project), names_before);

    project.good(&["replicate", "app.db", "--remove", "--purge"]);
    assert_eq!(schema_names(&project), ["logs", "orders"]);
}
