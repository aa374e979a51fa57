//! A table of incidents, checked against every surface that reports health. The tests of both stores run it.

pub(crate) mod remedies;
pub(crate) mod tenant;

use std::process::Command;

use litepost_testkit::cli::{Answer, Project, Relay};
use serde_json::{Value, json};

/// The app `shop`, with a migrated outbox.
pub(crate) struct Site<'a> {
    pub(crate) project: &'a Project,
    /// The project's command, with any arguments that select the configuration.
    pub(crate) command: &'a dyn Fn(&[&str]) -> Command,
    /// Writes the configuration; the text follows the app's `database`.
    pub(crate) configure: &'a dyn Fn(&str),
}

/// What every surface must say about `shop.copy`.
pub(crate) struct Expected {
    pub(crate) condition: &'static str,
    pub(crate) problems: &'static [&'static str],
    /// Part of the cause.
    pub(crate) cause: &'static str,
    pub(crate) is_ready: bool,
    pub(crate) alerts: &'static [&'static str],
    /// The level and part of a line in the relay's log.
    pub(crate) logged: Option<(&'static str, &'static str)>,
}

pub(crate) struct Incident {
    /// Keys of the destination.
    keys: &'static str,
    /// Runs before the relay starts.
    cause: fn(&Site<'_>),
    expected: Expected,
}

const HEALTHY: Expected =
    Expected { condition: "delivering", problems: &[], cause: "", is_ready: true, alerts: &[], logged: None };

pub(crate) const INCIDENTS: [Incident; 7] = [
    Incident {
        keys: "freshness = '1ms'",
        cause: |site| site.enqueue("INSERT INTO t VALUES (1)", &["--deliver-after", "2100-01-01T00:00:00Z"]),
        expected: HEALTHY,
    },
    Incident {
        keys: "",
        cause: |site| {
            std::fs::remove_dir_all(site.project.path("target")).unwrap();
            site.insert(1);
        },
        expected: Expected {
            condition: "unavailable",
            problems: &["unavailable"],
            cause: "copy.db",
            alerts: &["LitepostDestinationUnavailable"],
            logged: Some(("WARN", "destination unavailable")),
            ..HEALTHY
        },
    },
    Incident {
        keys: "",
        cause: |site| site.enqueue("INSERT INTO absent VALUES (1)", &[]),
        expected: Expected {
            condition: "retrying",
            problems: &["rejected"],
            cause: "no such table",
            logged: Some(("WARN", "no such table")),
            ..HEALTHY
        },
    },
    Incident {
        keys: "[admin]\nfreshness = '1ms'",
        cause: |site| site.enqueue("INSERT INTO absent VALUES (1)", &[]),
        expected: Expected {
            condition: "retrying",
            problems: &["rejected", "overdue"],
            cause: "no such table",
            is_ready: false,
            ..HEALTHY
        },
    },
    Incident {
        keys: "max_attempts = 1",
        cause: |site| site.insert(-1),
        expected: Expected {
            problems: &["held", "dead_letters"],
            cause: "1 dead letter",
            alerts: &["LitepostDeadLetters"],
            logged: Some(("ERROR", "CHECK constraint failed")),
            ..HEALTHY
        },
    },
    Incident {
        keys: "",
        cause: |site| {
            site.good(&["run", "--until-idle"]);
            site.good(&["pause", "shop.copy"]);
            site.insert(1);
        },
        expected: Expected { condition: "paused", problems: &["paused"], cause: "is paused by", ..HEALTHY },
    },
    // The destination is restored from a backup.
    Incident {
        keys: "",
        cause: |site| {
            site.insert(1);
            site.good(&["run", "--until-idle"]);
            site.in_target("DELETE FROM litepost_ledger");
        },
        expected: Expected {
            condition: "stopped",
            problems: &["stopped"],
            cause: "has lost data",
            is_ready: false,
            alerts: &["LitepostStalled"],
            logged: Some(("ERROR", "has lost data")),
        },
    },
];

impl Incident {
    pub(crate) fn check(&self, site: &Site<'_>) {
        site.prepare(self.keys);
        (self.cause)(site);
        site.assert_reports(&mut site.relay(), &self.expected);
    }
}

impl Site<'_> {
    /// Configures `shop.copy`, a SQLite database with the table `t`.
    pub(crate) fn prepare(&self, keys: &str) {
        (self.configure)(&format!(
            "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection.path = 'target/copy.db'\n{keys}\n"
        ));
        std::fs::create_dir(self.project.path("target")).unwrap();
        self.in_target("CREATE TABLE t (n CHECK (n > 0))");
    }

    fn in_target(&self, sql: &str) {
        self.project.execute("target/copy.db", sql);
    }

    fn litepost(&self, arguments: &[&str]) -> Answer {
        Answer::of((self.command)(arguments).output().unwrap())
    }

