//! Console events, named pipes and network shares on Windows.
//!
//! Windows has no SIGHUP or SIGUSR1. A relay accepts requests on local named pipes instead, which only its own user and
//! administrators may write to.

use std::fs::{Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Component, Path, Prefix};
use std::process::{Child, ExitStatus};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::windows::named_pipe::ServerOptions;
use tokio::signal::windows::{self, CtrlBreak, CtrlC, CtrlClose, CtrlShutdown};
use tokio::sync::mpsc;

use super::{ControlRequest, FileOwner};
use crate::filesystem::{MountedFileSystem, NETWORK_SHARE};

/// Writes a file, which inherits the access rights of its directory.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    std::fs::write(path, text)
}

/// Runs the program with the 8 MiB of stack that it has on Linux and macOS. The main thread has 1 MiB here.
pub(crate) fn run_main<T: Send + 'static>(main: fn() -> T) -> T {
    match std::thread::Builder::new().stack_size(8 << 20).spawn(main) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(_) => main(),
    }
}

/// Handles Ctrl-C, Ctrl-Break, closing the console and shutdown from its creation on.
pub(crate) struct StopSignals {
    ctrl_c: CtrlC,
    ctrl_break: CtrlBreak,
    close: CtrlClose,
    shutdown: CtrlShutdown,
}

impl StopSignals {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self {
            ctrl_c: windows::ctrl_c()?,
            ctrl_break: windows::ctrl_break()?,
            close: windows::ctrl_close()?,
            shutdown: windows::ctrl_shutdown()?,
        })
    }

    /// The same as `listen`: closing the console always ends the process.
    pub(crate) fn listen_with_hangup() -> io::Result<Self> {
        Self::listen()
    }

    /// Waits for the next event.
    pub(crate) async fn recv(&mut self) {
        tokio::select! {
            _ = self.ctrl_c.recv() => {}
            _ = self.ctrl_break.recv() => {}
            _ = self.close.recv() => {}
            _ = self.shutdown.recv() => {}
        }
    }
}

/// Runs a command to its end, whatever console events arrive. The console sends them to both processes.
pub(crate) async fn run_to_end(mut command: tokio::process::Command) -> io::Result<ExitStatus> {
    let _signal_guard = StopSignals::listen()?;
    command.status().await
}

/// Kills a child and waits for it: a console event cannot be sent to a single process. Its exit status means nothing.
pub(crate) fn terminate(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    child.kill()?;
    child.wait().map(|_| None)
}

fn pipe_name(kind: ControlRequest, pid: u32) -> String {
    let kind = match kind {
        ControlRequest::Reload => "reload",
        ControlRequest::Verify => "verify",
    };
    format!(r"\\.\pipe\litepost-{kind}-{pid}")
}

/// The requests of one kind.
pub(crate) type ControlRequests = mpsc::Receiver<()>;

/// Receives one kind of request: a client connects to the pipe and writes a byte.
pub(crate) fn listen_for_requests(kind: ControlRequest) -> io::Result<ControlRequests> {
    let name = pipe_name(kind, std::process::id());
    let create_pipe = move |is_first_instance| {
        ServerOptions::new().access_outbound(false).first_pipe_instance(is_first_instance).create(&name)
    };
    let mut listening_pipe = create_pipe(true)?;

    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let connect_result = listening_pipe.connect().await;
            // The next instance is created first, so that the name never disappears.
            let mut connected_pipe = match create_pipe(false) {
                Ok(next_pipe) => std::mem::replace(&mut listening_pipe, next_pipe),
                Err(error) => {
                    tracing::error!(%error, "cannot accept further requests; restart the relay");
                    return;
                }
            };

            let sender = sender.clone();
            tokio::spawn(async move {
                if connect_result.is_ok() && connected_pipe.read_u8().await.is_ok() {
                    // A full channel means that a request is already pending.
                    let _ = sender.try_send(());
                }
            });
        }
    });
    Ok(receiver)
}

/// Always true: only a relay has the pipe, so no other program can receive the request.
pub(crate) fn may_request_reload(_pid: u32) -> bool {
    true
}

pub(crate) fn request_reload(pid: u32) -> io::Result<()> {
    // Keeps the pipe's owner from impersonating this user.
    const SECURITY_ANONYMOUS: u32 = 0;
    let name = pipe_name(ControlRequest::Reload, pid);
    OpenOptions::new().write(true).security_qos_flags(SECURITY_ANONYMOUS).open(name)?.write_all(b"\n")
}

/// Windows has no systemd to notify.
#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn notify_service_manager(_state: &str) -> io::Result<()> {
    Ok(())
}

/// Windows has no systemd watchdog.
pub(crate) fn watchdog_timeout() -> Option<Duration> {
    None
}

/// Windows has no numeric user ids.
pub(crate) fn file_owner(_path: &Path) -> Option<FileOwner> {
    None
}

/// Creates a directory and its parents, which inherit their access rights.
pub(crate) fn create_directory_for(path: &Path, _owner: Option<FileOwner>) -> io::Result<()> {
    std::fs::create_dir_all(path)
}

/// Windows has access control lists instead of permission bits.
pub(crate) fn mode_and_owner(_metadata: &Metadata) -> Option<(u32, u32)> {
    None
}

/// The network share that holds a canonical path; `None` on a local drive. Canonical paths resolve mapped drives to shares.
pub(crate) fn mount_of(path: &Path) -> Option<MountedFileSystem> {
    let Component::Prefix(prefix) = path.components().next()? else { return None };
    let is_network_share = matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..));
    is_network_share.then(|| MountedFileSystem { kind: NETWORK_SHARE.into(), at: prefix.as_os_str().into() })
}

/// Windows has no SIGHUP.
pub(crate) fn ignores_hangup() -> bool {
    false
}

/// Windows has no such limit.
pub(crate) fn raise_descriptor_limit(_: Option<u64>) {}

/// Does nothing: Windows cannot remove a file that SQLite has open.
pub(crate) fn clean_up_on_stop_signal(_clean_up: fn()) {}

/// A file in the user's profile inherits permissions that admit no other user.
pub(crate) fn is_private(_path: &std::path::Path) -> bool {
    true
}
