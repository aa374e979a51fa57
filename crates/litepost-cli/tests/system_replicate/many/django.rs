//! A Django project with a file for each tenant, which is migrated one tenant after another while it is replicated.

use super::Tenants;
use crate::site::{has, python};

fn migrate_while_replicating(count: usize) {
    let tenants = Tenants::new(&[], "");
    let django =
        |name: &str, step: &str| python(&tenants.project, "django_site/manage.py", &[step], &[("SQLITE_FILE", name)]);
    let file = |number: usize| format!("tenants/{number}.db");
    django("template.db", "install");
    for number in 1..count {
        std::fs::copy(tenants.project.path("template.db"), tenants.project.path(&file(number))).unwrap();
    }
    let mut running = tenants.start();
    running.until_logged("following changes");
    django(&file(0), "install");
    let having =
        |condition: &str| tenants.rows(&format!("SELECT count(DISTINCT tenant) FROM shop_order o WHERE {condition}"));
    running.until("the new tenant arrives", |_| having("legacy IS NOT NULL") == count.to_string());

    for number in 0..count {
        django(&file(number), "evolve");
        let migrated = "to_jsonb(o) ->> 'comment' = 'after the migration'";
        running
            .until("the tenant arrives before the next is migrated", |_| having(migrated) == (number + 1).to_string());
        assert_eq!(having("legacy IS NOT NULL"), (count - number - 1).to_string());
    }
    let reviews = "SELECT sum(stars) FROM shop_review r JOIN shop_order o ON (o.tenant, o.id) = (r.tenant, r.order_id)";
    assert_eq!(tenants.rows(reviews), (5 * count).to_string());
    has(&tenants.good(&["--verify"]), &[&format!("{count} of {count} sources: no differences")]);
}

mod extended {
    #[test]
    fn fifty_tenants_are_migrated_while_they_replicate() {
        super::migrate_while_replicating(50);
    }
}
