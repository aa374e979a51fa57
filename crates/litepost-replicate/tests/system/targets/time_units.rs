//! Numbers become the times that they stand for, or the user is told which unit they need.

use std::sync::atomic::{AtomicBool, Ordering};

use litepost_core::HintScope;

use super::{App, Server};

/// A source with the table `name`, whose column `at` has `values`.
fn app_with_times(server: &Server, name: &str, declared: &str, values: &str) -> App {
    App::new(
        server,
        &format!(
            "CREATE TABLE {name} (id INTEGER PRIMARY KEY, at {declared}); INSERT INTO {name} (at) VALUES {values}"
        ),
    )
}

fn timestamp_type(server: &Server) -> &'static str {
    if server.is_mysql() { "datetime(6)" } else { "timestamp" }
}

/// The column's times, to the minute.
fn minutes(server: &Server, table: &str) -> String {
    let times = server.sql(&format!("SELECT at FROM {table} ORDER BY 1"));
    times.lines().map(|time| &time[..16]).collect::<Vec<_>>().join(", ")
}

/// The reasons of the dry run's problems, one a line.
fn scan(app: &App) -> String {
    app.replication().scan().unwrap().into_iter().map(|problem| problem.reason + "\n").collect()
}

pub(super) fn julian_days_and_compact_times_are_converted(server: &Server) {
    for (name, declared, value, unit) in [
        ("julian_real", "REAL", "(julianday('2027-01-04 20:42:07.901'))", "julian"),
        ("compact_text", "TEXT", "('20270104204207.901')", "compact"),
        ("compact_number", "DATETIME", "(20270104204207.901)", "compact"),
    ] {
        let mut app = app_with_times(server, name, declared, value);
        app.options.types.insert(format!("{name}.at"), format!("{}:{unit}", timestamp_type(server)));
        app.sync("");
        app.assert_verified();
        assert_eq!(minutes(server, name), "2027-01-04 20:42");

        assert_eq!(app.unfit(&format!("UPDATE {name} SET at = 0")), format!("{name} 1 at"));
    }
}

pub(super) fn a_recognised_form_gets_only_its_own_advice(server: &Server) {
    server.sql(&format!("CREATE TABLE advised (id int PRIMARY KEY, at {})", timestamp_type(server)));
    let mut app = app_with_times(server, "advised", "REAL", "(0), (2461410.25), (2461411.123456789)");
    let advice = format!("{}:julian", timestamp_type(server));
    for reason in [scan(&app), app.try_sync("").unwrap_err().hint().render(&HintScope::default())] {
        assert!(reason.contains(&advice) && !reason.contains(":ms") && !reason.contains("--round"), "{reason}");
    }

    // A conversion that is wrong, but was asked for, runs with a warning.
    app.options.types.insert("advised.at".into(), "timestamp:s".into());
    app.sync("DELETE FROM advised WHERE id = 3");
    assert!(app.replication().scan().unwrap().iter().all(|problem| !problem.stops_replication));
    assert!(scan(&app).contains(&advice));
    assert!(app.replication().cutover(true).unwrap().notes.concat().contains("advised.at look like Julian days"));

    app.options.types.insert("advised.at".into(), advice);
    app.sync("DELETE FROM advised WHERE id = 1");
    assert_eq!(minutes(server, "advised"), "2027-01-04 18:00");
    assert_eq!(scan(&app), "");
}

pub(super) fn times_are_sampled_again_only_after_a_value_has_not_fitted(server: &Server) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);

    let mut app = app_with_times(server, "turns", "REAL", "(NULL)");
    app.options.types.insert("turns.at".into(), "timestamp:s".into());
    let replication = app.replication();
    replication.print_warnings(|_, _| HAS_WARNED.store(true, Ordering::Relaxed));
    let take_turn = |sql: &str| {
        app.db.execute_batch(sql).unwrap();
        replication.replicator().unwrap().catch_up()
    };

    // A sample would show a Julian day.
    take_turn("").unwrap();
    take_turn("INSERT INTO turns (at) VALUES (2461410.25)").unwrap();
    assert!(!HAS_WARNED.load(Ordering::Relaxed));

    let error = take_turn("INSERT INTO turns (at) VALUES (2461411.123456789)").unwrap_err();
    assert!(error.to_string().contains("timestamp:julian"), "{error}");
    assert!(HAS_WARNED.load(Ordering::Relaxed));
}

