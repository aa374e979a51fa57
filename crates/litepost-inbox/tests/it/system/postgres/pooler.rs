//! The inbox behind PgBouncer in transaction mode.

use std::time::Duration;

use litepost_inbox::{Claim, Cleaner, Dialect, Inbox, RedeliveryHorizon};
use litepost_testkit::servers::{PgBouncer, Postgres};
use tokio_postgres::NoTls;

use crate::{id, scope};

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_is_prepared_on_a_direct_connection_only() {
    let server = Postgres::start();
    let pooler = PgBouncer::start_busy(&server);
    let inbox = Inbox::new("inbox").unwrap();
    server.psql(&inbox.schema(Dialect::Postgres));
    for (url, statements) in [(pooler.url(), 0), (server.url(), 1)] {
        let (mut client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        tokio::spawn(connection);
        let prepared = inbox.prepare(&client).await.unwrap();
        for expected in [Claim::First, Claim::Duplicate, Claim::Duplicate, Claim::Duplicate] {
            let tx = client.transaction().await.unwrap();
            assert_eq!(inbox.claim(prepared.on(&tx), &scope(), &id("m")).await.unwrap(), expected);
            tx.commit().await.unwrap();
        }
        let mut cleaner =
            Cleaner::new(&inbox, Duration::ZERO, RedeliveryHorizon::new(Duration::ZERO, Duration::ZERO)).unwrap();
        assert_eq!(cleaner.run(&mut client).await.unwrap().deleted, 1);
        let found = client.query_typed("SELECT name FROM pg_prepared_statements", &[]).await.unwrap();
        assert_eq!(found.len(), statements, "{url}");
        assert_eq!(pooler.session_state(), [""; 0]);
    }
}
