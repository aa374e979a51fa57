//! A destination as used for one of the files that a `database` pattern matches.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::Unavailable;

use crate::sink::{Sink, SinkContext, SinkFactory};

pub(super) struct ForTenant {
    pub(super) inner: Arc<dyn SinkFactory>,
    pub(super) name: String,
}

impl SinkFactory for ForTenant {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.inner))
    }

    fn tenant(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        self.inner.connect(context)
    }
}
