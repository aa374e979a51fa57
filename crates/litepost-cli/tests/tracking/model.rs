//! Random enqueues, cancellations, replays, rewinds, prunes and kills, beside two relays. `LITEPOST_JOBS_SEED` chooses another run.
//!
//! Invariants: no cancelled job starts, no finished one repeats, and each dead letter has its hook.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::{JobsApp, SINK};

const KINDS: [&str; 9] = ["good", "good", "unique", "unique", "flaky", "bad", "crash", "late", "long"];
const HOOKED_KINDS: [&str; 3] = ["bad", "crash", "late"];

struct Model<'a> {
    app: &'a JobsApp<'a>,
    kinds: BTreeMap<String, &'static str>,
    /// For each job whose cancellation has counted a row, the number of all calls after its commit.
    cancelled_at: BTreeMap<String, usize>,
    /// The jobs that were cancelled or asked to stop.
    stopped: BTreeSet<String>,
    /// The first final state and result that each job was seen to have, and the number of all calls afterwards.
    finished: BTreeMap<String, (String, usize)>,
}

impl Model<'_> {
    fn cancel(&mut self, id: &str, stop: bool) {
        let sql = format!("INSERT INTO litepost_relay_job_cancel (id, stop) VALUES ('{id}', {stop}) RETURNING id");
        if (self.app.sql)(&sql).is_empty() {
            return;
        }

        if stop {
            self.stopped.insert(id.to_owned());
        } else {
            self.cancelled_at.insert(id.to_owned(), self.app.calls().len());
        }
    }

    /// Notes the jobs that have finished, and checks that those which had are unchanged.
    fn observe(&mut self) {
        let rows = (self.app.sql)("SELECT id, state, result FROM litepost_relay_job");
        let call_count = self.app.calls().len();

        for (id, status) in rows.lines().map(|row| row.split_once('|').unwrap()) {
            if status.starts_with("done") || status.starts_with("cancelled") {
                self.finished.entry(id.to_owned()).or_insert((status.to_owned(), call_count));
            }
            assert!(self.finished.get(id).is_none_or(|(first, _)| first == status), "{id} has changed to {status}");
        }
    }

    fn check_job(&self, id: &str, kind: &str, calls: &[Value]) {
        let status = self.finished.get(id).map_or("dead|", |(status, _)| status);
        let silent_from = self.cancelled_at.get(id).or(self.finished.get(id).map(|(_, call_count)| call_count));
        let late_calls = &calls[silent_from.copied().unwrap_or(calls.len())..];
        assert!(late_calls.iter().all(|call| call["id"] != id), "{id} has started after it was {status}");

        let is_cancelled = status == "cancelled|";
        assert_eq!(
            is_cancelled,
            self.cancelled_at.contains_key(id) || is_cancelled && self.stopped.contains(id),
            "{id}"
        );

        // A result is that of the job's last call, or of an equal job's.
        if let Some(result) = status.strip_prefix("done|") {
            let call = calls.iter().find(|call| call["token"] == result.trim_matches('"')).unwrap();
            let last_own_call = calls.iter().rfind(|call| call["id"] == id);
            assert!(
                last_own_call == Some(call) || kind == "unique" && call["type"] == kind,
                "{id} has the result of {call}"
            );
        }

        // A job that is cancelled just before it dies leaves a letter without a hook.
        let letters: usize =
            (self.app.sql)(&format!("SELECT count(*) FROM litepost_dead WHERE id = '{id}'")).parse().unwrap();
        let hook_calls = calls.iter().filter(|call| call["headers"]["litepost-dead"]["id"] == id);
        let hooks = hook_calls.map(|call| call["id"].as_str()).collect::<BTreeSet<_>>().len();
        let expected = if HOOKED_KINDS.contains(&kind) { letters } else { 0 };
        assert!(
            hooks == expected || is_cancelled && hooks < expected,
            "{id} has {letters} dead letters and {hooks} hooks"
        );
        assert!(status != "dead|" || letters > 0, "{id} is dead without a letter");
    }
}

#[allow(clippy::print_stdout, reason = "a failure must show its seed")]
pub(crate) fn run(app: &JobsApp<'_>, steps: u32) {
    let seed = std::env::var("LITEPOST_JOBS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("LITEPOST_JOBS_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);

    // The retained events let a rewind deliver finished jobs again.
    app.set_up(&format!("retain_rows = 10\n{SINK}lanes = 2\nlease = '3s'\nconnection.env.REPORTS = '20'"));
    let mut relays = [app.project.relay(), app.project.relay()];
    let (cancelled_at, stopped, finished) = Default::default();
    let mut model = Model { app, kinds: BTreeMap::new(), cancelled_at, stopped, finished };

    for step in 0..steps {
        let recent_ids: Vec<String> = model.kinds.keys().rev().take(4).cloned().collect();
        // A command may be refused, for example while a killed relay has a lane.
        let try_command = |arguments: &[&str]| drop(app.project.litepost(arguments));

        match (random.random_range(0..100), recent_ids.choose(&mut random)) {
            (0..4, _) => {
                let relay = &mut relays[random.random_range(0..2)];
                relay.stop("KILL");
                *relay = app.project.start(&["run"]);
            }
            (4..7, _) => try_command(&["dead", "replay", "--all", "--limit", "3"]),
            (7..9, _) => try_command(&["prune"]),
            (9..11, _) => try_command(&["rewind", "shop.jobs", "--to", &(step / 2).to_string(), "--wait", "1"]),
            (11..40, Some(id)) => model.cancel(id, random.random_bool(0.3)),
            (40..50, _) => model.observe(),
            _ => {
                let (id, kind) = (format!("job-{step:04}"), *KINDS.choose(&mut random).unwrap());
                app.enqueue(&id, kind);
                model.kinds.insert(id, kind);
            }
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..20)));
    }

    for relay in &mut relays {
        _ = relay.terminate();
    }
    litepost_testkit::until("nothing is pending", || {
        let is_drained = app.project.litepost(&["run", "--until-idle"]).code == 0;
        is_drained && app.project.json(&["status"])["destinations"][0]["pending"] == 0
    });

    model.observe();
    let ended = (app.sql)("SELECT count(*) FROM litepost_relay_job WHERE state IN ('done', 'dead', 'cancelled')");
    assert_eq!(ended, model.kinds.len().to_string(), "{}", app.states());

    let calls = app.calls();
    model.kinds.iter().for_each(|(id, kind)| model.check_job(id, kind, &calls));
    assert!(!model.cancelled_at.is_empty() && calls.iter().any(|call| call["type"] == "bad:dead"));
    app.project.good(&["verify"]);
}
