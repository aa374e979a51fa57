//! The example itself, bounded: it counts, and fails when anything is missing or there twice.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

use std::path::Path;
use std::process::Command;

#[test]
fn every_order_is_shipped_exactly_once_although_everything_is_killed() {
    let mut example = Command::new(env!("CARGO_BIN_EXE_outbox-to-inbox"));
    example.args(["--orders", "600", "--kills", "15"]);
    // Built with the other tests, and used by them while this runs: the example would have cargo put another in its place.
    let litepost = Path::new(env!("CARGO_BIN_EXE_outbox-to-inbox")).with_file_name("litepost");
    if std::env::var_os("LITEPOST_BIN").is_none() && litepost.exists() {
        example.env("LITEPOST_BIN", litepost);
    }
    let output = example.output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("600 orders taken; 600 shipments of 600 orders"), "{stdout}");
    assert!(stdout.contains("kill 15"), "{stdout}");
}