pub(super) fn late_times_get_a_warning(server: &Server) {
    let mut app = app_with_times(server, "late", "INTEGER", "(0), (17987616000), (253402300799)");
    app.options.types.insert("late.at".into(), "timestamp:s".into());
    assert!(scan(&app).contains("late.at become times after the year 2200"));

    app.db.execute_batch("INSERT INTO late (at) VALUES (1798761600)").unwrap();
    assert_eq!(scan(&app), "");
}

pub(super) fn the_minutes_of_a_busy_table_are_recognised(server: &Server) {
    server.sql("CREATE TABLE busy (id int PRIMARY KEY, at timestamp)");
    let minute = |index| format!("(strftime('%Y%m%d%H%M', '2027-01-04', '+{index} minutes'))");
    let values: Vec<String> = (0..1_500).step_by(3).map(minute).collect();
    let app = app_with_times(server, "busy", "DATETIME", &values.join(", "));
    assert!(scan(&app).contains("busy.at look like compact dates"));
}

pub(super) fn never_in_another_unit_than_the_fixed_one_gets_a_warning(server: &Server) {
    let mut app = app_with_times(server, "fixed", "INTEGER", "(1798761600000), (253402300799)");
    app.options.types.insert("fixed.at".into(), "timestamp:ms".into());
    assert!(scan(&app).contains("becomes a time in 1978 with the unit ms"));

    app.db.execute_batch("UPDATE fixed SET at = at * 1000 WHERE id = 2").unwrap();
    assert_eq!(scan(&app), "");
}

pub(super) fn mixed_units_are_named(server: &Server) {
    server.sql("CREATE TABLE mixed_units (id int PRIMARY KEY, at timestamp)");
    let app = app_with_times(server, "mixed_units", "DATETIME", "(1798761600), (1798761660000)");
    assert!(scan(&app).contains("the column mixes units"));
}

pub(super) fn never_stays_never_beside_any_unix_unit(server: &Server) {
    for (name, declared, values, expected) in [
        ("only_never", "INTEGER", "", ""),
        ("never_in_seconds", "DATETIME", ", (1798761600)", "2027-01-01 00:00, "),
        ("never_in_millis", "DATETIME", ", (1798761600000)", "2027-01-01 00:00, "),
        ("never_in_both", "INTEGER", ", (1798761600), (1798761660000)", "2027-01-01 00:00, 2027-01-01 00:01, "),
    ] {
        server.sql(&format!("CREATE TABLE {name} (id int PRIMARY KEY, at timestamptz)"));
        let app = app_with_times(server, name, declared, &format!("(253402300799){values}"));
        assert_eq!(scan(&app), "");
        app.sync("");
        app.assert_verified();
        assert_eq!(minutes(server, name), format!("{expected}9999-12-31 23:59"));
    }
}

pub(super) fn a_key_takes_only_unix_units(server: &Server) {
    server.sql("CREATE TABLE days (at timestamp PRIMARY KEY)");
    let mut app = App::new(server, "CREATE TABLE days (at INT PRIMARY KEY); INSERT INTO days VALUES (20270104)");
    let reason = scan(&app);
    assert!(reason.contains("integer or text type") && !reason.contains(":compact"), "{reason}");

    app.options.types.insert("days.at".into(), "timestamp:compact".into());
    assert!(app.refusal("").contains("part of the key"));

    app.options.types.clear();
    app.sync("UPDATE days SET at = 253402300799");
    app.sync("INSERT INTO days VALUES (1798761600)");
    assert_eq!(minutes(server, "days"), "2027-01-01 00:00, 9999-12-31 23:59");
}

pub(super) fn a_type_without_times_refuses_the_unit(server: &Server) {
    let mut app = app_with_times(server, "spans", "REAL", "(1.5)");
    app.options.types.insert("spans.at".into(), "interval:julian".into());
    assert!(app.refusal("").contains("which the type interval cannot hold"));
}

pub(super) fn the_time_zone_applies_to_compact_times_only(server: &Server) {
    let mut zones = litepost_replicate::TimeZones::default();
    zones.default = Some("America/Chicago".into());

    for (unit, value, expected) in [("compact", "(202701040600)", "12:00"), ("julian", "(2461409.75)", "06:00")] {
        let name = format!("zoned_{unit}");
        let mut app = app_with_times(server, &name, "NUMERIC", value);
        app.options.types.insert(format!("{name}.at"), format!("timestamptz:{unit}"));
        let replication = app.replication().with_time_zones(zones.clone());
        assert_eq!(replication.plan().unwrap().notes.concat().contains("have no offset"), unit == "compact");

        replication.replicator().unwrap().catch_up().unwrap();
        assert!(replication.verify().unwrap().is_equal());
        assert_eq!(minutes(server, &name), format!("2027-01-04 {expected}"));
    }
}
