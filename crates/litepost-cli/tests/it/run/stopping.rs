//! A relay that is stopped during a job.

use litepost_testkit::cli::{Project, Relay};

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n\
    [app.shop.sink.jobs]\ntype = 'handler'\nconnection.python = 'jobs:run'\n";
const JOB: &str = "\
import os, time
def run(event):
    open('started', 'w').close()
    while not os.path.exists('finish'):
        time.sleep(0.02)
";

/// Starts `litepost ARGUMENTS`, and waits for a job that runs until the file `finish` exists.
fn start_job(arguments: &[&str]) -> (Project, Relay) {
    let mut project = Project::with_config(CONFIG);
    project.set_variable("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src"));
    project.set_variable("PYTHONDONTWRITEBYTECODE", "1");
    project.write("jobs.py", JOB);
    project.good(&["migrate", "--create"]);
    project.good(&["enqueue", "--topic", "exports", "--payload", "{}"]);

    let mut relay = Relay::spawn_group(project.command(arguments));
    relay.until("the job starts", |_| project.path("started").exists());
    (project, relay)
}

#[test]
fn a_forwarded_copy_of_a_signal_lets_the_job_finish() {
    let (project, mut relay) = start_job(&["run"]);
    relay.signal("TERM");
    relay.signal("INT");
    relay.until_logged("a later one stops immediately");

    project.write("finish", "");
    assert_eq!(relay.wait().code(), Some(0));
    assert_eq!(project.json(&["status"])["destinations"][0]["delivered"], 1);
}

#[test]
fn a_later_signal_ends_the_relay_during_the_job() {
    let (_project, mut relay) = start_job(&["run"]);
    litepost_testkit::until("the relay exits", || {
        relay.signal("TERM");
        std::thread::sleep(std::time::Duration::from_millis(200));
        !relay.is_running()
    });
    assert_eq!(relay.wait().code(), Some(1));
}

#[test]
fn the_supervisor_names_the_job_that_it_waits_for() {
    let (project, mut relay) = start_job(&["run", "--", "sh", "-c", "until test -e started; do sleep 0.02; done"]);
    relay.until_logged("waiting for a running call");
    let log = relay.log();
    let line = log.lines().find(|line| line.contains("waiting for a running call")).unwrap();
    assert!(line.contains("shop.jobs") && line.contains("exports"), "{line}");

    project.write("finish", "");
    assert_eq!(relay.wait().code(), Some(0));
}

mod system {
    use super::*;

    #[test]
    fn signals_still_work_after_the_timeout() {
        let (_project, mut relay) = start_job(&["run", "--until-idle", "--timeout", "10"]);
        relay.until_logged("waiting for a running call");

        relay.signal("TERM");
        relay.until_logged("signal again to stop immediately");
        std::thread::sleep(std::time::Duration::from_millis(1_100));
        assert_eq!(relay.stop("TERM"), Some(1));
    }
}
