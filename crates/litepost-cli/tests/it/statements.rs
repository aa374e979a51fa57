//! With default settings, a SQL destination ends with the right rows.

mod cascades;
mod holds;
mod replays;
mod tables;

use litepost_testkit::cli::Project;
use serde_json::json;

/// Its triggers reject what the table `refused` lists: a wallet's balance, or an order's id.
const SCHEMA: &str = "CREATE TABLE wallets (id INTEGER PRIMARY KEY, balance); INSERT INTO wallets VALUES (1, 0), (2, 0);
    CREATE TABLE orders (id INTEGER PRIMARY KEY); CREATE TABLE totals (orders); CREATE TABLE notes (n);
    CREATE TABLE refused (n);
    CREATE TRIGGER wallet BEFORE UPDATE ON wallets WHEN new.balance IN refused BEGIN SELECT raise(ABORT, 'refused'); END;
    CREATE TRIGGER \"order\" BEFORE INSERT ON orders WHEN new.id IN refused BEGIN SELECT raise(ABORT, 'refused'); END";

const TABLES: &str = "['totals', 'wallets', 'orders', 'notes']";

/// `outbox` and `settings` are lines of the app. Nothing else differs from the defaults.
fn shop_with(outbox: &str, settings: &str) -> Project {
    let project = Project::with_config(&format!(
        "[app.shop]\n{outbox}\n{settings}\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = {TABLES}\nconnection.path = 'copy.db'\n"
    ));
    project.execute("copy.db", SCHEMA);
    project.good(&["migrate"]);
    project
}

/// A rejected statement becomes a dead letter at once.
fn shop(settings: &str) -> Project {
    shop_with("database = 'shop.db'\nmax_attempts = 1", settings)
}

fn enqueue(project: &Project, table: &str, key: Option<&str>, sql: &str) {
    let payload = json!({ "sql": sql }).to_string();
    let mut arguments = vec!["enqueue", "--topic", table, "--type=sql", "--payload", &payload];
    arguments.extend(key.into_iter().flat_map(|key| ["--key", key]));
    project.good(&arguments);
}

/// Sets each wallet's balance, with the wallet as the key.
fn set_balances(project: &Project, balances: &[(i64, i64)]) {
    for (id, balance) in balances {
        enqueue(
            project,
            "wallets",
            Some(&id.to_string()),
            &format!("UPDATE wallets SET balance = {balance} WHERE id = {id}"),
        );
    }
}

fn refuse(project: &Project, numbers: &[i64]) {
    project.execute(
        "copy.db",
        &format!("DELETE FROM refused; INSERT INTO refused SELECT value FROM json_each('{numbers:?}')"),
    );
}

fn balances(project: &Project) -> Vec<i64> {
    project.column("copy.db", "SELECT balance FROM wallets ORDER BY id")
}

/// Delivers what it can, and returns the exit status and the balances.
#[track_caller]
fn deliver(project: &Project) -> (i32, Vec<i64>) {
    let code = project.litepost(&["run", "--until-idle"]).code;
    project.good(&["verify"]);
    (code, balances(project))
}

/// Runs the first command in `text` that contains `part`.
#[track_caller]
fn paste(project: &Project, text: &str, part: &str) {
    let command = text.split('`').find(|quoted| quoted.starts_with("litepost ") && quoted.contains(part));
    let answer = project.script(command.unwrap_or_else(|| panic!("no command with {part}: {text}")));
    assert_eq!(answer.code, 0, "{answer:?}");
}
