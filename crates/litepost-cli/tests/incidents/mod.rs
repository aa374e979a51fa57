//! A table of incidents, checked against every surface that reports health. The tests of both stores run it.

pub(crate) mod remedies;
pub(crate) mod tenant;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use litepost_testkit::until;
use serde_json::{Value, json};

/// The app `shop`, with a migrated outbox.
pub(crate) struct Site<'a> {
    pub(crate) command: &'a dyn Fn(&[&str]) -> Command,
    /// Writes the configuration; the text follows the app's `database`.
    pub(crate) configure: &'a dyn Fn(&str),
    /// The working directory of commands.
    pub(crate) directory: &'a Path,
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
            std::fs::remove_dir_all(site.directory.join("target")).unwrap();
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
            problems: &["dead_letters"],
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
        site.assert_reports(&site.relay(), &self.expected);
    }
}

impl Site<'_> {
    /// Configures `shop.copy`, a SQLite database with the table `t`.
    pub(crate) fn prepare(&self, keys: &str) {
        (self.configure)(&format!(
            "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nconnection.path = 'target/copy.db'\n{keys}\n"
        ));
        std::fs::create_dir(self.directory.join("target")).unwrap();
        self.in_target("CREATE TABLE t (n CHECK (n > 0))");
    }

    fn in_target(&self, sql: &str) {
        rusqlite::Connection::open(self.directory.join("target/copy.db")).unwrap().execute_batch(sql).unwrap();
    }

    fn stdout(&self, arguments: &[&str]) -> String {
        String::from_utf8((self.command)(arguments).output().unwrap().stdout).unwrap()
    }

    /// What a command prints on both streams, whatever its exit status.
    fn output(&self, arguments: &[&str]) -> String {
        let output = (self.command)(arguments).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    pub(crate) fn good(&self, arguments: &[&str]) {
        let output = (self.command)(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }

    fn enqueue(&self, sql: &str, more: &[&str]) {
        let payload = json!({ "sql": sql, "args": [] }).to_string();
        self.good(&[&["enqueue", "--topic", "t", "--key", "k", "--type", "sql", "--payload", &payload], more].concat());
    }

    pub(crate) fn insert(&self, number: i64) {
        self.enqueue(&format!("INSERT INTO t VALUES ({number})"), &[]);
    }

    fn log(&self) -> Vec<Value> {
        let log = std::fs::read_to_string(self.directory.join("relay.log")).unwrap();
        log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    pub(crate) fn relay(&self) -> Relay {
        let log = std::fs::File::create(self.directory.join("relay.log")).unwrap();
        let mut command = (self.command)(&["run", "--admin", "127.0.0.1:0"]);
        let child = command.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let mut relay = Relay { child, address: String::new() };
        until("the relay listens", || {
            relay.address.extend(self.log().iter().find_map(|line| line["address"].as_str()));
            !relay.address.is_empty()
        });
        relay
    }

    pub(crate) fn assert_reports(&self, relay: &Relay, expected: &Expected) {
        let mut row = Value::Null;
        until(&format!("status shows {} {:?}", expected.condition, expected.problems), || {
            row = serde_json::from_str::<Value>(&self.stdout(&["status", "--json"])).unwrap()["destinations"][0].take();
            let kinds = row["problems"].as_array().into_iter().flatten().map(|problem| &problem["kind"]);
            row["condition"] == expected.condition && kinds.eq(expected.problems)
        });
        let label = expected.condition.replace('_', " ");
        let status = self.stdout(&["status"]);
        assert!(status.lines().nth(1).unwrap().contains(&label) && status.contains(expected.cause), "{status}");

        let doctor: Value = serde_json::from_str(&self.stdout(&["doctor", "--json", "--watch", "100"])).unwrap();
        let checks = doctor["checks"].as_array().unwrap().iter();
        let found: Vec<_> = checks.filter(|check| check["about"] == "shop.copy" && check["level"] != "fine").collect();
        assert_eq!(found.len(), expected.problems.len(), "{doctor:#}");
        assert_eq!(found.iter().all(|check| check["level"] != "error"), expected.is_ready, "{doctor:#}");
        assert!(json!(found).to_string().contains(expected.cause), "{doctor:#}");

        if expected.condition == "stopped" {
            let drained = (self.command)(&["drain", "shop.copy", "--timeout", "0.1"]).output().unwrap();
            let said = String::from_utf8_lossy(&drained.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(drained.status.code() == Some(1) && said.contains(expected.cause), "{drained:?}");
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
            until("the log says so", || self.log().iter().any(is_it));
        }
        assert!(!json!(self.log()).to_string().contains("taken over"), "{:#?}", self.log());
    }

    /// Evaluates the shipped rules after 15 minutes of these values. The rule for free space depends on the machine.
    fn assert_alerts(&self, metrics: &str, alerts: &[&str]) {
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
        let file = self.directory.join("alerts.json");
        std::fs::write(&file, test.to_string()).unwrap();
        let output = Command::new("promtool").args(["test", "rules"]).arg(file).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// A relay that is killed when dropped.
pub(crate) struct Relay {
    child: Child,
    address: String,
}

impl Relay {
    fn get(&self, path: &str) -> (u16, String) {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        write!(socket, "GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.address).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        (response[9..12].parse().unwrap(), response)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
