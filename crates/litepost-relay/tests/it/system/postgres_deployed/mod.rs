//! PostgreSQL as it is deployed: behind a pooler, under migrations, with hosted services' URLs and restricted roles.

mod ddl;
mod errors;
mod pooler;
mod rejections;
mod urls;
mod values;

use std::sync::Arc;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{BindValue, Event, EventRef, Lane, LogChunk, Outcome, Seq, Statement, Unavailable};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::inspect::{FindingKind, InspectionFinding};
use litepost_relay::sink::{Batch, Sink, SinkContext, SinkFactory};

use crate::desk::Desk;
use crate::lanes::context;

/// A statement and its values.
type Step = (String, Vec<BindValue>);

fn step(sql: &str, values: impl IntoIterator<Item = BindValue>) -> Step {
    (sql.to_owned(), values.into_iter().collect())
}

fn text(text: &str) -> BindValue {
    BindValue::Text(text.to_owned())
}

fn factory(url: &str) -> Arc<dyn SinkFactory> {
    let desk = Desk::new();
    let text = format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'postgres'\ntables = ['stock']\nconnection.url = '{url}'\n"
    );
    std::fs::write(desk.path("litepost.toml"), text).unwrap();
    Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().apps[0].destinations[0].factory.clone()
}

/// The messages of the findings of one kind.
async fn findings(url: &str, kind: FindingKind) -> Result<Vec<String>, Unavailable> {
    let found: Vec<InspectionFinding> = factory(url).inspect(&context(0, Lane::ONLY, 1, &[])).await?;
    Ok(found.into_iter().filter(|finding| finding.kind == kind).map(|finding| finding.message).collect())
}

/// One connection of a relay, which gets no second attempt at anything.
struct Writer {
    sink: Box<dyn Sink>,
    seq: i64,
}

impl Writer {
    /// `origin` names the outbox.
    async fn connect(url: &str, origin: &str) -> Result<Self, Unavailable> {
        let lane = SinkContext { origin: origin.into(), ..context(0, Lane::ONLY, 1, &[]) };
        Ok(Self { sink: factory(url).connect(&lane).await?, seq: 0 })
    }

    async fn send(&mut self, steps: &[Step]) -> Vec<Outcome> {
        let mut events = Vec::new();
        for (sql, values) in steps {
            self.seq += 1;
            let payload = Statement::new(sql, values.clone()).to_payload();
            events.push(Event {
                kind: "sql".into(),
                ..Event::new(Seq(self.seq), &format!("id-{}", self.seq), "stock", &payload)
            });
        }
        let chunk = LogChunk::new(events);
        let events = (0..steps.len()).filter_map(|at| EventRef::new(&chunk, at)).collect();
        self.sink.deliver(&Batch { order: DeliveryOrder::InOrder, events, begin_until: None }).await
    }

    async fn deliver(&mut self, steps: &[Step]) {
        let outcomes = self.send(steps).await;
        let failed = steps.iter().zip(&outcomes).find(|(_, outcome)| **outcome != Outcome::Delivered);
        assert!(failed.is_none(), "{failed:?}");
    }
}
