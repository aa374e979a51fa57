//! Status, the dashboard, verification, repair and removal.

use litepost_testkit::cli::Relay;

use super::{PATTERN, Tenants};
use crate::site::{SHOP, has, query};

#[test]
fn broken_sources_are_named_and_the_others_continue() {
    let names: Vec<String> = (0..18).map(|number| format!("fine{number:02}")).collect();
    let tenants = Tenants::new(&names.iter().map(String::as_str).chain(["<unfit>"]).collect::<Vec<_>>(), SHOP);
    tenants.execute("<unfit>", "UPDATE orders SET total = 'much' WHERE id = 11");
    tenants.project.write("tenants/corrupt.db", "not a database ".repeat(100));
    // Any further connection would be refused.
    tenants.server.psql("CREATE ROLE few LOGIN CONNECTION LIMIT 8; GRANT ALL ON SCHEMA public TO few");
    let url = tenants.url.replace("postgres@", "few@");
    let replica = format!("type = 'postgres'\nconnection.url = '{url}'\nsource_column = 'tenant'");
    tenants.project.configure(&format!("[app.shop]\ndatabase = '{PATTERN}'\n[app.shop.replica.all]\n{replica}"));
    let mut command = tenants.project.command(&["run", "--admin", "127.0.0.1:0"]);
    command.env("LOG_LEVEL", "info");
    let mut relay = Relay::spawn(command);
    relay.until_logged("<unfit>.db: table orders, key 11");
    tenants.execute("late", SHOP);
    let copied = || tenants.rows("SELECT count(DISTINCT tenant) FROM users");
    relay.until("the others are copied", |_| copied() == "19");

    let totals = "21 sources: 19 following, 2 with a problem";
    for arguments in [&["status"][..], &["status", "--database", PATTERN]] {
        let mut status = String::new();
        relay.until("status has the totals", |_| {
            status = tenants.project.litepost(arguments).stdout;
            status.contains(totals)
        });
        has(
            &status,
            &[
                "tenants/corrupt.db: the outbox cannot be read",
                "tenants/<unfit>.db: the destination is unavailable: table orders",
            ],
        );
        assert!(!status.contains("fine"), "{status}");
    }
    let status = tenants.project.litepost(&["status", "--json"]);
    assert_eq!((status.code, status.json()["destinations"][0]["sources"].as_array().unwrap().len()), (1, 21));
    let (_, page) = relay.get("/");
    has(&page, &["Sources", "tenants/corrupt.db"]);
    assert!(!page.contains("fine0") && !page.contains("<unfit>"), "{page}");

    tenants.execute("<unfit>", "UPDATE orders SET total = 1");
    relay.until("the corrected source is copied", |_| copied() == "20");
    assert!(!relay.log().contains("too many connections"), "{}", relay.log());
    let verified = tenants.project.litepost(&["replicate", "--verify"]);
    assert!(verified.code == 1 && verified.says("20 of 21 sources") && verified.says("(corrupt.db)"), "{verified:#?}");
}

#[test]
fn verify_repair_and_remove_apply_to_one_source_or_to_all() {
    let tenants = Tenants::new(&["a", "b", "c", "gone"], SHOP);
    has(&tenants.good(&["--dry-run"]), &["PRIMARY KEY (\"tenant\", \"id\")"]);
    tenants.good(&["--until-idle", "--exclude", "users.password"]);
    tenants.delete("gone");
    tenants
        .server
        .psql("DELETE FROM orders WHERE tenant = 'a.db' AND id = 10; INSERT INTO orders VALUES ('b.db', 12, 1, 1)");
    has(&tenants.bad(&["--verify"]), &["1 missing", "1 extra", "1 of 3 sources", "rows of gone.db"]);
    tenants.good(&["--verify", "--source", "tenants/c.db"]);
    tenants.good(&["--repair", "--source", "a.db"]);
    assert_eq!(tenants.totals(), "a.db|5119 b.db|5120 c.db|5119 gone.db|5119");
    tenants.good(&["--repair"]);
    has(&tenants.project.good(&["status", "--target", &tenants.url]), &["4 sources", "gone.db"]);

    has(&tenants.bad(&["--remove-source", "gone"]), &["no source gone", "gone.db"]);
    tenants.good(&["--remove-source", "*", "--dry-run"]);
    tenants.good(&["--remove-source", "gone.db"]);
    tenants.execute("0new", SHOP);
    let mut running = tenants.start();
    running.until("the new file arrives", |_| tenants.totals() == "0new.db|5119 a.db|5119 b.db|5119 c.db|5119");
    assert_eq!(tenants.rows("SELECT DISTINCT tables -> 'users' FROM litepost_sources"), r#"["id", "name"]"#);
    has(&tenants.bad(&["--remove"]), &["would add it again"]);
    running.stop("TERM");

    let is_clean = |name| {
        query(
            &tenants.project,
            &format!("tenants/{name}.db"),
            "SELECT 1 FROM sqlite_schema WHERE name LIKE 'litepost%'",
        )
        .is_empty()
    };
    tenants.good(&["--remove", "--source", "a.db"]);
    assert_eq!(["a", "b", "c"].map(is_clean), [true, false, false]);
    tenants.good(&["--remove"]);
    assert_eq!(["a", "b", "c"].map(is_clean), [true; 3]);
    assert_eq!(tenants.rows("SELECT count(*) FROM users"), "8");
    tenants.good(&["--remove-source", "*"]);
    assert_eq!(tenants.rows("SELECT count(*) FROM users"), "0");
}

#[test]
fn a_source_is_removed_only_with_all_its_tables() {
    let tenants = Tenants::new(&["a", "b"], SHOP);
    tenants.good(&["--until-idle"]);

    has(&tenants.bad(&["--remove-source", "a.db", "--tables", "users"]), &["cannot leave out orders"]);
    has(&tenants.bad(&["--remove-source", "*", "--exclude", "orders"]), &["cannot leave out orders"]);
    assert_eq!(tenants.totals(), "a.db|5119 b.db|5119");

    tenants.good(&["--remove-source", "a.db", "--tables", "users,Orders"]);
    assert_eq!(tenants.totals(), "b.db|5119");
}

#[test]
fn a_mistaken_command_changes_no_file() {
    let tenants = Tenants::new(&["a", "b"], SHOP);
    let (url, column) = (tenants.url.as_str(), "--source-column=tenant");
    for (arguments, expected) in [
        (&[PATTERN, url][..], "add --source-column"),
        (&[PATTERN, "copy.db", column], "need a PostgreSQL target"),
        (&[PATTERN, url, column, "--overwrite"], "--overwrite: this could erase"),
        (&[PATTERN, url, column, "--drop-removed"], "--drop-removed: this could erase"),
        (&[PATTERN, url, column, "--source=a.db"], "only selects a file"),
        (&[PATTERN, url, column, "--tables=order"], "no table \"order\""),
        (&[PATTERN, url, "--source-column=total"], "a column total of its own"),
        (&[PATTERN, url, "--source-column=xmin"], "reserved"),
        (&["tenant/*.db", url, column], "no database matches"),
        (&["tenants/a.db", url, column], "the source has no name"),
        (&["tenants/a.db", url, "--source=a"], "no source column"),
    ] {
        has(&tenants.project.bad(1, &[&["replicate", "--until-idle"], arguments].concat()), &[expected]);
    }
    has(&tenants.bad(&["--cutover"]), &["cannot be cut over"]);
    assert_eq!(
        query(&tenants.project, "tenants/a.db", "SELECT name FROM sqlite_schema WHERE name LIKE 'litepost%'"),
        ""
    );
}
