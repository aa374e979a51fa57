//! A file that a flag selects has the settings of the default configuration.

use litepost_testkit::cli::Project;

use super::{SINK, TENANTS, count, enqueue_statement, tables, tenants, words};

/// An outbox with five delivered events, which its configuration retains.
fn retained_events() -> Project {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = 'shop.db'\nretain = '7d'\n{SINK}"));
    project.good(&["migrate"]);
    project.execute(
        "shop.db",
        "INSERT INTO litepost_outbox (topic, payload) SELECT 't', value || '' FROM json_each('[1,2,3,4,5]')",
    );
    project.good(&["run", "--until-idle"]);
    project
}

#[test]
fn prune_keeps_what_is_retained_however_the_file_is_named() {
    let project = retained_events();
    std::os::unix::fs::symlink("shop.db", project.path("link.db")).unwrap();
    let secret = "[app.shop.sink.hook]\ntype = 'webhook'\nconnection.url = '${cmd:touch asked}'";
    project.configure(&(project.read("litepost.toml") + secret));

    for name in ["shop.db", "./shop.db", "link.db", project.path("shop.db").to_str().unwrap(), "."] {
        project.good(&["prune", "--database", name]);
        assert_eq!(count(&project, "shop.db", "litepost_outbox"), 5, "{name}");
    }
    assert!(!project.path("asked").exists());

    project.good(&["prune", "--database", "shop.db", "--now"]);
    assert_eq!(count(&project, "shop.db", "litepost_outbox"), 1);
}

#[test]
fn prune_keeps_what_a_pattern_retains() {
    let project = tenants();
    project.good(&["prune", "--database", TENANTS[0]]);
    project.good(&["prune", "--db-dir", "tenants"]);
    assert_eq!(TENANTS.map(|file| count(&project, file, "litepost_outbox")), [3; 3]);
}

#[test]
fn prune_without_a_configuration_needs_the_stored_retention_or_now() {
    let project = retained_events();
    std::fs::remove_file(project.path("litepost.toml")).unwrap();
    project.good(&words("prune --database shop.db"));
    assert_eq!(count(&project, "shop.db", "litepost_outbox"), 5);

    project.execute("shop.db", "DELETE FROM litepost_meta WHERE name = 'retention'");
    assert!(project.bad(1, &words("prune --database shop.db")).contains("add --now"));
    assert_eq!(count(&project, "shop.db", "litepost_outbox"), 5);
    project.good(&words("prune --database shop.db --now"));
    assert_eq!(count(&project, "shop.db", "litepost_outbox"), 1);
}

#[test]
fn a_broken_configuration_does_not_block_the_flags() {
    let project = retained_events();
    project.configure("[app.shop");

    let answer = project.litepost(&["prune", "--database", "shop.db"]);
    assert!(
        answer.code == 0 && answer.stderr.contains("litepost.toml cannot be loaded, so the retention"),
        "{answer:#?}"
    );
    assert_eq!(count(&project, "shop.db", "litepost_outbox"), 5);
    assert_eq!(project.litepost(&["pause", "shop.audit", "--database", "shop.db"]).stderr, "");
    assert!(project.bad(0, &["forget", "shop.audit", "--database", "shop.db"]).contains("cannot be loaded"));
}

#[test]
fn pause_and_resume_warn_if_they_cannot_load_the_order_of_the_tables() {
    let project = tables("");
    project.configure("[app.shop");

    for command in ["pause", "resume"] {
        let warning = project.bad(0, &[command, "shop.copy", "--db-dir", "data"]);
        assert!(warning.contains("the order of the tables is not known"), "{warning}");
    }
}

#[test]
fn forget_is_refused_while_another_destination_would_repeat_its_statements() {
    let config = |name: &str| {
        format!(
            "[app.shop]\ndatabase = 'shop.db'\nretain = '7d'\n\
             [app.shop.db.{name}]\ntype = 'sqlite'\ntables = ['orders']\nconnection.path = 'remote.sqlite'"
        )
    };
    let project = Project::with_config(&config("old"));
    project.good(&["migrate"]);
    project.execute("remote.sqlite", "CREATE TABLE orders (id)");
    enqueue_statement(&project, "shop.db", "orders", "INSERT INTO orders VALUES (1)");
    project.good(&["run", "--until-idle"]);
    project.configure(&config("new"));

    assert!(project.bad(1, &["forget", "shop.old", "--database", "./shop.db"]).contains("would reapply"));
    std::fs::remove_file(project.path("litepost.toml")).unwrap();
    assert!(project.bad(1, &words("forget shop.old --database shop.db")).contains("without the configuration"));

    project.configure(&config("new"));
    project.litepost(&["run", "--until-idle"]);
    assert_eq!(count(&project, "remote.sqlite", "orders"), 1);
}

