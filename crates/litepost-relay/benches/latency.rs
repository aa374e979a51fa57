//! The time from a commit in another process to its delivery, and what the relay costs meanwhile:
//! `cargo bench -p litepost-relay --bench latency [-- --quick] [file] [memory] [idle]`.
//!
//! The relay runs in this process with default settings, so with durable reads. The producer is this program again, with
//! `--produce`; it commits one event at a time, at a fixed rate.

#![allow(clippy::print_stdout, reason = "a benchmark's result is what it prints")]
#![allow(clippy::disallowed_methods, reason = "measuring time is this program's purpose")]
#![allow(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop there")]

#[path = "common/watched.rs"]
mod watched;

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost::{NewEvent, enqueue, schema};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::Relay;
use litepost_testkit::measure::{Rounds, Samples, Targets, figure, named, quick};
use rusqlite::TransactionBehavior;
use serde_json::json;
use tokio_util::sync::CancellationToken;

const PAYLOAD_BYTES: usize = 256;
const RATES: [u32; 2] = [50, 1_000];
const DESTINATIONS: [(&str, &str); 2] =
    [("file", "type = 'file'\nconnection = { path = 'events.jsonl' }"), ("memory", "type = 'blackhole'")];

fn main() {
    litepost::process::tune();
    let arguments: Vec<String> = std::env::args().collect();
    if let [_, flag, database, rate, events] = &arguments[..]
        && flag == "--produce"
    {
        return produce(Path::new(database), rate.parse().unwrap(), events.parse().unwrap());
    }
    let mut targets = Targets::default();
    for (name, destination) in DESTINATIONS.into_iter().filter(|(name, _)| named(name)) {
        compare(name, destination, &mut targets);
    }
    if named("idle") {
        let share = idle();
        println!("\nidle relay, one file and one destination: {share:.4} % of a core");
        figure(&json!({ "idle_cpu_percent": share }));
        targets.at_most("idle relay, % of a core", 0.1, share);
    }
    targets.print();
}

/// The rounds at one rate.
#[derive(Default)]
struct Series {
    p50_ms: Rounds,
    p99_ms: Rounds,
    cores: Rounds,
    producer_p99_us: Rounds,
}

fn compare(name: &str, destination: &str, targets: &mut Targets) {
    let (rounds, seconds) = if quick() { (1, 1) } else { (5, 3) };
    let (mut all, mut alone) = (RATES.map(|_| Series::default()), Rounds::default());
    for _ in 0..rounds {
        for (rate, series) in RATES.into_iter().zip(&mut all) {
            deliver(destination, rate, rate * seconds, series);
        }
        alone.add(p99_us(&producer(outbox(destination).path(), RATES[1], RATES[1] * seconds)));
    }
    println!("\n{name:<10} {:>24} {:>24} {:>24} {:>24}", "p50 ms", "p99 ms", "relay, cores", "producer's p99, us");
    for (rate, Series { p50_ms, p99_ms, cores, producer_p99_us }) in RATES.into_iter().zip(&all) {
        let [p50, p99, used, producer] = [p50_ms, p99_ms, cores, producer_p99_us].map(Rounds::shown);
        println!("{rate:>8}/s {p50:>24} {p99:>24} {used:>24} {producer:>24}");
        figure(&json!({
            "to": name, "events_per_s": rate, "p50_ms": p50_ms.figure(), "p99_ms": p99_ms.figure(),
            "cores": cores.figure(), "producer_p99_us": producer_p99_us.figure(),
        }));
    }
    let [slow, fast] = &all;
    targets.rounds_at_most(format!("{name}: median at 1,000/s / at 50/s"), 4.0, &fast.p50_ms.over(&slow.p50_ms));
    targets.rounds_at_most(format!("{name}: cores at 1,000/s"), 0.25, &fast.cores);
    let slowed = fast.producer_p99_us.over(&alone);
    targets.rounds_at_most(format!("{name}: producer's p99 at 1,000/s / without a relay"), 1.5, &slowed);
}

/// An outbox and a configuration with one destination.
fn outbox(destination: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut outbox =
        ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(folder.path().join("shop.db")).unwrap();
    connection::enable_wal(&outbox).unwrap();
    schema::migrate(&mut outbox).unwrap();
    let config = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.one]\n{destination}\n");
    std::fs::write(folder.path().join("litepost.toml"), config).unwrap();
    folder
}

