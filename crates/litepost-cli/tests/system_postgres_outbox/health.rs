//! Every surface reports the same health for an outbox in PostgreSQL.

use crate::incidents::{INCIDENTS, Site};
use crate::support::{FILE, Shop};

#[test]
fn every_surface_reports_each_incident() {
    for incident in &INCIDENTS {
        let shop = Shop::start(FILE);
        let (command, configure) = (|arguments: &[&str]| shop.command(arguments), |text: &str| shop.configure(text));
        incident.check(&Site { command: &command, configure: &configure, directory: &shop.path("") });
    }
}
