//! A `writer_class` cannot serve a pattern. That is reported, and harms nothing else.

use litepost_testkit::cli::Project;

const APP: &str = "[app.shop]\ndatabase = 'tenants/*.db'\n\
    [app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'events.jsonl'\n[app.shop.db.main]\ntables = ['orders']";
const REASON: &str = "a writer_class cannot serve a pattern";

#[test]
fn a_writer_of_a_pattern_is_reported_and_its_statements_wait_for_a_built_in_type() {
    let project = Project::with_config(&format!("{APP}\nwriter_class = 'warehouse:Writer'"));
    project.write("tenants/notes.txt", "");
    project.good(&["migrate", "--database", "tenants/acme.db"]);
    let statement = r#"{"sql": "INSERT INTO orders VALUES (?)", "args": [501]}"#;
    project.good(&["enqueue", "--database", "tenants/acme.db", "--topic=orders", "--type=sql", "--payload", statement]);

    let check = project.litepost(&["check"]);
    assert!(check.code == 0 && check.says(REASON) && check.says("built-in type"), "{check:#?}");
    assert_eq!(project.litepost(&["check", "--strict"]).code, 1);

    let run = project.litepost(&["run", "--until-idle"]);
    assert!(run.code == 1 && !run.says("journal"), "{run:#?}");
    assert!(project.litepost(&["status"]).says(REASON));
    assert_eq!(project.json_lines("events.jsonl").len(), 1);
    assert!(!project.script("ls -a tenants").says("writer"));

    project.execute("warehouse.db", "CREATE TABLE orders (id)");
    project.configure(&format!("{APP}\ntype = 'sqlite'\nconnection.path = 'warehouse.db'"));
    project.good(&["run", "--until-idle"]);
    assert_eq!(project.column::<i64>("warehouse.db", "SELECT id FROM orders"), [501]);
}
