//! Relays in the background. Each has a runtime of its own, so that it can be frozen or killed at any point.

use std::sync::mpsc;
use std::thread::JoinHandle;

use litepost_relay::relay::{Relay, RelayConfig, Reloader};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// A relay that is killed when this is dropped.
pub(crate) struct Background {
    stop: CancellationToken,
    kill: CancellationToken,
    reloader: Reloader,
    handle: Handle,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    /// Returns once the relay has registered its destinations.
    pub(crate) fn start(config: RelayConfig) -> Self {
        let (stop, kill, runtime) = (CancellationToken::new(), CancellationToken::new(), runtime());
        let (ready, is_ready) = mpsc::channel();
        let mut relay = Relay::new(config).when_ready(move || ready.send(()).unwrap());
        let (reloader, handle, stopped, killed) =
            (relay.reloader(), runtime.handle().clone(), stop.clone(), kill.clone());
        let run = move || drop(runtime.block_on(killed.run_until_cancelled(relay.run(stopped.cancelled()))));
        let started = Self { stop, kill, reloader, handle, thread: Some(std::thread::spawn(run)) };
        is_ready.recv().unwrap();
        started
    }

    pub(crate) fn reload(&self, config: RelayConfig) {
        runtime().block_on(self.reloader.reload(config)).unwrap();
    }

    /// Blocks the relay's lanes until the result is dropped.
    pub(crate) fn freeze(&self) -> mpsc::Sender<()> {
        let ((thaw, is_thawed), (frozen, is_frozen)) = (mpsc::channel(), mpsc::channel());
        self.handle.spawn(async move {
            frozen.send(()).unwrap();
            let _ = is_thawed.recv();
        });
        is_frozen.recv().unwrap();
        thaw
    }

    pub(crate) fn stop(mut self) {
        self.stop.cancel();
        self.thread.take().unwrap().join().unwrap();
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.kill.cancel();
        if let Some(thread) = self.thread.take() {
            // A panic of the relay is printed, and shows as missing events.
            let _ = thread.join();
        }
    }
}
