//! `cargo xtask load`: the relay beside ten million events, a million keys, a thousand topics, two hundred files, payloads
//! of 16 MiB.
//!
//! Called by people. Invariant: memory is judged by the run itself, which the tests repeat in a small size; the time to the
//! first delivery is only reported.

use anyhow::{Result, bail};
use serde_json::Value;

use crate::Finding;
use crate::runners::Build;
use crate::shell::{cargo, tee};

/// Options of `cargo xtask load`.
#[derive(clap::Args)]
pub struct Args {
    /// Only these shapes: backlog, files, payloads-1-mib, payloads-16-mib
    shapes: Vec<String>,
    /// The sizes of the tests, unoptimised: the bounds of memory are the same
    #[arg(long)]
    quick: bool,
}

/// Runs it.
pub fn run(args: &Args) -> Result<()> {
    let mut load = if args.quick {
        let mut load = Build::Usual.cargo(&["test", "--test", "it"]);
        load.args(["--", "--nocapture", "--test-threads=1", "system::load::"]);
        load
    } else {
        // The whole workspace's features, so that nothing is compiled twice.
        cargo(&["bench", "--workspace", "--all-features", "--bench", "load", "--"])
    };
    let (fine, output) = tee(load.args(&args.shapes))?;
    if !fine {
        return Err(Finding("a shape failed".to_owned()).into());
    }
    // A test's figures follow its name on the same line.
    let figures = |line: &str| serde_json::from_str(&line[line.find('{')?..]).ok();
    let shapes: Vec<Value> = output.lines().filter_map(figures).collect();
    if shapes.is_empty() {
        bail!("nothing was run");
    }
    println!("\n{:<18}{:>18}{:>20}", "shape", "peak memory, MiB", "first delivery, ms");
    for shape in &shapes {
        let [memory, first] = ["memory_mib", "first_event_ms"].map(|figure| shape[figure].to_string());
        println!("{:<18}{memory:>18}{first:>20}", shape["shape"].as_str().unwrap_or_default());
    }
    Ok(())
}
