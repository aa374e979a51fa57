//! Which litepost programs have worked on a file, beside this one.
//!
//! Called for each file whose schema is this program's. Invariant: reads only what programs have said of themselves in the
//! file: relays where they register or hold a lane, and who made or migrated the tables. Other processes are not known.

use std::collections::BTreeSet;

use litepost_store::lanes::{HolderInfo, holder_is_gone};
use litepost_store::relays::registered;
use litepost_store::{Snapshot, StoreError};

use crate::output::harmless;

/// A version that differs from this program's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VersionSkew {
    pub(super) found: String,
    pub(super) hint: &'static str,
}

const OWN: &str = env!("CARGO_PKG_VERSION");

/// All that is found.
pub(super) fn skews(snapshot: &dyn Snapshot) -> Result<Vec<VersionSkew>, StoreError> {
    let held = snapshot.cursors()?.into_iter().filter(|lane| lane.owner.is_some());
    // Only a local registration is known to be current.
    let local = registered(snapshot)?.into_iter().map(|relay| relay.process).filter(HolderInfo::runs_here);
    let holders: BTreeSet<String> =
        held.filter_map(|lane| lane.holder).chain(local.map(|process| process.to_json())).collect();
    let makers = snapshot.schema_authors()?;
    let mut relays: Vec<VersionSkew> = Vec::new();
    for skew in holders.iter().filter(|holder| !holder_is_gone(holder)).filter_map(|holder| relay(holder)) {
        // A relay that holds many lanes is one.
        if !relays.contains(&skew) {
            relays.push(skew);
        }
    }
    Ok(relays.into_iter().chain(makers.iter().filter_map(|maker| made(maker))).collect())
}

/// A relay of another version.
fn relay(holder: &str) -> Option<VersionSkew> {
    let holder = HolderInfo::of(holder)?;
    let place = format!("process {} on {}", holder.pid, harmless(&holder.host));
    let found = match holder.version.as_deref() {
        Some(OWN) => return None,
        Some(version) => format!("the relay ({place}) runs litepost {}, but this program is {OWN}", harmless(version)),
        None => format!("the relay ({place}) runs an unknown version, but this program is {OWN}"),
    };
    Some(VersionSkew { found, hint: "restart the relay so that it runs the installed version" })
}

/// A newer program has made or migrated the tables: `litepost 0.2.0`, `litepost python 0.2.0`.
fn made(applied_by: &str) -> Option<VersionSkew> {
    let (_, version) = applied_by.rsplit_once(' ')?;
    (numbers(version)? > numbers(OWN)?).then(|| VersionSkew {
        found: format!("{} created or migrated the tables, but this program is {OWN}", harmless(applied_by)),
        hint: "upgrade this program; the schema is compatible, but the newer version may behave differently",
    })
}

/// `1.2.3` as numbers, whatever stands behind them.
fn numbers(version: &str) -> Option<[u64; 3]> {
    let digits = |part: &str| part.bytes().take_while(u8::is_ascii_digit).count();
    let mut parts = version.splitn(3, '.').map(|part| part[..digits(part)].parse().ok());
    Some([parts.next()??, parts.next()??, parts.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_maker_counts() {
        for fine in
            ["ddl", "litepost 0.1.0", "litepost python 0.1.0", "litepost 0.0.9", "litepost", "", "litepost x.y.z"]
        {
            assert_eq!(made(fine), None, "{fine}");
        }
        for newer in ["litepost 0.2.99", "litepost python 0.10.0", "litepost 1.0.0-rc.1"] {
            assert!(made(newer).unwrap().found.starts_with(&format!("{newer} created or migrated")), "{newer}");
        }
    }

    #[test]
    fn a_holder_that_is_no_json_is_nobody() {
        assert_eq!(relay("{}"), None);
        assert_eq!(relay(""), None);
        assert_eq!(relay(&HolderInfo::current().to_json()), None);
    }
}
