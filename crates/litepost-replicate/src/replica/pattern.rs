//! One replica for each file that a pattern matches, all into the same tables.
//!
//! Invariant: the files share the target's connections and the notes that were reported, and nothing else.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost::location::PathPattern;
use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::inspect::InspectionFinding;
use litepost_engine::sink::SinkCapabilities;
use litepost_engine::sink::{Sink, SinkContext, SinkFactory};
use parking_lot::Mutex;

use super::member::SharedTableSource;
use super::{Replication, ReplicationState};

impl Replication {
    /// The same replica for a `file` of `pattern`, whose rows have its name in `column`.
    #[must_use]
    pub fn for_match(&self, pattern: &PathPattern, column: &str, file: &Path) -> Self {
        let shared_source = SharedTableSource::new(column, &pattern.name_of(file), Some(file));
        let runtime = ReplicationState::new(Arc::clone(&self.runtime.notices));
        Self { database: file.to_owned(), shared_source: Some(shared_source), runtime, ..self.clone() }
    }

    /// As [`Replication::sink_factory`], for every file of `pattern`.
    #[must_use]
    pub fn pattern_factory(&self, pattern: PathPattern, column: &str) -> Arc<dyn SinkFactory> {
        Arc::new(PatternFactory {
            template: self.clone(),
            pattern,
            column: column.to_owned(),
            factories: Mutex::default(),
        })
    }
}

struct PatternFactory {
    template: Replication,
    pattern: PathPattern,
    column: String,
    /// By the source's name.
    factories: Mutex<HashMap<Arc<str>, Arc<dyn SinkFactory>>>,
}

impl PatternFactory {
    fn new_factory_for(&self, file: &Path) -> Arc<dyn SinkFactory> {
        self.template.for_match(&self.pattern, &self.column, file).sink_factory()
    }

    fn cached_factory_for(&self, source_name: &Arc<str>) -> Arc<dyn SinkFactory> {
        let mut factories = self.factories.lock();
        Arc::clone(
            factories
                .entry(Arc::clone(source_name))
                .or_insert_with(|| self.new_factory_for(&self.pattern.file_of(source_name))),
        )
    }
}

impl SinkFactory for PatternFactory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let unmatched_error =
                || Unavailable::new(UnavailableKind::Denied, "the replica's pattern does not match this file");
            self.cached_factory_for(context.tenant.as_ref().ok_or_else(unmatched_error)?).connect(context).await
        })
    }

    /// Inspects the target for the first matching file, on behalf of all.
    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            match self.pattern.files().first() {
                Some(file) => self.new_factory_for(file).inspect(context).await,
                None => Ok(vec![InspectionFinding::weaker("the target was not checked, because no file matches", "")]),
            }
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { needs_watermark: true, is_long_running: true, ..SinkCapabilities::default() }
    }
}
