//! Batches that PostgreSQL is sent one behind the other: each a transaction of its own, none without the one before it.

use std::sync::Arc;

use litepost_core::{Lane, Outcome, UnavailableKind};
use litepost_relay::sink::{Sink, SinkContext, SinkFactory};
use litepost_testkit::servers::Postgres;

use crate::lanes::{batch, context};
use crate::memory::factory;
use crate::targets::Target;

/// The first event behind those that make a sink swift.
const FIRST: i64 = 1_001;

/// A table that shows in which transaction a row came, and whether that waited for the disk. It refuses one row.
fn stock(settings: &[&str]) -> (Target, Arc<dyn SinkFactory>) {
    let server = Postgres::start_with(settings);
    server.psql(
        "CREATE TABLE stock (n bigint CHECK (n <> 1013), transaction bigint DEFAULT txid_current(),
         synced text DEFAULT current_setting('synchronous_commit'))",
    );
    let target = Target::Postgres(server);
    let factory = factory(&target, "");
    (target, factory)
}

/// A sink that has committed a full batch in a short time, and so sends several from here on.
async fn swift(factory: &Arc<dyn SinkFactory>) -> Box<dyn Sink> {
    let lane = SinkContext { batch_events: 5, ..context(0, Lane::ONLY, 1, &[]) };
    let mut sink = factory.connect(&lane).await.unwrap();
    for first in (1..FIRST).step_by(10) {
        // Two batches, of which the second is for later until the first has shown how long one takes.
        if sink.deliver(&batch(first..=first + 9)).await.iter().all(|outcome| *outcome == Outcome::Delivered) {
            return sink;
        }
    }
    panic!("each batch of five takes too long");
}

/// A letter for each outcome.
fn said(outcomes: &[Outcome]) -> String {
    let letter = |outcome: &Outcome| match outcome {
        Outcome::Delivered => 'd',
        Outcome::Rejected(rejection) if rejection.code == "23514" => 'r',
        Outcome::Unavailable(unavailable) if unavailable.kind == UnavailableKind::Fenced => 'f',
        Outcome::Deferred => '-',
        other => panic!("{other:?}"),
    };
    outcomes.iter().map(letter).collect()
}

fn last(target: &Target) -> String {
    target.rows("SELECT max(n) FROM stock")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_is_a_transaction_and_the_last_waits_for_the_disk() {
    let (target, factory) = stock(&[]);
    let outcomes = swift(&factory).await.deliver(&batch(1_014..=1_030)).await;
    assert_eq!(said(&outcomes), "d".repeat(17));
    let transactions = "SELECT string_agg(events, ' ' ORDER BY first) FROM (SELECT min(n) AS first,
         count(*) || ':' || min(synced) AS events FROM stock WHERE n >= 1001 GROUP BY transaction) AS t";
    assert_eq!(target.rows(transactions), "5:off 5:off 5:off 2:on");
}

/// The event that is refused is the first of the third batch, so none is tried again that could commit with those before it.
#[tokio::test(flavor = "multi_thread")]
async fn behind_one_that_fails_nothing_commits_and_what_was_before_it_survives_a_crash() {
    let (mut target, factory) = stock(&["wal_writer_delay=10s"]);
    let outcomes = swift(&factory).await.deliver(&batch(1_003..=1_020)).await;
    let Target::Postgres(server) = &mut target else { unreachable!() };
    server.kill();
    server.start_again();
    assert_eq!(said(&outcomes), "ddddddddddr-------");
    assert_eq!((last(&target).as_str(), target.rows("SELECT seq FROM litepost_ledger").as_str()), ("1012", "1012"));
}

/// The second batch is what makes the ledger's row another relay's.
#[tokio::test(flavor = "multi_thread")]
async fn none_commits_behind_one_after_which_another_relay_has_the_lane() {
    let (target, factory) = stock(&[]);
    let mut sink = swift(&factory).await;
    target.sql(
        "CREATE FUNCTION take() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           UPDATE litepost_ledger SET token = 2; RETURN NULL; END $$;
         CREATE TRIGGER take AFTER INSERT ON stock FOR EACH ROW WHEN (NEW.n = 1021) EXECUTE FUNCTION take()",
    );
    assert_eq!(said(&sink.deliver(&batch(1_014..=1_033)).await), "f".repeat(20));
    assert_eq!(last(&target), "1023");
}
