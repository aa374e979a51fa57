//! `litepost replicate` with PostgreSQL as the target.

use std::sync::atomic::{AtomicBool, Ordering};

use litepost_testkit::cli::{Answer, Project, Relay};
use litepost_testkit::servers::Postgres;

use crate::site::{SHOP, destinations, has, postgres, query, site};

const SECRET: &str = "zq7Xplanted9Wk";

/// The answer to `sql`; empty while the table does not exist.
fn rows(server: &Postgres, table: &str, sql: &str) -> String {
    if server.psql(&format!("SELECT to_regclass('{table}')")).is_empty() { String::new() } else { server.psql(sql) }
}

#[test]
fn one_command_copies_follows_and_resumes_after_an_unfit_value() {
    let (server, project) = (postgres(), site(SHOP));
    let url = server.url();
    let command = ["replicate", "app.db", &url, "--name", "pg", "--type", "orders.total=smallint"];
    let until_idle = [&command[..], &["--until-idle"]].concat();
    assert_eq!(project.good(&until_idle), "replica.pg: up to date\n");
    assert_eq!(
        server.psql("SELECT *, pg_typeof(total) FROM orders ORDER BY id"),
        "10|1|4999|smallint\n11|2|120|smallint"
    );

    project.execute(
        "app.db",
        "BEGIN; UPDATE users SET name = 'bo' WHERE id = 2; UPDATE orders SET total = 40000 WHERE id = 11; COMMIT",
    );
    has(&project.bad(1, &until_idle), &["table orders, key 11, column total"]);

    let mut command = project.command(&[&command[..], &["--admin", "127.0.0.1:0"]].concat());
    command.env("LOG_LEVEL", "info");
    let mut running = Relay::spawn(command);
    running.until_logged("table orders, key 11, column total");
    let status = || project.good(&["status", "--database", "app.db"]);
    running.until("status has the reason", |_| status().contains("is unavailable: table orders, key 11"));
    assert_eq!(server.psql("SELECT name FROM users WHERE id = 2"), "bob", "half of a transaction was applied");
    let lag = |running: &mut Relay| -> f64 {
        let metrics = running.get("/metrics").1;
        let name = "litepost_replica_lag_seconds{destination=\"replica.pg\"} ";
        metrics.lines().find_map(|line| line.strip_prefix(name)).expect(&metrics).parse().unwrap()
    };
    assert!(lag(&mut running) > 0.0);
    has(&running.get("/").1, &["Replication", "following"]);
    has(&running.get("/events").1, &["No event matches"]);

    project.execute("app.db",
        "UPDATE orders SET total = 400 WHERE id = 11; CREATE TABLE later (id TEXT PRIMARY KEY); INSERT INTO later VALUES ('a')",
    );
    running.until("replication resumes", |_| rows(&server, "later", "SELECT * FROM later") == "a");
    assert_eq!(server.psql("SELECT name, total FROM users u JOIN orders ON user_id = u.id WHERE u.id = 2"), "bo|400");
    running.until("the lag ends", |_| destinations(&project)[0]["replica"]["pending_changes"] == 0);
    assert!(lag(&mut running) <= 0.0);
    assert_eq!(running.stop("TERM"), Some(0));

    server.stop();
    has(&project.bad(1, &until_idle), &["replica.pg is not up to date"]);
}

/// Moves money between accounts until `stop` is set. Account 1 is never touched.
fn transfer(project: &Project, stop: &AtomicBool) {
    let connection = project.database("app.db");
    connection.execute_batch("PRAGMA synchronous = OFF").unwrap();

    for step in (0_i64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (from, to) = (2 + step * 7_919 % 100_000, 2 + step * 104_729 % 100_000);
        let sql = format!(
            "BEGIN IMMEDIATE; UPDATE accounts SET balance = balance - 1 WHERE id = {from};
             UPDATE accounts SET balance = balance + 1 WHERE id = {to}; COMMIT"
        );
        connection.execute_batch(&sql).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_copy_that_is_killed_beside_live_writes_resumes() {
    // The last row does not fit, so the copy cannot end before the kill.
    let project = site(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL, note TEXT);
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300000)
         INSERT INTO accounts SELECT i, 100, printf('%0100d', i) FROM n;
         UPDATE accounts SET balance = 'none' WHERE id = 300000",
    );
    let (server, stop) = (postgres(), AtomicBool::new(false));
    let url = server.url();
    let command = ["replicate", "app.db", &url, "--type", "accounts.balance=bigint"];
    let first_row = || rows(&server, "accounts", "SELECT xmin FROM accounts WHERE id = 1");
    let copied_by = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| transfer(&project, &stop));
        let mut running = project.start(&command);
        litepost_testkit::until_transient("a part is copied", || !first_row().is_empty());
        running.until_logged("copying: ");
        assert_eq!(running.stop("KILL"), None);
        let copied_by = first_row();
        assert_eq!(destinations(&project)[0]["replica"]["copying"], true);

        project.execute("app.db", "UPDATE accounts SET balance = 100 WHERE id = 300000");
        let mut running = project.start(&command);
        running.until_logged("following changes");
        assert_eq!(server.psql("SELECT count(*), sum(balance) FROM accounts"), "300000|30000000");
        assert_eq!(running.stop("KILL"), None);
        copied_by
    });
    project.good(&[&command[..], &["--until-idle"]].concat());
    let changed = "SELECT id, balance FROM accounts WHERE balance <> 100 ORDER BY id";
    assert_ne!(server.psql(changed), "");
    assert_eq!(server.psql(changed), query(&project, "app.db", changed));
    assert_eq!(first_row(), copied_by, "the copy started again");
}

