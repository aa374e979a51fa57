//! Settings that the released configuration types have no field for.
//!
//! Programs build those structs with literals, so a new field would break them. A destination's factory carries these instead.

use std::any::Any;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::Unavailable;

use crate::sink::{Sink, SinkContext, SinkFactory};
use crate::table_gate::TableOrder;
use crate::transform::EventTransform;
use crate::warning::ConnectionWarning;

/// What a relay does with an outbox that was moved, restored or copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnCopy {
    /// It waits for an operator.
    #[default]
    Stop,
    /// It adopts the outbox, which has taken the original's place.
    Continue,
    /// It makes the copy an independent outbox, and skips the pending events.
    New,
}

/// The meaning of `start`, beyond its position, for a sink without a ledger. The released enums `StartPosition` and
/// `StartSetting` can get no variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum SuccessionPolicy {
    /// `start` is omitted.
    Unspecified,
    /// `start = "continue"`.
    Continue,
}

/// The kind of user's program that a destination runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum ProgramKind {
    /// Connecting starts it. A relay where that fails loses its lanes to one where it succeeds.
    Handler,
    /// All events of a batch share one timeout.
    Exec,
}

/// The settings that a destination gets from the configuration, or from its type.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub struct ExtraSettings {
    /// The name of the outbox file, if a `database` pattern has matched it.
    pub tenant: Option<Arc<str>>,
    /// Whether the outbox is a table's file in a `db_dir`.
    #[doc(hidden)]
    pub is_table: bool,
    /// `ordering = "keyed"`: events without a key are not ordered.
    pub is_keyed: bool,
    /// Whether it is a SQL database that is reached over a network.
    pub is_sql_server: bool,
    /// Set if it runs a user's program.
    #[doc(hidden)]
    pub program: Option<ProgramKind>,
    /// The directories that hold a handler's code.
    pub code: Arc<[PathBuf]>,
    /// For a sink without a ledger, a stable hash of its type, `start` and address.
    pub receiver: Option<String>,
    /// `None` if that sink has another `start`.
    #[doc(hidden)]
    pub succession: Option<SuccessionPolicy>,
    /// A sink's `where` and `body`.
    pub transform: Option<Arc<dyn EventTransform>>,
    /// Whether a delivery is one call of a handler, which limits its own time, and defers a batch that fails.
    pub calls_with_batches: bool,
    /// Set if the tables of a `db_dir` wait for each other.
    #[doc(hidden)]
    pub table_order: Option<TableOrder>,
    /// What its type has noticed about its `connection`.
    #[doc(hidden)]
    pub warnings: Arc<[ConnectionWarning]>,
    /// Carries the settings of the whole outbox from the configuration to the relay, which alone knows their type.
    pub outbox: Option<Arc<dyn Any + Send + Sync>>,
}

impl ExtraSettings {
    /// Wraps `factory`, so that [`SinkFactory::extra_settings`] returns its settings as modified by `change`.
    pub fn attach(factory: Arc<dyn SinkFactory>, change: impl FnOnce(&mut Self)) -> Arc<dyn SinkFactory> {
        let mut settings = factory.extra_settings();
        change(&mut settings);
        Arc::new(FactoryWithSettings { factory, settings })
    }
}

struct FactoryWithSettings {
    factory: Arc<dyn SinkFactory>,
    settings: ExtraSettings,
}

impl SinkFactory for FactoryWithSettings {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        self.factory.connect(context)
    }

    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.factory))
    }

    fn extra_settings(&self) -> ExtraSettings {
        self.settings.clone()
    }
}
