//! A destination as used for one of the files that a `database` pattern matches.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::Unavailable;

use crate::inspect::Finding;
use crate::sink::{LedgerOf, LedgerRow, Sink, SinkContext, SinkFactory};

pub(super) struct ForTenant {
    pub(super) inner: Arc<dyn SinkFactory>,
    pub(super) name: String,
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the destination's own")]
impl SinkFactory for ForTenant {
    fn tenant(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        self.inner.connect(context)
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        self.inner.inspect(context)
    }

    fn needs_watermark(&self) -> bool {
        self.inner.needs_watermark()
    }

    fn remembers(&self) -> bool {
        self.inner.remembers()
    }

    fn reads_ahead(&self) -> bool {
        self.inner.reads_ahead()
    }

    fn is_exclusive(&self) -> bool {
        self.inner.is_exclusive()
    }

    fn batches_at_once(&self) -> usize {
        self.inner.batches_at_once()
    }

    fn ledger<'a>(&'a self, who: &'a LedgerOf) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        self.inner.ledger(who)
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerOf, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        self.inner.rename_ledger(from, to)
    }
}
