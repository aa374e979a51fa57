//! Every surface reports the same health for an outbox in PostgreSQL.

use crate::incidents::remedies::REMEDIES;
use crate::incidents::tenant::Tenant;
use crate::incidents::{INCIDENTS, Site};
use crate::support::{FILE, Shop};

#[test]
fn every_surface_reports_each_incident() {
    for incident in &INCIDENTS {
        let shop = Shop::start(FILE);
        let (command, configure) =
            (|arguments: &[&str]| shop.command(arguments), |text: &str| shop.configure_app(text));
        incident.check(&Site { project: &shop.project, command: &command, configure: &configure });
    }
}

#[test]
fn each_remedy_works() {
    let shop = Shop::start(FILE);
    let command = |arguments: &[&str]| shop.command(arguments);
    let configure = |text: &str| shop.configure_app(&format!("retain = '1h'\n{text}"));
    let site = Site { project: &shop.project, command: &command, configure: &configure };

    for remedy in REMEDIES.iter().filter(|remedy| !remedy.needs_file) {
        remedy.check(&Tenant { site: &site, file: None, table: "t", id: 1 }, None);

        // A new schema is cheaper than a new server. The killed relay's sessions could deadlock with the DROP.
        shop.server.psql("SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE usename = 'shop'");
        shop.server.psql("DROP SCHEMA shop CASCADE; CREATE SCHEMA AUTHORIZATION shop");
        std::fs::remove_dir_all(shop.path("target")).unwrap();
        shop.good(&["migrate"]);
    }
}
