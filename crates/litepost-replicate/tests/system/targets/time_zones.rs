//! Times without an offset are read in the zone that the user gives.

use litepost_replicate::{Replication, TimeZones};

use super::{App, Server};

fn in_chicago(app: &App, in_utc: &[&str]) -> Replication {
    let mut zones = TimeZones::default();
    zones.default = Some("America/Chicago".into());
    zones.columns = in_utc.iter().map(|column| ((*column).to_owned(), "UTC".to_owned())).collect();
    app.replication().with_time_zones(zones)
}

pub(super) fn local_times_keep_their_meaning(server: &Server) {
    let (instant, plain) =
        if server.is_postgres() { ("timestamptz", "timestamp") } else { ("timestamp NULL", "datetime") };
    server.sql(&format!(
        "CREATE TABLE visit (id int PRIMARY KEY, starts {instant}, logged {instant}, marked {instant}, shown {plain})"
    ));
    let app = App::new(
        server,
        "CREATE TABLE visit (id INTEGER PRIMARY KEY, starts TEXT, logged DATETIME AS (starts), marked AS (starts || 'Z'),
           shown DATETIME AS (starts));
         INSERT INTO visit VALUES (1, '2025-01-15 09:00:00'), (2, '2025-07-15T09:00'), (3, '2025-03-09 02:30:00'),
           (4, '2025-11-02 01:30:00')",
    );
    let notes = app.replication().plan().unwrap().notes.join("\n");
    assert!(notes.contains("times in visit.starts, visit.logged have no offset, and are read as UTC"), "{notes}");
    let times = |column: &str| {
        let utc = if server.is_mysql() { "SET time_zone = '+00:00';" } else { "" };
        let rows = server.sql(&format!("{utc} SELECT {column} FROM visit ORDER BY id"));
        rows.lines().map(|time| &time[11..16]).collect::<Vec<_>>().join(" ")
    };
    let written = "09:00 09:00 02:30 01:30";
    app.sync("");
    assert_eq!(times("starts"), written);

    let local = in_chicago(&app, &["visit.logged"]);
    assert!(local.verify().unwrap_err().to_string().contains("other time zones"));
    local.replicator().unwrap().catch_up().unwrap();
    assert_eq!(
        ["starts", "logged", "marked", "shown"].map(times),
        ["15:00 14:00 08:30 07:30", written, written, written]
    );
    if server.is_postgres() {
        assert_eq!(server.sql("SELECT count(*) FROM visit WHERE starts = shown AT TIME ZONE 'America/Chicago'"), "4");
    }
    assert!(local.verify().unwrap().is_equal());
    server.sql("UPDATE visit SET starts = logged WHERE id = 1");
    assert!(!local.verify().unwrap().is_equal());
    assert!(in_chicago(&app, &["visit.loged"]).plan().unwrap_err().to_string().contains("no column"));
}

pub(super) fn local_times_in_keys_and_arrays(server: &Server) {
    server.sql("CREATE TABLE slot (at timestamptz PRIMARY KEY, others timestamptz[])");
    let app = App::new(
        server,
        r#"CREATE TABLE slot (at TEXT PRIMARY KEY, others TEXT);
           INSERT INTO slot VALUES ('2025-01-15T09:00:00', '["2025-07-15 09:00:00"]'), ('2025-03-09T03:30:00', NULL)"#,
    );
    let local = in_chicago(&app, &[]);
    let mut replicator = local.replicator().unwrap();
    replicator.catch_up().unwrap();
    assert_eq!(
        server.sql("SELECT at, others[1] FROM slot ORDER BY 1 LIMIT 1"),
        "2025-01-15 15:00:00+00|2025-07-15 14:00:00+00"
    );
    assert!(local.verify().unwrap().is_equal());
    // This time was skipped, and would be the key of the second row.
    app.db.execute_batch("INSERT INTO slot VALUES ('2025-03-09T02:30:00', NULL)").unwrap();
    assert!(replicator.catch_up().unwrap_err().to_string().contains("could collide"));
}

pub(super) fn times_as_go_prints_them(server: &Server) {
    let app = App::new(
        server,
        "CREATE TABLE login (id INTEGER PRIMARY KEY, at DATETIME); INSERT INTO login (at) VALUES
           ('2025-06-01 09:00:00.5 -0300 -03 m=+1.25'), ('2025-06-01 17:45:00.5 +0545 +0545'),
           ('2025-06-01 22:00:00.5 +1000 ChST'), ('2025-06-01 12:00:00.5 +0000 UTC')",
    );
    in_chicago(&app, &[]).replicator().unwrap().catch_up().unwrap();
    assert_eq!(server.sql("SELECT DISTINCT at FROM login"), "2025-06-01 12:00:00.5+00");
}