#[test]
fn no_output_or_file_has_the_password_and_a_new_password_resumes() {
    let (server, project) = (postgres(), site(SHOP));
    let url = |password: &str| format!("postgres://postgres:{password}@127.0.0.1:{}/postgres", server.port());
    let check = |code: i32, arguments: &[&str]| {
        let mut command = project.command(arguments);
        let answer = Answer::of(command.env("LITEPOST_TARGET", url(SECRET)).env("RUST_LOG", "trace").output().unwrap());
        let leak = answer.stdout.lines().chain(answer.stderr.lines()).find(|line| line.contains(SECRET));
        assert_eq!((answer.code, leak), (code, None), "{arguments:?}");
    };
    project.good(&["replicate", "app.db", &url("old"), "--until-idle"]);
    project.execute("app.db", "DELETE FROM orders WHERE id = 10");
    for flags in [&["--until-idle"][..], &["--help"], &["--dry-run"], &["--verify"], &["--repair", "--json"]] {
        check(0, &[&["replicate", "app.db"], flags].concat());
    }
    assert_eq!((destinations(&project).len(), server.psql("SELECT id FROM orders")), (1, "11".to_owned()));

    let (good, bad) = (url(SECRET), format!("postgres://postgres:{SECRET}@127.0.0.1:port/postgres"));
    check(1, &["replicate", &good, "app.db"]);
    check(1, &["replicate", "app.db", "--tables", "users", "orders", &good]);
    check(1, &["replicate", "app.db", &bad]);
    check(1, &["replicate", "app.db", &format!("{good}_missing")]);
    project.configure("[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.pg]\ntype = 'postgres'\nconnection = { url = '${LITEPOST_TARGET}' }",
    );
    server.stop();
    for arguments in [&["replicate", "app.db", "--until-idle"][..], &["replicate", "--verify"], &["check", "--connect"]]
    {
        check(1, arguments);
    }
    check(0, &["status", "--json"]);
    check(0, &["replicate", "app.db", "--remove"]);
    for file in std::fs::read_dir(project.folder()).unwrap() {
        assert!(!String::from_utf8_lossy(&std::fs::read(file.unwrap().path()).unwrap()).contains(SECRET));
    }
}

#[test]
fn a_statement_that_outlasts_the_timeout_gets_more_time() {
    let (server, project) = (postgres(), site(SHOP));
    let replica = format!("type = 'postgres'\nconnection = {{ url = '{}', batch_timeout_ms = 1000 }}", server.url());
    project.configure(&format!("[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.pg]\n{replica}"));
    let mut running = project.start(&["replicate"]);
    running.until_logged("following changes");
    server.psql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.5); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    project.execute("app.db", "INSERT INTO orders VALUES (12, 1, 5)");
    running.until("the row arrives", |_| server.psql("SELECT count(*) FROM orders") == "3");
}

#[test]
fn a_column_that_the_target_generates_is_named_and_not_compared() {
    for key in ["PRIMARY KEY", ""] {
        let rows = "INSERT INTO boards (id, title) VALUES (1, 'spring'), (2, 'summer')";
        let (server, project) =
            (postgres(), site(&format!("CREATE TABLE boards (id INTEGER {key}, title TEXT, words TEXT); {rows}")));
        let words = "words tsvector GENERATED ALWAYS AS (to_tsvector('simple', title)) STORED";
        server.psql(&format!("CREATE TABLE boards (id int {key}, title text, {words})"));
        let run = |flags: &str| {
            let url = server.url();
            project.litepost(&["replicate", "app.db", &url].into_iter().chain(flags.split(' ')).collect::<Vec<_>>())
        };
        for flags in
            ["--dry-run", "--until-idle", "--verify", "--repair", "--cutover --dry-run", "--cutover", "--verify"]
        {
            let answer = run(flags);
            assert!(answer.code == 0 && answer.says("boards.words is generated"), "{flags}: {answer:?}");
        }
        server.psql("UPDATE boards SET title = 'edited' WHERE id = 1");
        assert_eq!(run("--verify").code, 1);
    }
}

#[test]
fn a_first_copy_gets_through_a_link_that_never_carries_all_of_it() {
    let rows = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 3000) \
        INSERT INTO readings SELECT n, hex(randomblob(100)) FROM s";
    let (server, project) =
        (postgres(), site(&format!("CREATE TABLE readings (id INTEGER PRIMARY KEY, v TEXT); {rows}")));
    let link = litepost_testkit::proxy::Proxy::start(server.port());
    link.cut_every(250_000);
    let url = server.url().replace(&format!(":{}", server.port()), &format!(":{}", link.port()));
    let mut running = project.start(&["replicate", "app.db", &url]);
    running
        .until("all rows have arrived", |_| self::rows(&server, "readings", "SELECT count(*) FROM readings") == "3000");
    assert!(link.cuts() >= 2);
}
