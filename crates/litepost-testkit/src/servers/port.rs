//! Which port a server gets, and whether it is the server itself that listens there.
//!
//! Called by the servers of this folder. Invariants: no port is one that the system gives to outgoing connections, so none is
//! lost to a passer-by, also while its server is down; and whoever else answers there is not taken for the server.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;

/// Above the ports that services are known by.
const LOWEST: u16 = 10_000;
/// Where outgoing connections begin when the system does not say.
const OUTGOING: u16 = 32_768;
const TRIES_MAX: u32 = 1_000;
/// `TCP_LISTEN` in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// A loopback port that was free a moment ago, and that no other test is given while this process runs.
///
/// # Panics
/// When there is none.
pub fn free_port() -> u16 {
    let ports = quiet_ports();
    let any = || {
        let drawn = RandomState::new().build_hasher().finish() % u64::from(ports.end - ports.start);
        ports.start + u16::try_from(drawn).unwrap_or_default()
    };
    (0..TRIES_MAX)
        .map(|_| any())
        .find(|&port| reserve(port) && is_free(port))
        .expect("a free port on the loopback interface")
}

/// Whether a server could listen on the port now.
pub(super) fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Locks a file that is named after the port, until the process ends. Otherwise another test could pick the port of a server
/// that is being restarted.
fn reserve(port: u16) -> bool {
    let folder = std::env::temp_dir().join("litepost-test-ports");
    let file = std::fs::create_dir_all(&folder).and_then(|()| std::fs::File::create(folder.join(port.to_string())));
    // The directory may belong to another user.
    let Ok(file) = file else { return true };
    file.try_lock().map(|()| std::mem::forget(file)).is_ok()
}

/// Below those of outgoing connections.
fn quiet_ports() -> Range<u16> {
    let told = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let outgoing = told.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(OUTGOING);
    // A system without room below has them everywhere.
    if outgoing > LOWEST + 1_000 { LOWEST..outgoing } else { LOWEST..u16::MAX }
}

/// Whether anybody listens on the port, which costs little to ask.
pub(super) fn is_open(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

/// Whether one of these processes listens on the port. Goes through all connections of the machine.
pub(super) fn is_listened_on_by(port: u16, pids: &[String]) -> bool {
    let sockets: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .flat_map(|table| listeners(&std::fs::read_to_string(table).unwrap_or_default(), port))
        .collect();
    !sockets.is_empty()
        && pids.iter().any(|pid| {
            let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            open.filter_map(|file| std::fs::read_link(file.path()).ok())
                .any(|target| sockets.iter().any(|socket| target.as_os_str() == socket.as_str()))
        })
}

/// The sockets that listen on a port, as a process's files name them.
fn listeners(table: &str, port: u16) -> Vec<String> {
    let port = format!(":{port:04X}");
    table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>())
        .filter(|fields| fields.len() > 9 && fields[1].ends_with(&port) && fields[3] == LISTENING)
        .map(|fields| format!("socket:[{}]", fields[9]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_somebody_else_listens_on_is_not_the_servers() {
        let port = free_port();
        assert!(quiet_ports().contains(&port));
        let own = [std::process::id().to_string()];
        assert!(!is_listened_on_by(port, &own));
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert!(is_listened_on_by(port, &own));
        assert!(!is_listened_on_by(port, &["1".to_owned()]));
        drop(listener);
        assert!(!is_listened_on_by(port, &own));
    }
}
