//! The file locks that Linux lists in `/proc/locks` and `/proc/PID/fdinfo`.

/// A lock that a process holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldLock {
    /// Whether `flock` took it. SQLite's locks are on byte ranges instead.
    pub is_flock: bool,
    /// Whether it is a write lock.
    pub is_exclusive: bool,
    /// The holder; `None` if the lock belongs to an open file description.
    pub pid: Option<u32>,
    /// The locked file. The listed device is left out, because on an overlay it differs from that of `stat`.
    pub inode: u64,
    /// The first locked byte.
    pub first_byte: u64,
    /// The last locked byte; `None` for the end of the file.
    pub last_byte: Option<u64>,
}

impl HeldLock {
    /// Reads a line such as `1: POSIX  ADVISORY  READ 5546 fe:00:10896646 124 124`. `None` for a lease or a waiting process.
    pub fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, kind @ ("POSIX" | "OFDLCK" | "FLOCK"), _, mode, pid, file, first, last] = words[..] else {
            return None;
        };

        Some(Self {
            is_flock: kind == "FLOCK",
            is_exclusive: mode == "WRITE",
            pid: pid.parse().ok(),
            inode: file.rsplit(':').next()?.parse().ok()?,
            first_byte: first.parse().ok()?,
            last_byte: last.parse().ok(),
        })
    }
}

/// The locks of the processes that this one can see; none without `/proc`. The list can omit a lock while it changes.
pub fn held_locks() -> Vec<HeldLock> {
    std::fs::read_to_string("/proc/locks").unwrap_or_default().lines().filter_map(HeldLock::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_read_and_a_waiter_is_not() {
        let flock = HeldLock {
            is_flock: true,
            is_exclusive: true,
            pid: Some(4711),
            inode: 131,
            first_byte: 0,
            last_byte: None,
        };
        assert_eq!(HeldLock::parse("2: FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF"), Some(flock));
        assert_eq!(HeldLock::parse("2: -> FLOCK  ADVISORY  WRITE 4712 08:01:131 0 EOF"), None);

        let range = HeldLock {
            is_flock: false,
            is_exclusive: false,
            pid: None,
            inode: 99,
            first_byte: 124,
            last_byte: Some(128),
        };
        assert_eq!(HeldLock::parse("1: OFDLCK ADVISORY  READ -1 fe:00:99 124 128"), Some(range));
    }
}
