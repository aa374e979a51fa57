//! A command takes no more than the operator meant.

use litepost_testkit::cli::Project;

const TENANTS: [&str; 3] = ["tenants/acme.db", "tenants/bolt.db", "tenants/cork.db"];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The first two tenants have two pending statements with the key 42, of which the first will become a dead letter.
fn tenants() -> Project {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'tenants/*.db'\nmax_attempts = 1\n\
         [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection.path = 'copy.db'\n",
    );
    project.execute("copy.db", "CREATE TABLE t (n CHECK (n > 0))");
    std::fs::create_dir(project.path("tenants")).unwrap();
    for file in TENANTS {
        project.good(&["migrate", "--database", file]);
    }
    project.good(&["run", "--until-idle"]);

    for (file, key) in TENANTS.into_iter().zip([42, 42, 7]) {
        project.execute(
            file,
            &format!(
                "INSERT INTO litepost_outbox (topic, key, type, payload) \
                 SELECT 't', '{key}', 'sql', json_object('sql', 'INSERT INTO t VALUES (' || value || ')') FROM json_each('[0, 1]')"
            ),
        );
    }
    project
}

fn changed_tenants(project: &Project) -> [bool; 3] {
    TENANTS.map(|file| project.column::<i64>(file, "SELECT count(*) FROM litepost_audit") != [0])
}

#[test]
fn a_key_of_several_tenants_needs_a_file_or_all() {
    for command in [
        "skip shop.copy",
        "resume shop.copy",
        "dead discard",
        "dead replay --rate 1000",
        "dead replay --in-order --destination shop.copy",
    ] {
        for (hint_index, expected) in [(1, [true, false]), (3, [true, true])] {
            let project = tenants();
            if !command.starts_with("skip") {
                project.bad(1, &["run", "--until-idle"]);
            }

            let refusal = project.bad(1, &words(&format!("{command} --key 42")));
            assert!(refusal.contains("matches in 2 files: tenants/acme.db, tenants/bolt.db"), "{refusal}");
            assert_eq!(changed_tenants(&project), [false; 3], "{command}");

            let hint = refusal.split('`').nth(hint_index).unwrap();
            project.good(&words(hint)[1..]);
            assert_eq!(changed_tenants(&project)[..2], expected, "{hint}");
            project.good(&words(&format!("{command} --key 7")));
        }
    }
}

#[test]
fn a_key_that_was_paused_in_all_files_is_resumed_in_all() {
    let project = tenants();
    project.good(&words("pause shop.copy --key 42"));
    project.good(&words("resume shop.copy --key 42"));

    let pause_counts = TENANTS.map(|file| project.column::<i64>(file, "SELECT count(*) FROM litepost_pause")[0]);
    assert_eq!(pause_counts, [0; 3]);
}

/// Its pending events have the ids 2, 1 and 3, in that order.
fn shop_with_numeric_ids() -> Project {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n",
    );
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    project.execute(
        "shop.db",
        "INSERT INTO litepost_outbox (id, topic, payload) VALUES ('2', 't', ''), ('1', 't', ''), ('3', 't', '')",
    );
    project
}

#[test]
fn skip_takes_only_what_is_named_without_doubt() {
    for (arguments, skipped_seqs) in [
        ("1", &[][..]),
        ("3 2", &[]),
        ("--all --up-to 2", &[]),
        ("--topic x --topic t", &[]),
        ("--all --up-to seq:1 --up-to seq:3", &[]),
        ("3", &[3]),
        ("--seq 1 --seq 3", &[1, 3]),
        ("--id 1", &[2]),
        ("--all --up-to seq:2", &[1, 2]),
        ("--all --up-to id:2", &[1]),
    ] {
        let project = shop_with_numeric_ids();
        let answer = project.litepost(&words(&format!("skip shop.out {arguments}")));

        assert_eq!(answer.code == 0, !skipped_seqs.is_empty(), "{arguments}: {answer:?}");
        assert_eq!(
            project.column::<i64>("shop.db", "SELECT seq FROM litepost_skip ORDER BY seq"),
            skipped_seqs,
            "{arguments}"
        );
    }
}

#[test]
fn rewind_refuses_a_number_with_two_meanings() {
    let project = shop_with_numeric_ids();
    project.configure(&project.read("litepost.toml").replace("'shop.db'", "'shop.db'\nretain = '1d'"));
    project.good(&["run", "--until-idle"]);

    assert!(project.bad(1, &words("rewind shop.out --to 1")).contains("seq:1 for the position, or id:1"));
    for (target, acked) in [("id:1", 1), ("seq:1", 0)] {
        project.good(&["rewind", "shop.out", "--to", target]);
        assert_eq!(project.column::<i64>("shop.db", "SELECT acked FROM litepost_cursor"), [acked]);
    }
}
