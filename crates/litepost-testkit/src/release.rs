//! What earlier releases left in `tests/release/`: stored data, checksums and lists of interface names.
//!
//! Called by the compatibility tests. Invariant: a list of names only grows.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

/// Set it while making a release: the tests then add the current names to the lists.
const RECORD: &str = "LITEPOST_RECORD_RELEASE";

/// A path relative to the repository's root.
pub fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name)
}

/// The SHA-256 of a file in the repository, in hexadecimal.
///
/// # Panics
/// When the file cannot be read.
pub fn sha256(name: &str) -> String {
    let bytes = std::fs::read(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    hex::encode(Sha256::digest(bytes))
}

/// Checks that every name in `tests/release/interfaces/LIST.txt` is in `current`.
///
/// # Panics
/// When a released name is missing, or the list is empty.
#[track_caller]
pub fn assert_kept(list: &str, current: &BTreeSet<String>) {
    let file = path(&format!("tests/release/interfaces/{list}.txt"));
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let mut released: BTreeSet<&str> = text.lines().collect();
    if std::env::var_os(RECORD).is_some() {
        released.extend(current.iter().map(String::as_str));
        let mut all = String::new();
        for name in &released {
            let _ = writeln!(all, "{name}");
        }
        std::fs::write(&file, all).expect("a writable list");
    }
    assert!(!released.is_empty(), "{} is missing or empty", file.display());
    let missing: Vec<&str> = released.into_iter().filter(|name| !current.contains(*name)).collect();
    assert!(missing.is_empty(), "released names are missing ({list}):\n{}", missing.join("\n"));
}