#[test]
fn forget_resets_a_configured_destination_only_with_reapply() {
    let project = retained_events();
    assert!(project.bad(1, &["forget", "shop.audit"]).contains("still in the configuration"));

    assert!(project.bad(1, &words("forget shop.audit --database shop.db")).contains("add --reapply"));
    project.good(&words("forget shop.audit --database shop.db --reapply"));
    std::fs::remove_file(project.path("events.jsonl")).unwrap();
    project.good(&["run", "--until-idle"]);
    assert_eq!(project.json_lines("events.jsonl").len(), 5);
}

#[test]
fn a_command_that_changes_a_backup_warns_that_nothing_is_delivered_from_it() {
    let project = retained_events();
    project.good(&["backup", "--database", "shop.db", "saved.db"]);

    let changes =
        ["pause shop.audit", "resume shop.audit", "prune", "enqueue --topic t --payload 6", "dead discard --all"];
    for line in changes {
        for (file, is_copy) in [("saved.db", true), ("shop.db", false)] {
            let log = project.bad(0, &[&words(line)[..], &["--database", file]].concat());
            assert_eq!(log.contains("saved.db is a copy"), is_copy, "{line}: {log}");
            assert_eq!(log.is_empty(), !is_copy, "{line}: {log}");
        }
    }
    assert!(!project.bad(0, &["adopt", "--database", "saved.db"]).contains("is a copy"));
}

#[test]
fn a_change_to_a_copy_follows_its_on_copy() {
    for (on_copy, warning) in [("stop", "no relay delivers"), ("new", "the relay skips"), ("continue", "")] {
        let project = retained_events();
        project.good(&["backup", "--database", "shop.db", "saved.db"]);
        project.write("moved.toml", format!("[app.shop]\ndatabase = 'saved.db'\non_copy = '{on_copy}'\n{SINK}"));
        let assert_warning = |line: &str| {
            let log = project.bad(0, &words(line));
            assert!(log.contains(warning) && log.is_empty() == warning.is_empty(), "{line}: {log}");
        };

        assert_warning("migrate --config moved.toml");
        project.configure(&project.read("moved.toml"));
        assert_warning("enqueue --topic t --payload 6");
        assert_warning("pause shop.audit --database saved.db");
    }
}

#[test]
fn audit_names_the_file_of_each_entry() {
    let project = tenants();
    project.good(&["pause", "shop.audit", "--database", TENANTS[1]]);

    assert!(project.good(&["audit"]).starts_with("tenants/b.db: "));
    assert!(!project.good(&["audit", "--database", TENANTS[1]]).contains("b.db"));
    assert_eq!(project.json(&["audit"])["audit"][0]["database"], TENANTS[1]);
}

mod system {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_command_that_could_destroy_events_keeps_waiting_for_doppler() {
        let project = retained_events();
        let silent_doppler = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent_doppler.local_addr().unwrap();
        project.configure(&project.read("litepost.toml").replace("'7d'", "'${RETAIN}'\nlease = '${LEASE}'"));
        project.write(".env", format!("DOPPLER_API_HOST=http://{address}\nDOPPLER_TOKEN=dp.st.made-up\n"));
        let start = |line: &str| project.start(&[&words(line)[..], &["--database", "shop.db"]].concat());

        let waiting = ["prune", "forget shop.audit", "skip shop.audit --all", "rewind shop.audit --to 1"].map(start);
        let brief = [
            "pause shop.audit --dry-run",
            "resume shop.audit",
            "retry shop.audit",
            "cancel unknown",
            "dead discard --all",
            "drain shop.audit --timeout 1",
        ];
        for mut command in brief.map(start) {
            command.wait();
            // The first request takes 15 seconds to fail, and is then retried.
            assert!(!command.log().contains("; retrying in"), "{}", command.log());
        }
        // Each command has asked once, although two variables are missing.
        silent_doppler.set_nonblocking(true).unwrap();
        let requests: Vec<_> = silent_doppler.incoming().map_while(Result::ok).collect();
        assert_eq!(requests.len(), waiting.len() + brief.len());

        assert!(project.bad(0, &words("drain shop.audit --timeout 0 --database shop.db")).contains("from Doppler"));

        for mut command in waiting {
            assert!(command.is_running(), "{}", command.log());
        }
    }
}
