//! Every surface reports the same health for an outbox in SQLite.

use litepost_testkit::cli::Project;

use crate::incidents::{Expected, INCIDENTS, Site};

/// Runs `test` with an outbox in `data/shop.db`.
fn with_site(project: &Project, test: impl FnOnce(&Site<'_>)) {
    std::fs::create_dir_all(project.path("data")).unwrap();
    project.good(&["migrate", "--create", "--database", "data/shop.db"]);
    let configure = |text: &str| {
        project.configure(&format!("[app.shop]\ndatabase = 'data/shop.db'\n{text}"));
    };
    test(&Site { project, command: &|arguments| project.command(arguments), configure: &configure });
}

mod system {
    use litepost_testkit::cli::Relay;

    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn every_surface_reports_a_full_disk() {
        let project = Project::new();
        let disk = project.path("data");
        let Some(_mounted) = crate::system::full_disk::SmallDisk::mount(&disk, "4m") else { return };
        with_site(&project, |site| {
            // Frequent renewals would use up the reserve, and an expired lease is another problem.
            site.prepare("lease = '5m'");
            let mut relay = site.relay();
            let acked = || project.column::<i64>("data/shop.db", "SELECT acked FROM litepost_cursor");
            site.insert(1);
            relay.until("the event is delivered", |_| acked() == [1]);
            // A reader keeps the relay from reusing the WAL.
            let reader = project.database("data/shop.db");
            reader.execute_batch("BEGIN; SELECT count(*) FROM litepost_outbox").unwrap();
            std::fs::write(disk.join("filler"), vec![0; 4 << 20]).unwrap_err();
            let full = Expected {
                condition: "unavailable",
                problems: &["disk_full"],
                cause: "the disk of its database is full",
                is_ready: false,
                alerts: &["LitepostDestinationUnavailable"],
                logged: Some(("WARN", "full")),
            };
            site.assert_reports(&mut relay, &full);

            std::fs::remove_file(disk.join("filler")).unwrap();
            drop(reader);
            site.insert(2);
            relay.until("delivery resumes", |_| acked() == [2]);
        });
    }

    #[test]
    fn every_surface_reports_each_incident() {
        for incident in &INCIDENTS {
            with_site(&Project::new(), |site| incident.check(site));
        }
    }

    /// Waits until the relay's metrics have all these ends of lines, and checks that exactly `alerts` fire on them.
    fn assert_alerts_once(site: &Site<'_>, relay: &mut Relay, samples: &[&str], alerts: &[&str]) {
        let mut metrics = String::new();
        relay.until(&format!("the metrics have {samples:?}"), |relay| {
            metrics = relay.get("/metrics").1;
            samples.iter().all(|sample| metrics.lines().any(|line| line.ends_with(sample)))
        });
        site.assert_alerts(&metrics, alerts);
    }

    const DELIVERING: &str = "condition=\"delivering\"} 1";
    const NOTHING_PENDING: &str = "litepost_pending_events{destination=\"shop.copy\"} 0";

    #[test]
    fn the_alerts_of_a_failing_event_stop_after_their_remedies() {
        let project = Project::new();
        with_site(&project, |site| {
            site.prepare("retry = { first = '300d', cap = '300d' }");
            project.execute(
                "data/shop.db",
                r#"INSERT INTO litepost_outbox (topic, type, payload, created_at)
                   VALUES ('t', 'sql', '{"sql": "INSERT INTO t VALUES (-1)", "args": []}', unixepoch() - 7200)"#,
            );
            project.litepost(&["run", "--until-idle"]);
            project.execute("data/shop.db", "UPDATE litepost_blocked SET blocked_at = blocked_at - 7200000");
            let mut relay = site.relay();
            let retrying = ["condition=\"retrying\"} 1"];
            assert_alerts_once(site, &mut relay, &retrying, &["LitepostOldestEventTooOld", "LitepostKeyBlockedLong"]);

            site.good(&["skip", "shop.copy", "1"]);
            assert_alerts_once(site, &mut relay, &[DELIVERING, NOTHING_PENDING], &["LitepostDeadLetters"]);

            site.good(&["dead", "discard", "--all"]);
            assert_alerts_once(site, &mut relay, &[DELIVERING], &[]);
        });
    }

    #[test]
    fn the_alerts_of_a_destination_stop_after_their_remedies() {
        let project = Project::new();
        with_site(&project, |site| {
            site.prepare("");
            site.insert(1);
            site.good(&["run", "--until-idle"]);
            project.execute("target/copy.db", "DELETE FROM litepost_ledger");
            std::fs::rename(project.path("target"), project.path("away")).unwrap();
            site.insert(2);
            let mut relay = site.relay();
            assert_alerts_once(site, &mut relay, &["state=\"open\"} 1"], &["LitepostDestinationUnavailable"]);

            std::fs::rename(project.path("away"), project.path("target")).unwrap();
            site.good(&["retry", "shop.copy"]);
            assert_alerts_once(site, &mut relay, &["state=\"stalled\"} 1"], &["LitepostStalled"]);

            site.good(&["skip", "shop.copy", "--lost"]);
            assert_alerts_once(site, &mut relay, &[DELIVERING, NOTHING_PENDING], &[]);
        });
    }

    #[test]
    fn the_alert_of_an_unreadable_outbox_stops_after_its_migration() {
        let project = Project::new();
        with_site(&project, |site| {
            site.prepare("");
            std::fs::remove_dir_all(project.path("data")).unwrap();
            std::fs::create_dir(project.path("data")).unwrap();
            project.execute("data/shop.db", "CREATE TABLE orders (id)");
            let mut relay = site.relay();
            assert_alerts_once(site, &mut relay, &[], &["LitepostOutboxUnreadable"]);

            site.good(&["migrate"]);
            assert_alerts_once(site, &mut relay, &[DELIVERING], &[]);
        });
    }

    #[test]
    fn every_surface_reports_a_copied_database() {
        let project = Project::new();
        with_site(&project, |site| {
            site.prepare("");
            site.insert(1);
            site.good(&["run", "--until-idle"]);
            site.insert(2);
            std::fs::rename(project.path("data"), project.path("original")).unwrap();
            std::fs::create_dir(project.path("data")).unwrap();
            let original = project.database("original/shop.db");
            original.execute("VACUUM INTO ?1", [project.path("data/shop.db").to_str()]).unwrap();
            let expected = Expected {
                condition: "stopped",
                problems: &["copied"],
                cause: "is a copy of another outbox",
                is_ready: false,
                alerts: &["LitepostStalled"],
                logged: Some(("ERROR", "copy")),
            };
            site.assert_reports(&mut site.relay(), &expected);
        });
    }
}
