//! A name belongs to one file.

use super::Tenants;
use crate::site::{SHOP, has};

#[test]
fn a_name_passes_to_another_device_only_on_request_and_fences_the_first() {
    let tenants = Tenants::new(&[], "");
    let (project, url) = (&tenants.project, tenants.url.as_str());
    // Clones of one image have the same origin.
    project.execute("old.db", SHOP);
    project.good(&["migrate", "--database", "old.db"]);
    std::fs::copy(project.path("old.db"), project.path("new.db")).unwrap();
    project.execute("new.db", "DELETE FROM orders WHERE id = 10; PRAGMA foreign_keys = OFF; DROP TABLE users");
    let device = |file, flag| ["replicate", file, url, "--source-column=tenant", "--source=pump 17", flag];
    let mut old = project.start(&device("old.db", "--name=r"));
    old.until_logged("following changes");
    has(
        &project.bad(1, &device("new.db", "--until-idle")),
        &["belongs to another file", "--source='pump 17' --take-over"],
    );
    has(&project.bad(1, &["replicate", "new.db", url, "--overwrite", "--until-idle"]), &["rows of many sources"]);
    assert_eq!(tenants.totals(), "pump 17|5119");

    project.good(&[&device("new.db", "--until-idle")[..], &["--source=pump 17", "--take-over"]].concat());
    assert_eq!(tenants.totals(), "pump 17|120");
    project.good(&["replicate", "new.db", url, "--until-idle"]);
    project.execute("old.db", "UPDATE orders SET total = 1");
    old.until_logged("belongs to another file");
    assert_eq!((&*tenants.totals(), &*tenants.rows("SELECT count(*) FROM users")), ("pump 17|120", "0"));
    drop(old);

    project.good(&["replicate", url, "--remove-source", "pump 17"]);
    for file in ["old.db", "new.db"] {
        has(&project.bad(1, &device(file, "--until-idle")), &["was removed"]);
    }
    assert_eq!(tenants.totals(), "");
}

#[test]
fn copies_restores_and_successors_of_a_file_change_only_their_own_rows() {
    let tenants = Tenants::new(&["a"], SHOP);
    tenants.good(&["--until-idle"]);
    let copy = |to: &str| tenants.execute("a", &format!("VACUUM INTO '{}'", tenants.project.path(to).display()));
    ["tenants/b.db", "tenants/c.db", "backup"].into_iter().for_each(copy);
    for (name, total) in [("a", 1), ("b", 2), ("c", 3)] {
        tenants.execute(name, &format!("UPDATE orders SET total = {total}"));
    }
    has(
        &tenants.bad(&["--until-idle"]),
        &["1 of 3 sources", "`litepost adopt --database tenants/b.db`", "a name of its own"],
    );
    let adopt = |name: &str| tenants.project.good(&["adopt", "--database", &format!("tenants/{name}.db")]);
    drop(["b", "c"].map(adopt));
    tenants.good(&["--until-idle"]);
    assert_eq!(tenants.totals(), "a.db|2 b.db|4 c.db|6");

    tenants.delete("a");
    std::fs::rename(tenants.project.path("backup"), tenants.project.path("tenants/a.db")).unwrap();
    adopt("a");
    let mut running = tenants.start();
    running.until("the restored rows arrive", |_| tenants.totals() == "a.db|5119 b.db|4 c.db|6");
    tenants.delete("b");
    running.until_logged("tenants/b.db is gone");
    tenants.execute("b", SHOP);
    running.until_logged("belongs to another file");
    assert_eq!(tenants.totals(), "a.db|5119 b.db|4 c.db|6");
    tenants.good(&["--remove-source", "b.db"]);
    running.until("the new file gets the name", |_| tenants.totals() == "a.db|5119 b.db|5119 c.db|6");
}