    /// What a command prints on both streams, whatever its exit status.
    fn output(&self, arguments: &[&str]) -> String {
        let answer = self.litepost(arguments);
        answer.stdout + &answer.stderr
    }

    pub(crate) fn good(&self, arguments: &[&str]) {
        let answer = self.litepost(arguments);
        assert_eq!(answer.code, 0, "{arguments:?}: {answer:#?}");
    }

    fn enqueue(&self, sql: &str, more: &[&str]) {
        let payload = json!({ "sql": sql, "args": [] }).to_string();
        self.good(&[&["enqueue", "--topic", "t", "--key", "k", "--type", "sql", "--payload", &payload], more].concat());
    }

    pub(crate) fn insert(&self, number: i64) {
        self.enqueue(&format!("INSERT INTO t VALUES ({number})"), &[]);
    }

    pub(crate) fn relay(&self) -> Relay {
        Relay::spawn((self.command)(&["run", "--admin", "127.0.0.1:0"])).listening()
    }

    pub(crate) fn assert_reports(&self, relay: &mut Relay, expected: &Expected) {
        let mut row = Value::Null;
        relay.until(&format!("status shows {} {:?}", expected.condition, expected.problems), |_| {
            row = self.litepost(&["status", "--json"]).json()["destinations"][0].take();
            let kinds = row["problems"].as_array().into_iter().flatten().map(|problem| &problem["kind"]);
            row["condition"] == expected.condition && kinds.eq(expected.problems)
        });
        let label = expected.condition.replace('_', " ");
        let status = self.litepost(&["status"]).stdout;
        assert!(status.lines().nth(1).unwrap().contains(&label) && status.contains(expected.cause), "{status}");

        let doctor = self.litepost(&["doctor", "--json", "--watch", "100"]).json();
        let checks = doctor["checks"].as_array().unwrap().iter();
        let found: Vec<_> = checks.filter(|check| check["about"] == "shop.copy" && check["level"] != "fine").collect();
        assert_eq!(found.len(), expected.problems.len(), "{doctor:#}");
        assert_eq!(found.iter().all(|check| check["level"] != "error"), expected.is_ready, "{doctor:#}");
        assert!(json!(found).to_string().contains(expected.cause), "{doctor:#}");

        if expected.condition == "stopped" {
            let drained = self.litepost(&["drain", "shop.copy", "--timeout", "0.1"]);
            let said = drained.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(drained.code == 1 && said.contains(expected.cause), "{drained:?}");
        }

        let (code, ready) = relay.get("/ready");
        assert_eq!(code == 200, expected.is_ready, "{ready}");
        assert!(expected.is_ready || ready.contains(expected.cause), "{ready}");
        assert!(relay.get("/api/status").1.contains(&format!("\"condition\":\"{}\"", expected.condition)));

        let page = relay.get("/").1;
        assert_eq!(page.matches("<strong>shop.copy: ").count(), expected.problems.len(), "{page}");
        assert!(page.contains(expected.cause), "{page}");

        let metrics = relay.get("/metrics").1;
        let gauge = format!("_condition{{destination=\"shop.copy\",condition=\"{}\"}} 1", expected.condition);
        assert!(metrics.contains(&gauge), "{metrics}");
        self.assert_alerts(&metrics, expected.alerts);

        if let Some((level, text)) = expected.logged {
            let is_it = |line: &Value| line["level"] == level && line.to_string().contains(text);
            relay.until("the log says so", |relay| relay.records().iter().any(is_it));
        }
        assert!(!relay.log().contains("taken over"));
    }

    /// Evaluates the shipped rules after 15 minutes of these values. The rule for free space depends on the machine.
    pub(crate) fn assert_alerts(&self, metrics: &str, alerts: &[&str]) {
        let samples = metrics.lines().filter(|line| line.starts_with("litepost_") && !line.contains("disk_free"));
        let series = |(series, value)| json!({ "series": series, "values": format!("{value}x20") });
        let firing = |name| json!({ "labels": format!("{{alertname=\"{name}\"}}"), "value": 1 });
        let test = json!({
            "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../../contrib/prometheus/litepost.rules.yml")],
            "tests": [{
                "interval": "1m",
                "input_series": samples.filter_map(|line| line.rsplit_once(' ')).map(series).collect::<Vec<_>>(),
                "promql_expr_test": [{
                    "expr": "group by (alertname) (ALERTS{alertstate=\"firing\", alertname!=\"LitepostReaderPinsWal\"})",
                    "eval_time": "15m",
                    "exp_samples": alerts.iter().map(firing).collect::<Vec<_>>(),
                }],
            }],
        });
        let file = self.project.write("alerts.json", test.to_string());
        let output = Command::new("promtool").args(["test", "rules"]).arg(file).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
