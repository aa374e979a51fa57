//! A SQLite destination whose foreign keys cascade needs `connection.foreign_keys`.

use super::*;

fn shop_with_lines(action: &str) -> Project {
    let project = shop("");
    project.execute(
        "copy.db",
        &format!(
            "CREATE TABLE lines (order_id REFERENCES orders ON DELETE {action});
             INSERT INTO orders VALUES (1); INSERT INTO lines VALUES (1)"
        ),
    );
    enqueue(&project, "orders", None, "DELETE FROM orders WHERE id = 1");
    set_balances(&project, &[(1, 10)]);
    project
}

fn orders_and_lines(project: &Project) -> Vec<i64> {
    project.column("copy.db", "SELECT count(*) FROM orders UNION ALL SELECT count(order_id) FROM lines")
}

#[test]
fn the_parent_waits_for_the_setting_and_other_tables_go_on() {
    for (action, value, lines) in [("CASCADE", true, 0), ("SET NULL", true, 0), ("CASCADE", false, 1)] {
        let project = shop_with_lines(action);
        let check = project.litepost(&["check", "--connect"]);
        assert!(check.code == 1 && check.says("connection.foreign_keys"), "{check:?}");
        assert_eq!((deliver(&project), orders_and_lines(&project)), ((1, vec![10, 0]), vec![1, 1]));
        assert!(project.litepost(&["status"]).says("set connection.foreign_keys = true"));

        project.configure(&format!("{}connection.foreign_keys = {value}\n", project.read("litepost.toml")));
        assert_eq!((deliver(&project).0, orders_and_lines(&project)), (0, vec![0, lines]));
    }
}

#[test]
fn a_foreign_key_that_changes_nothing_needs_no_setting() {
    let project = shop_with_lines("NO ACTION");
    assert_eq!((deliver(&project).0, orders_and_lines(&project)), (0, vec![0, 1]));
}

#[test]
fn a_child_waits_too_and_keeps_its_order_with_the_parent() {
    let project = shop("");
    project.execute("copy.db", "DROP TABLE notes; CREATE TABLE notes (n REFERENCES orders ON DELETE CASCADE)");
    for _ in 0..3 {
        enqueue(&project, "orders", None, "DELETE FROM orders WHERE id = 1");
        enqueue(&project, "orders", None, "INSERT INTO orders VALUES (1)");
        enqueue(&project, "notes", None, "INSERT INTO notes VALUES (1)");
    }
    assert_eq!(deliver(&project).0, 1);

    project.configure(&(project.read("litepost.toml") + "connection.foreign_keys = true"));
    assert_eq!(deliver(&project).0, 0);
    assert_eq!(project.column::<i64>("copy.db", "SELECT n FROM notes"), [1]);
}

#[test]
fn the_tables_of_a_db_dir_continue_in_order_once_it_is_set() {
    let project = shop_with("db_dir = 'data'", "");
    project.execute("copy.db", "DROP TABLE notes; CREATE TABLE notes (n REFERENCES orders ON DELETE CASCADE)");
    for (table, sql) in [
        ("orders", "INSERT INTO orders VALUES (1)"),
        ("notes", "INSERT INTO notes VALUES (1)"),
        ("orders", "INSERT INTO orders SELECT 10 + count(*) FROM notes"),
    ] {
        std::thread::sleep(std::time::Duration::from_millis(2));
        enqueue(&project, table, None, sql);
    }
    assert_eq!(deliver(&project).0, 1);

    project.configure(&(project.read("litepost.toml") + "connection.foreign_keys = true"));
    let orders = || project.column::<i64>("copy.db", "SELECT id FROM orders ORDER BY id");
    project.relay().until("both orders have arrived", |_| orders().len() == 2);
    assert_eq!(orders(), [1, 11]);
}
