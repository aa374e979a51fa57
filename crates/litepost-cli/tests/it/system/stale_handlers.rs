//! A handler's process is replaced when an event keeps failing in it, because a connection from its import may be stale.

use std::collections::BTreeSet;
use std::time::Duration;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::release;

/// The age from which a process is replaced, with `LITEPOST_SHORT_TIMERS`.
const MIN_AGE: Duration = Duration::from_secs(3);
const REPLACEMENT_LOG: &str = "replacing a handler's process";

/// The file `server` stands for a server: a process that has read an earlier content has a stale connection.
const PYTHON_HANDLER: &str = r#"
import atexit, os, time
from pathlib import Path
from litepost.handler import Permanent, Retry

def note(name):
    with open(name, "a") as file:
        file.write(f"{os.getpid()}\n")

connection = Path("server").read_text()
atexit.register(note, "ended")

def run(event):
    note(f"{event.type}.started")
    while event.type == "long" and not Path("go").exists():
        time.sleep(0.05)
    if event.type == "query" and connection != Path("server").read_text():
        raise ValueError("the connection is closed")
    if event.type == "broken" or event.type in ("flaky", "permanent") and event.attempt < 3:
        raise ValueError("no total")
    if event.type == "permanent":
        raise Permanent("no such order")
    if event.type == "retry" and event.attempt < 4:
        raise Retry(0.01)
    note(f"{event.type}.done")

def run_batch(events):
    for event in events:
        run(event)
"#;

const NODE_HANDLER: &str = r#"
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

const note = (name) => appendFileSync(name, `${process.pid}\n`);
const connection = readFileSync("server", "utf8");
process.on("exit", (code) => code === 0 && note("ended"));

export async function run(event) {
  note(`${event.type}.started`);
  while (event.type === "long" && !existsSync("go")) await setTimeout(50);
  if (event.type === "query" && connection !== readFileSync("server", "utf8")) throw new Error("the connection is closed");
  note(`${event.type}.done`);
}
"#;

/// Only one process of these handlers can run at a time. An abstract socket stands for a port.
const EXCLUSIVE_PYTHON_HANDLER: &str = r#"
import atexit, fcntl, os, socket, time
from jobs import note, run

note("imported")
if os.environ["HOLDS"] == "lock":
    fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX)
else:
    (server := socket.socket(socket.AF_UNIX)).bind("\0" + os.getcwd())
atexit.register(time.sleep, 0.5)
"#;

const EXCLUSIVE_NODE_HANDLER: &str = r#"
import { appendFileSync } from "node:fs";
import { createServer } from "node:net";
export { run } from "./jobs.mjs";

appendFileSync("imported", `${process.pid}\n`);
setTimeout(() => createServer().listen(`\0${process.cwd()}`), 20);
"#;

/// It takes its lock at the first call, because a reload imports it beside the old process. The listener delays its end.
const LINGERING_NODE_HANDLER: &str = r#"
import { mkdirSync, rmdirSync } from "node:fs";
import { run as runJob } from "./jobs.mjs";

process.on("beforeExit", () => {});
export async function run(event) {
  mkdirSync("lock");
  process.on("exit", () => rmdirSync("lock"));
  await runJob(event);
}
"#;

const PYTHON_WITH_PORT: &str = "connection.python = 'exclusive:run'\nconnection.env.HOLDS = 'port'";
const PYTHON_WITH_LOCK: &str = "connection.python = 'exclusive:run'\nconnection.env.HOLDS = 'lock'";
const NODE_WITH_PORT: &str = "connection.node = './exclusive.mjs:run'";
const ONE_SHARED_PROCESS: &str = "concurrency = 4\nconnection.processes = 1";
const PYTHON: &str = "concurrency = 4\nconnection.python = 'jobs:run'";
const NODE: &str = "concurrency = 4\nconnection.node = './jobs.mjs:run'";
/// The third attempt replaces the process, so the fourth must succeed.
const FOUR_ATTEMPTS: &str = "max_attempts = 4\nretry = { first = '20ms', cap = '20ms' }";

/// `database` is `shop.db`, or a pattern that matches it.
fn create_project(database: &str, settings: &[&str]) -> Project {
    let mut project = Project::with_config(&format!(
        "[app.shop]\ndatabase = '{database}'\n[app.shop.sink.jobs]\ntype = 'handler'\nordering = 'none'\n\
         timeout = '5m'\n{}",
        settings.join("\n")
    ));
    project.set_variable("PYTHONPATH", release::path("clients/python/src"));
    project.set_variable("PYTHONDONTWRITEBYTECODE", "1");

    project.write("jobs.py", PYTHON_HANDLER);
    project.write("jobs.mjs", NODE_HANDLER);
    project.write("exclusive.py", EXCLUSIVE_PYTHON_HANDLER);
    project.write("exclusive.mjs", EXCLUSIVE_NODE_HANDLER);
    project.write("lingering.mjs", LINGERING_NODE_HANDLER);
    project.write("server", "first");
    std::fs::create_dir(project.path("node_modules")).unwrap();
    std::os::unix::fs::symlink(release::path("clients/node"), project.path("node_modules/litepost")).unwrap();

    project.good(&["migrate", "--database", "shop.db"]);
    project
}

