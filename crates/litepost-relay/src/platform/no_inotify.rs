//! Systems without inotify. A reader cannot have its own watch there, so it uses the shared one from the `notify` crate.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::relay::Heard;

/// Cannot be constructed.
pub(crate) struct Watching(Infallible);

/// Cannot be constructed.
#[derive(Clone)]
pub(crate) struct Notifier(Infallible);

impl Watching {
    pub(crate) fn new(_directory: &Path, _names: Vec<OsString>) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn ring(&self) -> Notifier {
        Notifier(self.0)
    }

    pub(crate) fn wait(&mut self, _timeout: Duration) -> Heard {
        match self.0 {}
    }

    pub(crate) fn wait_for_ring(&mut self, _timeout: Duration) -> Heard {
        match self.0 {}
    }
}

impl Notifier {
    pub(crate) fn notify(&self) {
        match self.0 {}
    }
}
