//! `litepost rename`, from the relay's hint to the audit trail.

use litepost_testkit::cli::Project;

const CONFIG: &str = "my shop.toml";

fn configure(project: &Project, app: &str, name: &str) {
    project.write(
        CONFIG,
        format!(
            "[app.{app}]\ndatabase = 'shop.db'\nretain = '7d'\n[app.{app}.db.{name}]\ntype = 'sqlite'\ntables = ['t']\n\
             retry.max_attempts = 1\nconnection.path = 'wh.db'\n"
        ),
    );
}

fn with_config<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [arguments, &["--config", CONFIG]].concat()
}

#[test]
fn reload_finds_the_relay_that_lost_its_lanes_to_a_rename() {
    let project = crate::recovery::shop("");
    crate::recovery::write(&project, &[("k", 1)]);
    let mut relay = project.relay();
    let delivered = || project.column::<i64>("shop.db", "SELECT coalesce(sum(delivered), 0) FROM litepost_cursor")[0];
    relay.until("the first is delivered", |_| delivered() == 1);
    let text = project.read("litepost.toml");
    project.configure(&text.replace("db.copy]", "db.renamed]"));
    project.good(&["rename", "shop.copy", "shop.renamed"]);
    assert!(project.good(&["reload"]).contains("started: shop.renamed"));
    crate::recovery::write(&project, &[("k", 2)]);
    relay.until("the second is delivered", |_| delivered() == 2);
    assert_eq!(crate::recovery::applied(&project), "1 2");
}

mod system {
    use super::*;

    #[test]
    fn the_printed_command_moves_everything_and_can_be_repeated() {
        let project = Project::new();
        let good = |arguments: &[&str]| project.good(&with_config(arguments));
        let bad = |arguments: &[&str]| project.bad(1, &with_config(arguments));
        let target = project.database("wh.db");
        target.execute_batch("CREATE TABLE t (n CHECK (n < 50)); INSERT INTO t VALUES (0)").unwrap();
        let balance = || project.column::<i64>("wh.db", "SELECT n FROM t")[0];
        configure(&project, "shop", "wh");
        project.good(&["migrate", "--database", "shop.db"]);
        let outbox = project.database("shop.db");
        for amount in [1, 100, 1_000] {
            let sql = "INSERT INTO litepost_outbox (topic, type, payload) VALUES ('t', 'sql', ?1)";
            outbox.execute(sql, [format!(r#"{{"sql": "UPDATE t SET n = n + {amount}"}}"#)]).unwrap();
        }
        project.litepost(&with_config(&["run", "--until-idle"]));
        // A replay is pending under the old name, and one dead letter is open.
        good(&["dead", "replay", "1"]);
        target.execute_batch("DROP TABLE t; CREATE TABLE t (n); INSERT INTO t VALUES (1)").unwrap();
        assert!(bad(&["rename", "shop.wh", "shop.warehouse"]).contains("has no destination shop.warehouse"));

        configure(&project, "shop", "warehouse");
        let stopped = project.litepost(&with_config(&["run", "--until-idle"]));
        let said = format!("{}{}", stopped.stdout, stopped.stderr);
        let hint = said.split('`').find(|part| part.starts_with("litepost rename")).expect(&said);
        let checked = project.litepost(&with_config(&["check", "--connect"]));
        assert!(checked.code == 1 && checked.stdout.contains(hint), "{checked:#?}");
        assert!(good(&["rename", "shop.wh", "shop.warehouse", "--dry-run"]).starts_with("would rename"));
        assert!(bad(&["rename", "shop.typo", "shop.warehouse"]).contains("knows shop.typo"));
        assert_eq!((stopped.code, balance()), (1, 1));
        for expected in ["renamed shop.wh to", "already renamed shop.wh to"] {
            let command = hint.replacen("litepost", env!("CARGO_BIN_EXE_litepost"), 1);
            let output = std::process::Command::new("sh").args(["-c", &command]).current_dir("/").output().unwrap();
            assert!(output.stdout.starts_with(expected.as_bytes()), "{output:?}");
        }

        configure(&project, "store", "warehouse");
        good(&["rename", "shop", "store"]);
        good(&["run", "--until-idle"]);
        assert_eq!(balance(), 101, "the replay has followed both renames");
        good(&["dead", "replay", "2"]);
        good(&["run", "--until-idle"]);
        assert_eq!(balance(), 1_101);
        good(&["verify", "--remote"]);
        assert!(!good(&["status"]).contains("shop.w"));
        assert_eq!(
            project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_audit WHERE action = 'rename'"),
            [2]
        );
    }
}
