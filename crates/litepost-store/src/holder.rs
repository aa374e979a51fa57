//! Whether the process that holds a lease is gone for good, so that a restarted relay need not wait a lease time after
//! a kill -9.
//!
//! Asked by the relay before it begins to watch a pulse. Invariant: "gone" is only said of a process on this very
//! machine, this boot and this PID namespace, that the kernel says is not there; in any doubt the answer is no, and the
//! lease time decides. Were it wrong all the same, the fencing token would still hold.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

use crate::platform::{ProcessState, boot_id, host_name, pid_namespace, process_state};

/// Where a process runs, as precisely as the kernel tells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderInfo {
    /// Host name, for people.
    pub host: String,
    /// Process id.
    pub pid: u32,
    /// The kernel's id of this boot.
    pub boot: Option<String>,
    /// The PID namespace the process id belongs to.
    pub pid_ns: Option<String>,
    /// When the process started, in the system's own unit: tells a process from a later one with its id.
    pub start: Option<u64>,
    /// Which litepost it runs; `None` when it does not say.
    #[serde(default)]
    pub version: Option<String>,
}

impl HolderInfo {
    /// This process.
    #[must_use]
    pub fn current() -> Self {
        static FIRST: OnceLock<HolderInfo> = OnceLock::new();
        let first = FIRST.get_or_init(Self::read_current);
        // A forked child is another process.
        if first.pid == std::process::id() { first.clone() } else { Self::read_current() }
    }

    fn read_current() -> Self {
        let pid = std::process::id();
        Self {
            host: host_name().unwrap_or_default(),
            pid,
            boot: boot_id(),
            pid_ns: pid_namespace(),
            start: match process_state(pid) {
                ProcessState::Runs { start } => Some(start),
                ProcessState::Gone | ProcessState::Unknown => None,
            },
            version: Some(env!("CARGO_PKG_VERSION").into()),
        }
    }

    /// What the text in `litepost_cursor.holder` says; `None` when it is another's.
    #[must_use]
    pub fn of(holder_json: &str) -> Option<Self> {
        serde_json::from_str(holder_json).ok()
    }

    /// Whether that very process runs on this machine, in this PID namespace. False when in doubt.
    #[must_use]
    pub fn runs_here(&self) -> bool {
        let here = |theirs: &Option<String>, ours: Option<String>| theirs.is_some() && *theirs == ours;
        here(&self.boot, boot_id())
            && here(&self.pid_ns, pid_namespace())
            && matches!((process_state(self.pid), self.start), (ProcessState::Runs { start }, Some(theirs)) if start == theirs)
    }

    /// The text that goes into `litepost_cursor.holder`.
    #[must_use]
    pub fn to_json(&self) -> String {
        // A struct of strings and numbers always serialises.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Names a holder's process and host. Any other text stays as it is.
#[must_use]
pub fn describe_holder(holder_json: &str) -> String {
    HolderInfo::of(holder_json)
        .map_or_else(|| holder_json.to_owned(), |holder| format!("process {} on {}", holder.pid, holder.host))
}

/// Whether the process that `holder_json` describes is known to be gone. False when in doubt.
#[must_use]
pub fn holder_is_gone(holder_json: &str) -> bool {
    let Ok(holder) = serde_json::from_str::<HolderInfo>(holder_json) else {
        return false;
    };
    let here = |theirs: &Option<String>, ours: Option<String>| theirs.is_some() && *theirs == ours;
    // Virtual machines that were cloned while running share their boot id and namespace numbers.
    let same_host = holder.host == host_name().unwrap_or_default();
    if !same_host || !here(&holder.boot, boot_id()) || !here(&holder.pid_ns, pid_namespace()) {
        return false;
    }
    match (process_state(holder.pid), holder.start) {
        (ProcessState::Gone, _) => true,
        (ProcessState::Runs { start }, Some(theirs)) => start != theirs,
        (ProcessState::Runs { .. }, None) | (ProcessState::Unknown, _) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn this_process_is_not_gone() {
        assert!(!holder_is_gone(&HolderInfo::current().to_json()));
        let current = HolderInfo::current();
        assert!(current.runs_here());
        assert_eq!(HolderInfo::of(&current.to_json()).as_ref(), Some(&current));
        for elsewhere in [
            HolderInfo { boot: Some("another boot".into()), ..current.clone() },
            HolderInfo { pid_ns: Some("pid:[1]".into()), ..current.clone() },
        ] {
            assert!(!elsewhere.runs_here());
        }
        assert_eq!(current.pid_ns.is_some_and(|name| name.starts_with("pid:[")), cfg!(target_os = "linux"));
    }

    #[test]
    #[cfg(unix)]
    fn a_killed_process_is_gone_even_before_its_parent_notices() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let mut holder = HolderInfo::current();
        holder.pid = child.id();
        let ProcessState::Runs { start } = process_state(child.id()) else { panic!("the child does not run") };
        holder.start = Some(start);
        assert!(!holder_is_gone(&holder.to_json()));
        child.kill().unwrap();
        while !matches!(process_state(child.id()), ProcessState::Gone) {
            std::thread::yield_now();
        }
        assert!(holder_is_gone(&holder.to_json()), "a zombie counts as gone");
        child.wait().unwrap();
        assert!(holder_is_gone(&holder.to_json()));
    }

    #[test]
    fn another_process_with_the_same_id_is_not_mistaken_for_the_holder() {
        let mut holder = HolderInfo::current();
        holder.start = holder.start.map(|start| start - 1);
        assert!(holder_is_gone(&holder.to_json()) && !holder.runs_here());
    }

    #[test]
    fn in_doubt_nobody_is_gone() {
        let mut elsewhere = HolderInfo::current();
        elsewhere.pid = 1 << 30;
        let gone_here = elsewhere.clone();
        assert!(holder_is_gone(&gone_here.to_json()));
        elsewhere.boot = Some("another boot".into());
        assert!(!holder_is_gone(&elsewhere.to_json()));
        let mut container = gone_here.clone();
        container.pid_ns = Some("pid:[1]".into());
        assert!(!holder_is_gone(&container.to_json()));
        assert!(!holder_is_gone(&HolderInfo { host: "a clone".into(), ..gone_here.clone() }.to_json()));
        let mut silent = gone_here;
        silent.boot = None;
        assert!(!holder_is_gone(&silent.to_json()));
        assert!(!holder_is_gone("") && !holder_is_gone("{}") && !holder_is_gone("null"));
    }
}