struct Shop {
    relay: Relay,
    project: Project,
}

impl Shop {
    fn start(database: &str, settings: &[&str]) -> Self {
        let mut project = create_project(database, settings);
        project.set_variable("LITEPOST_SHORT_TIMERS", "1");
        Self { relay: project.relay(), project }
    }

    fn enqueue(&self, job: &str) {
        self.project.good(&["enqueue", "--database", "shop.db", "--topic", "jobs", "--type", job, "--payload", "{}"]);
    }

    /// Waits for `count` lines in the handler's file `name`, and returns its process ids.
    fn wait_for(&mut self, name: &str, count: usize) -> Vec<String> {
        self.relay.until(&format!("{name} has {count} lines"), |_| read_ids(&self.project, name).len() >= count);
        read_ids(&self.project, name)
    }

    /// Runs `count` calls at once, and lets their processes reach [`MIN_AGE`]. The calls end with the file `go`.
    fn start_long_calls(&mut self, count: usize) -> Vec<String> {
        (0..count).for_each(|_| self.enqueue("long"));
        let process_ids = self.wait_for("long.started", count);
        std::thread::sleep(MIN_AGE);
        process_ids
    }

    /// Drops the connections, and checks that a job which needs one succeeds at its fourth attempt. Returns the process
    /// that was replaced.
    fn recover_from_dropped_connections(&mut self) -> String {
        self.project.write("server", "second");
        self.enqueue("query");

        let attempts = self.wait_for("query.started", 4);
        assert_eq!(self.wait_for("query.done", 1), attempts[3..]);
        assert_eq!(self.relay.log().matches(REPLACEMENT_LOG).count(), 1);
        attempts[2].clone()
    }

    fn wait_for_clean_exit(&mut self, process_id: &String) {
        self.relay.until("the process ends cleanly", |_| read_ids(&self.project, "ended").contains(process_id));
    }
}

fn read_ids(project: &Project, name: &str) -> Vec<String> {
    project.read(name).lines().map(str::to_owned).collect()
}

/// Runs the scenarios at once, because they mostly wait.
fn run_each(scenarios: &[(&str, &[&str])], check: impl Fn(Shop) + Sync) {
    std::thread::scope(|scope| {
        for (database, settings) in scenarios {
            let check = &check;
            let thread = std::thread::Builder::new().name(format!("{database} {settings:?}"));
            thread.spawn_scoped(scope, move || check(Shop::start(database, settings))).unwrap();
        }
    });
}

#[test]
fn a_job_recovers_although_all_idle_processes_are_stale() {
    let scenarios: [(&str, &[&str]); 3] = [
        ("shop.db", &[FOUR_ATTEMPTS, PYTHON]),
        ("shop.db", &[FOUR_ATTEMPTS, NODE]),
        ("s*.db", &[FOUR_ATTEMPTS, PYTHON, "connection.processes = 4"]),
    ];
    run_each(&scenarios, |mut shop| {
        shop.start_long_calls(3);
        shop.project.write("go", "");
        shop.relay.until("the long calls are settled", |_| {
            shop.project.column::<i64>("shop.db", "SELECT sum(delivered) FROM litepost_cursor") == [3]
        });

        let replaced_process = shop.recover_from_dropped_connections();
        shop.wait_for_clean_exit(&replaced_process);
    });
}

#[test]
fn a_shared_process_is_replaced_beside_its_running_call() {
    let scenarios: [(&str, &[&str]); 3] = [
        ("shop.db", &[FOUR_ATTEMPTS, PYTHON, "connection.processes = 1"]),
        ("shop.db", &[FOUR_ATTEMPTS, NODE, "connection.processes = 1"]),
        ("s*.db", &[FOUR_ATTEMPTS, PYTHON, "connection.processes = 1"]),
    ];
    run_each(&scenarios, |mut shop| {
        let long_call = shop.start_long_calls(1);
        assert_eq!(shop.recover_from_dropped_connections(), long_call[0]);

        shop.project.write("go", "");
        shop.wait_for_clean_exit(&long_call[0]);
        assert_eq!(read_ids(&shop.project, "long.done"), long_call);
        assert_eq!(read_ids(&shop.project, "long.started"), long_call);
    });
}