/// Runs a relay during `work`, which can see when each event was confirmed.
fn with_relay<T>(folder: &Path, work: impl FnOnce(&Mutex<Vec<(i64, u64)>>) -> T) -> T {
    let mut config = Config::load(&folder.join("litepost.toml"), LoadPurpose::Deliver).unwrap().relay();
    let confirmed = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&confirmed);
    watched::watch(&mut config, move |seqs| {
        let at = now_ns();
        seen.lock().unwrap().extend(seqs.iter().map(|seq| (seq.0, at)));
    });
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let stop = CancellationToken::new();
    let relay = runtime.spawn(Relay::new(config).run(stop.clone().cancelled_owned()));
    std::thread::sleep(Duration::from_millis(300));
    let result = work(&confirmed);
    stop.cancel();
    runtime.block_on(relay).unwrap();
    result
}

fn deliver(destination: &str, rate: u32, events: u32, series: &mut Series) {
    let folder = outbox(destination);
    with_relay(folder.path(), |confirmed| {
        let commits = measure_cores(&mut series.cores, || producer(folder.path(), rate, events));
        let give_up = Instant::now() + Duration::from_secs(30);
        while confirmed.lock().unwrap().len() < commits.len() {
            assert!(Instant::now() < give_up, "not every event arrived");
            std::thread::sleep(Duration::from_millis(5));
        }
        let mut latencies = Samples::default();
        for (seq, at) in confirmed.lock().unwrap().iter() {
            latencies.add_nanos(at.saturating_sub(commits[usize::try_from(seq - 1).unwrap()].0));
        }
        series.p50_ms.add(latencies.percentile_us(50.0) / 1e3);
        series.p99_ms.add(latencies.percentile_us(99.0) / 1e3);
        series.producer_p99_us.add(p99_us(&commits));
    });
}

/// The wall time just before a commit, and how long its transaction took, in nanoseconds.
type Commit = (u64, u64);

fn p99_us(commits: &[Commit]) -> f64 {
    let mut samples = Samples::default();
    for (_, took) in commits {
        samples.add_nanos(*took);
    }
    samples.percentile_us(99.0)
}

/// Runs the producer to its end.
fn producer(folder: &Path, rate: u32, events: u32) -> Vec<Commit> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.arg("--produce").arg(folder.join("shop.db")).args([rate, events].map(|number| number.to_string()));
    serde_json::from_slice(&command.output().unwrap().stdout).unwrap()
}

fn produce(database: &Path, rate: u32, events: u32) {
    let mut app = connection::open(database, AccessMode::ReadWrite).unwrap();
    app.pragma_update(None, "synchronous", "NORMAL").unwrap();
    let (body, start) = ("x".repeat(PAYLOAD_BYTES), Instant::now());
    let commit = |n: u32| -> Commit {
        std::thread::sleep((Duration::from_secs(n.into()) / rate).saturating_sub(start.elapsed()));
        let began = now_ns();
        let tx = app.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
        enqueue(&tx, &NewEvent::new("orders", body.as_str()).key((n % 100).to_string())).unwrap();
        let at = now_ns();
        tx.commit().unwrap();
        (at, now_ns().saturating_sub(began))
    };
    println!("{}", json!((0..events).map(commit).collect::<Vec<_>>()));
}

/// What a relay with nothing to do takes of a core, in percent.
fn idle() -> f64 {
    let (settle, watch) = if quick() { (1, 3) } else { (5, 60) };
    let (folder, mut cores) = (outbox(DESTINATIONS[0].1), Rounds::default());
    with_relay(folder.path(), |_| {
        producer(folder.path(), 50, 10);
        std::thread::sleep(Duration::from_secs(settle));
        measure_cores(&mut cores, || std::thread::sleep(Duration::from_secs(watch)));
    });
    cores.median() * 100.0
}

/// Adds the share of a core that this process uses during `work`.
fn measure_cores<T>(cores: &mut Rounds, work: impl FnOnce() -> T) -> T {
    let (before, start) = (cpu_ns(), Instant::now());
    let result = work();
    cores.add(Duration::from_nanos(cpu_ns().saturating_sub(before)).div_duration_f64(start.elapsed()));
    result
}

/// Wall time in nanoseconds: one clock for both processes.
fn now_ns() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

/// Processor time that the threads of this process have used so far.
fn cpu_ns() -> u64 {
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let used = |folder: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(folder.path().join("schedstat")).ok()?;
        stat.split(' ').next()?.parse::<u64>().ok()
    };
    threads.flatten().filter_map(used).sum()
}
