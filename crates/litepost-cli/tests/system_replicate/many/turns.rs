//! A source whose file is closed whenever it is idle or failing, as if others were waiting.

use litepost_testkit::cli::Relay;
use litepost_testkit::proxy::Proxy;

use super::Tenants;
use crate::site::{SHOP, query};

fn start(tenants: &Tenants) -> Relay {
    let mut command = tenants.project.command(&tenants.arguments(&[]));
    command.env("LITEPOST_CLOSE_IDLE", "1");
    Relay::spawn(command)
}

#[test]
fn a_source_recovers_from_an_outage_over_a_slow_link() {
    let mut tenants = Tenants::new(&["a"], SHOP);
    let link = Proxy::start(tenants.server.port());
    tenants.url = tenants.url.replace(&format!(":{}", tenants.server.port()), &format!(":{}", link.port()));
    tenants.good(&["--until-idle"]);
    link.away(true);
    tenants.execute("a", "UPDATE orders SET total = 1");
    tenants.bad(&["--until-idle"]);
    assert_eq!(query(&tenants.project, "tenants/a.db", "SELECT state FROM litepost_cursor"), "open");
    link.delay_replies(100);
    link.away(false);
    start(&tenants).until("the change arrives", |_| tenants.totals() == "a.db|2");
}

#[test]
fn verify_waits_until_the_file_has_had_its_turn() {
    let tenants = Tenants::new(&["a"], SHOP);
    let mut running = start(&tenants);
    running.until_logged("following changes");
    let is_closed = "SELECT owner IS NULL AND holder IS NOT NULL FROM litepost_cursor";
    running.until("the file is closed", |_| query(&tenants.project, "tenants/a.db", is_closed) == "1");
    tenants.execute("a", "ALTER TABLE orders ADD note TEXT DEFAULT 'new'");
    tenants.good(&["--verify"]);
}