#[test]
fn an_idle_process_ends_before_the_next_one_starts() {
    let scenarios: [(&str, &[&str]); 3] = [
        ("shop.db", &[FOUR_ATTEMPTS, PYTHON_WITH_PORT, "concurrency = 1"]),
        ("shop.db", &[FOUR_ATTEMPTS, PYTHON_WITH_PORT, ONE_SHARED_PROCESS]),
        ("s*.db", &[FOUR_ATTEMPTS, PYTHON_WITH_PORT, "concurrency = 1\nconnection.processes = 1"]),
    ];
    run_each(&scenarios, |mut shop| {
        shop.project.write("go", "");
        shop.start_long_calls(1);

        shop.recover_from_dropped_connections();
        assert_eq!(read_ids(&shop.project, "imported").len(), 2);
    });
}

#[test]
fn after_a_reload_an_idle_process_ends_before_the_next_one_starts() {
    let settings = ["max_attempts = 1\nconcurrency = 1\nconnection.node = './lingering.mjs:run'"];
    run_each(&[("shop.db", &settings), ("s*.db", &settings)], |mut shop| {
        let count = |column: &str| format!("SELECT coalesce(sum({column}), 0) FROM litepost_cursor");
        for settled_count in [1, 2] {
            shop.enqueue("query");
            shop.relay.until("the job is settled", |_| {
                shop.project.column::<i64>("shop.db", &count("delivered + dead")) == [settled_count]
            });
            assert_eq!(shop.project.column::<i64>("shop.db", &count("dead")), [0]);
            shop.project.good(&["reload"]);
        }
    });
}

#[test]
fn a_busy_process_keeps_serving_if_no_second_one_can_run_beside_it() {
    let scenarios: [(&str, &[&str]); 2] = [
        ("shop.db", &[FOUR_ATTEMPTS, PYTHON_WITH_PORT, ONE_SHARED_PROCESS]),
        ("shop.db", &[FOUR_ATTEMPTS, NODE_WITH_PORT, ONE_SHARED_PROCESS]),
    ];
    run_each(&scenarios, |mut shop| {
        let long_call = shop.start_long_calls(1);
        shop.project.write("server", "second");
        shop.enqueue("query");
        shop.relay.until_logged("keeping a handler's busy process");

        shop.enqueue("healthy");
        assert_eq!(shop.wait_for("healthy.done", 1), long_call);
        assert_eq!(BTreeSet::from_iter(shop.wait_for("query.started", 4)), BTreeSet::from_iter(long_call));
        assert!(!shop.relay.log().contains(REPLACEMENT_LOG));
    });
}

#[test]
fn a_busy_process_that_holds_a_lock_is_replaced_once_it_is_idle() {
    let mut shop = Shop::start("shop.db", &[FOUR_ATTEMPTS, PYTHON_WITH_LOCK, ONE_SHARED_PROCESS]);
    let long_call = shop.start_long_calls(1);
    shop.project.write("server", "second");
    shop.enqueue("query");
    shop.wait_for("imported", 2);

    shop.enqueue("healthy");
    assert_eq!(shop.wait_for("healthy.done", 1), long_call);

    shop.project.write("go", "");
    assert_ne!(shop.wait_for("query.done", 1), long_call);
    assert_eq!(read_ids(&shop.project, "query.started").len(), 4);
}

#[test]
fn a_batch_handler_recovers() {
    let mut shop = Shop::start("shop.db", &[FOUR_ATTEMPTS, "connection = { python = 'jobs:run_batch', batch = true }"]);
    shop.project.write("go", "");
    let first_call = shop.start_long_calls(1);

    assert_eq!(shop.recover_from_dropped_connections(), first_call[0]);
}

#[test]
fn early_and_deliberate_failures_keep_the_process() {
    let mut shop = Shop::start("shop.db", &[FOUR_ATTEMPTS, PYTHON, "connection.processes = 1"]);
    let mut process_ids = BTreeSet::from_iter(shop.start_long_calls(1));

    for (job, attempt_count) in [("flaky", 3), ("permanent", 3), ("retry", 4), ("healthy", 1)] {
        shop.enqueue(job);
        process_ids.extend(shop.wait_for(&format!("{job}.started"), attempt_count));
    }
    assert_eq!(process_ids.len(), 1);
    assert!(!shop.relay.log().contains(REPLACEMENT_LOG));
}

#[test]
fn a_job_that_always_fails_replaces_no_young_process() {
    let project = create_project("shop.db", &[FOUR_ATTEMPTS, PYTHON]);
    let mut shop = Shop { relay: project.relay(), project };

    shop.enqueue("broken");
    assert_eq!(BTreeSet::from_iter(shop.wait_for("broken.started", 4)).len(), 1);
}
