//! Uses a desk's destination without a relay, to see what `check --connect` finds and how a failure is classified.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Event, EventRef, Lane, LogChunk, Outcome, Seq, Unavailable, UnavailableKind};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::inspect::{FindingKind, InspectionFinding};
use litepost_relay::sink::{Batch, SinkContext, SinkFactory};
use litepost_testkit::conformance::Desk;

fn with_factory<T>(desk: &Desk, run: impl AsyncFnOnce(&dyn SinkFactory, &SinkContext) -> T) -> T {
    let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
    let destination = &config.apps[0].destinations[0];
    let topics = destination.topics.iter().filter(|topic| !topic.contains('*')).cloned().collect();
    let deadline = std::time::Duration::from_secs(60);
    let context = SinkContext { topics, deadline, ..crate::lanes::context(0, Lane::ONLY, 0, &[]) };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let result = runtime.block_on(run(&*destination.factory, &context));
    runtime.shutdown_background();
    result
}

pub(crate) fn inspect(desk: &Desk) -> Result<Vec<InspectionFinding>, Unavailable> {
    with_factory(desk, async |factory, context| factory.inspect(context).await)
}

/// Every reason for which `check --connect` would exit with status 1, one per line.
pub(crate) fn broken(desk: &Desk) -> String {
    match inspect(desk) {
        Ok(found) => {
            let broken = found.into_iter().filter(|finding| finding.kind == FindingKind::Broken);
            broken.map(|finding| finding.message).collect::<Vec<_>>().join("\n")
        }
        Err(trouble) => trouble.message,
    }
}

/// Every warning of `check --connect`, one per line.
#[cfg(any(feature = "nats", feature = "redis"))]
pub(crate) fn weaker(desk: &Desk) -> String {
    let weaker = inspect(desk).unwrap().into_iter().filter(|finding| finding.kind == FindingKind::Weaker);
    weaker.map(|finding| finding.message).collect::<Vec<_>>().join("\n")
}

/// Both the check and a delivery report a refused login as `Denied`, which makes the relay read its secrets again.
pub(crate) fn assert_login_is_refused(desk: &Desk) {
    let checked = inspect(desk).unwrap_err();
    assert_eq!(checked.kind, UnavailableKind::Denied, "{checked:?}");
    let outcomes = with_factory(desk, async |factory, context| {
        let event = Event { key: Some("k".into()), ..Event::new(Seq(1), "e-1", "orders", "1") };
        let events = vec![EventRef::new(&LogChunk::new(vec![event]), 0).unwrap()];
        let batch = Batch { order: DeliveryOrder::InOrder, events, begin_until: None };
        match factory.connect(context).await {
            Ok(mut sink) => sink.deliver(&batch).await,
            Err(trouble) => vec![Outcome::Unavailable(trouble)],
        }
    });
    assert!(
        matches!(&outcomes[..], [Outcome::Unavailable(why)] if why.kind == UnavailableKind::Denied),
        "{outcomes:?}"
    );
}
