//! An idle relay leaves its outbox and its SQL servers alone.

use std::time::Duration;

use litepost_testkit::cli::{Project, Relay};

fn configure(project: &Project, keys: &str, destinations: &str) {
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\nlease = '1s'\n{keys}\n{destinations}"));
}

fn start(project: &Project) -> Relay {
    project.relay_with(&[("LITEPOST_SHORT_TIMERS", "1")])
}

#[test]
fn a_db_dir_cannot_sleep() {
    let project = Project::new();
    let copy = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection = { path = 'copy.db' }";
    project.configure(&format!("[app.shop]\ndb_dir = 'data'\nsleep = '1h'\n{copy}"));
    let answer = project.litepost(&["check"]);
    assert!(answer.code == 1 && answer.says("does not apply to a db_dir"), "{answer:#?}");
}

#[cfg(feature = "postgres")]
mod system {
    use litepost_testkit::servers::Postgres;

    use super::*;

    #[test]
    fn checks_of_a_sql_server_back_off_and_the_next_delivery_notices_a_restore() {
        let (project, server) = (Project::new(), Postgres::start());
        let restore = || server.psql("CREATE DATABASE copy TEMPLATE postgres");
        server.psql("CREATE TABLE t (n int)");
        restore();
        let url = format!("{}copy", server.url().trim_end_matches("postgres"));
        configure(
            &project,
            "",
            &format!("[app.shop.db.copy]\ntype = 'postgres'\ntables = ['t']\nconnection.url = '{url}'"),
        );
        project.good(&["migrate"]);
        let statement = r#"{"sql": "INSERT INTO t VALUES (1)", "args": []}"#;
        let enqueue = || project.good(&["enqueue", "--topic", "t", "--type", "sql", "--payload", statement]);
        enqueue();
        let mut relay = start(&project);
        let sessions =
            || server.psql("SELECT sessions FROM pg_stat_database WHERE datname = 'copy'").parse::<u32>().unwrap();
        relay.until("the idle relay checks the ledger", |_| sessions() >= 2);
        let before = sessions();
        // Time for four more checks without the backoff.
        std::thread::sleep(Duration::from_secs(9));
        assert!(sessions() <= before + 1);

        server.psql("DROP DATABASE copy WITH (FORCE)");
        restore();
        assert_eq!(project.litepost(&["verify", "--remote"]).code, 1);
        enqueue();
        relay.until_logged("has lost data");
    }

    #[test]
    fn sleep_closes_an_idle_file_until_it_has_work() {
        const SINK: &str = "[app.shop.sink.none]\ntype = 'blackhole'\nconnection = {}";
        for journal_mode in ["WAL", "DELETE"] {
            let project = Project::new();
            configure(&project, "sleep = '1s'", SINK);
            let application = project.database("shop.db");
            application.pragma_update(None, "journal_mode", journal_mode).unwrap();
            project.good(&["migrate"]);
            let mut relay = start(&project);
            let number = |sql: &str| application.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
            let sleeps_after = |relay: &mut Relay, events: i64| {
                let sql = format!(
                    "SELECT count(*) FROM litepost_cursor WHERE owner IS NULL AND holder IS NOT NULL AND delivered = {events}"
                );
                relay.until("the relay delivers and closes the file", |_| number(&sql) == 1);
            };
            application.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', '1')").unwrap();
            sleeps_after(&mut relay, 1);
            relay.until("the event has its receipt", |_| number("SELECT count(*) FROM litepost_receipt") == 1);

            let version = number("PRAGMA data_version");
            application.execute_batch("CREATE TABLE orders (id)").unwrap();
            // Only gives a relay that writes the time to do so.
            std::thread::sleep(Duration::from_secs(2));
            assert!(relay.get("/ready").0 == 200 && project.good(&["status"]).contains("delivering"));
            assert_eq!(number("PRAGMA data_version"), version, "{journal_mode}: {}", relay.log());

            let later = "INSERT INTO litepost_outbox (topic, payload, deliver_after) VALUES ('t', '2', (unixepoch() + 4) * 1000)";
            application.execute_batch(later).unwrap();
            sleeps_after(&mut relay, 2);

            configure(&project, "", SINK);
            project.good(&["reload"]);
            let beat = || project.column::<i64>("shop.db", "SELECT beat FROM litepost_cursor")[0];
            let before = beat();
            relay.until("the relay stays awake without the key", |_| beat() > before + 6);
        }
    }
}
