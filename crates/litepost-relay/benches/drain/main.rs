//! Drains a backlog into a sink that confirms at once, beside the article's claim loop and the peers from PyPI, in one run:
//! `cargo xtask bench drain`, or `cargo bench -p litepost-relay --bench drain [-- --quick | --events 1000000 | --curve]`.
//!
//! The part `sustained` times a relay from start to exit, with receipts and pruning. `large` (`--events`) and `peers` give the burst
//! rate, until the destination has confirmed the last event; the time that follows has its own column. `life` counts the bytes
//! written for an event from enqueue to prune. `--curve [BACKLOG]
//! [memory] [size] [portions]` drains up to 10 million and shows what memory a relay takes for them, and the file they lie in; `--curves [NAME]`
//! drains backlogs of other shapes. Only ratios carry over.

#![allow(clippy::print_stdout, reason = "a benchmark's result is what it prints")]
#![allow(clippy::disallowed_methods, reason = "measuring time is this program's purpose")]
#![allow(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop there")]

mod article;
mod curves;
mod life;
mod outbox;
mod peers;
mod process;
mod size;
mod sustained;
#[path = "../common/watched.rs"]
mod watched;

use std::time::Duration;

use litepost_testkit::measure::{Rounds, Targets, argument, figure, named, quick};
use serde_json::json;

use article::Article;
use outbox::{Drained, Outbox};

/// Bytes of an event's body.
const PAYLOAD_BYTES: i64 = 256;
const SMALL: i64 = 10_000;
/// Where the peers take part: they take long to fill.
const MIDDLE: i64 = 100_000;
const LARGE: i64 = 1_000_000;
/// The claim loop is cut off after this long: it slows down with the backlog.
const PATIENCE: Duration = Duration::from_secs(2);

fn main() {
    litepost::process::tune();
    if process::played() {
        return;
    }
    let mut targets = Targets::default();
    let large = if quick() { 2 * SMALL } else { argument("events").unwrap_or(LARGE) };
    let asked = |flag: &str| std::env::args().any(|arg| arg == flag);
    if asked("--curve") {
        curve(if quick() { SMALL } else { 10 * LARGE }, &mut targets);
    } else if asked("--curves") {
        curves::run();
    } else {
        if named("sustained") {
            sustained::run(large, &mut targets);
        }
        if named("peers") {
            with_peers(if quick() { 2_000 } else { MIDDLE });
        }
        if named("large") {
            side_by_side(large, &mut targets);
        }
        if named("life") {
            life::run(&mut targets);
        }
    }
    targets.print();
}

/// One way to drain: events per second, bytes written per event, and what a relay takes to stop.
struct Line {
    name: &'static str,
    rate: Rounds,
    bytes: Rounds,
    start_ms: Rounds,
    stop_ms: Rounds,
}

impl Line {
    fn new(name: &'static str) -> Self {
        let [rate, bytes, start_ms, stop_ms] = std::array::from_fn(|_| Rounds::default());
        Self { name, rate, bytes, start_ms, stop_ms }
    }

    fn ours(&mut self, drained: &Drained) {
        self.add((drained.rate, drained.bytes));
        self.start_ms.add(drained.start_ms);
        self.stop_ms.add(drained.stop_ms);
    }

    fn add(&mut self, (rate, bytes): (f64, f64)) {
        self.rate.add(rate);
        self.bytes.add(bytes);
    }

    fn print(&self, backlog: i64) {
        let known = |rounds: &Rounds| (rounds.median() > 0.0).then(|| rounds.median());
        let [bytes, start_ms, stop_ms] = [known(&self.bytes), known(&self.start_ms), known(&self.stop_ms)];
        let [bytes_shown, start_shown, stop_shown] =
            [bytes, start_ms, stop_ms].map(|value| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}")));
        println!(
            "{:<46} {backlog:>9} {:>34} {bytes_shown:>12} {start_shown:>9} {stop_shown:>8}",
            self.name,
            self.rate.shown()
        );
        figure(&json!({
            "contender": self.name, "backlog": backlog, "events_per_s": self.rate.figure(), "bytes_per_event": bytes,
            "start_ms": start_ms, "stop_ms": stop_ms,
        }));
    }
}

fn header() {
    println!(
        "\n{:<46} {:>9} {:>34} {:>12} {:>9} {:>8}",
        "drain into a sink that confirms at once", "backlog", "events/s", "bytes/event", "start ms", "stop ms"
    );
}

/// All contenders in turns.
fn side_by_side(backlog: i64, targets: &mut Targets) {
    header();
    let rounds = if quick() { 1 } else { 5 };
    let ours = Outbox::with_backlog(backlog);
    let (mut written, mut mended) = (Article::as_written(backlog), Article::mended(backlog));
    let [mut durable, mut volatile, mut claims, mut mended_claims] = [
        "litepost, durable reads",
        "litepost, durable_reads = false",
        "status-column outbox",
        "the same, its index in the order of its query",
    ]
    .map(Line::new);
    for _ in 0..rounds {
        durable.ours(&ours.drain(true));
        claims.add(written.claim(PATIENCE));
        volatile.ours(&ours.drain(false));
        mended_claims.add(mended.claim(PATIENCE));
    }
    for line in [&durable, &volatile, &claims, &mended_claims] {
        line.print(backlog);
    }
    if backlog > SMALL {
        targets.rounds_at_least(format!("drain, durable_reads = false, events/s, {backlog}"), 1e6, &volatile.rate);
        targets.rounds_at_least(format!("drain, durable reads, events/s, {backlog}"), 3e5, &durable.rate);
        targets.rounds_at_most(format!("drain, receipts written, bytes per event, {backlog}"), 12.0, &durable.bytes);
    }
    let times = durable.rate.over(&mended_claims.rate);
    targets.rounds_at_least(format!("drain / status-column outbox, index in query order, {backlog}"), 10.0, &times);
}

/// litepost beside the peers.
fn with_peers(backlog: i64) {
    header();
    let outbox = Outbox::with_backlog(backlog);
    let mut ours = Line::new("litepost, durable reads");
    let mut lines = peers::PEERS.map(|(name, _)| Line::new(name));
    for _ in 0..if quick() { 1 } else { 3 } {
        ours.ours(&outbox.drain(true));
        for (line, (_, peer)) in lines.iter_mut().zip(peers::PEERS) {
            line.rate.add(peers::drain(peer, backlog, PATIENCE));
        }
    }
    ours.print(backlog);
    for line in &lines {
        line.print(backlog);
        println!("{:<46} {}", "  litepost / that", ours.rate.over(&line.rate).shown());
    }
}

/// Backlogs from a thousand to `most`, and the memory that a relay of its own process takes for the largest.
fn curve(most: i64, targets: &mut Targets) {
    header();
    let mut backlog = 1_000;
    while backlog <= most {
        if named(&backlog.to_string()) {
            let ours = Outbox::with_backlog(backlog);
            let (mut durable, mut volatile) =
                (Line::new("litepost, durable reads"), Line::new("litepost, durable_reads = false"));
            for _ in 0..if quick() || backlog > LARGE { 1 } else { 5 } {
                durable.ours(&ours.drain(true));
                volatile.ours(&ours.drain(false));
            }
            durable.print(backlog);
            volatile.print(backlog);
        }
        backlog *= 10;
    }
    if named("memory") {
        size::memory(most, targets);
    }
    if named("size") {
        size::at_once(most, targets);
    }
    if named("portions") {
        size::portions(most);
    }
}

#[allow(clippy::cast_precision_loss, reason = "far below 2^53")]
fn per(count: i64, whole: f64) -> f64 {
    whole / count as f64
}
