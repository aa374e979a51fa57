//! Jobs on several servers: their ordering, and a server whose handler cannot start.

use litepost_testkit::cli::Project;

fn config(database: &str, settings: &str) -> String {
    format!(
        "[app.shop]\ndatabase = '{database}'\n[app.shop.sink.jobs]\ntype = 'handler'\nconnection.python = 'jobs:run'\n{settings}"
    )
}

#[test]
fn check_notes_that_keyless_events_of_a_keyed_sink_stay_in_one_lane() {
    let project = Project::new();
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    project.good(&["migrate", "--database", "shop.db"]);
    for (settings, is_noted) in [
        ("ordering = 'keyed'\nlanes = 3", true),
        ("ordering = 'keyed'\npriority = ['alarms']", false),
        ("ordering = 'none'\nlanes = 3", false),
    ] {
        project.configure(&config("shop.db", settings));
        for arguments in [&["check", "--strict"][..], &["check", "--strict", "--json"]] {
            let said = project.good(arguments);
            assert_eq!(said.contains("without a key stay in one lane per topic"), is_noted, "{said}");
        }
    }
}

mod system {
    use litepost_testkit::until;
    use rusqlite::Connection;

    use super::*;

    /// Fails for the payload 0 until the file `repaired` exists, and reports an outage while `down` exists.
    const JOBS: &str = "import os\nfrom litepost.handler import Unavailable\n\
        def run(event):\n    [event] = event if isinstance(event, list) else [event]\n    os.chdir(os.environ['SHARED'])\n\
        \x20   if os.path.exists('down'):\n        open('tried', 'a').write('x')\n        raise Unavailable('down')\n\
        \x20   if event.payload == 0 and not os.path.exists('repaired'):\n        raise ValueError('no')\n\
        \x20   with open('ran', 'a') as file:\n        file.write(f'{event.payload}\\n')\n";
    const BROKEN: &str = "import a_missing_package";

    /// The outbox, and the files that the jobs write.
    struct Shop(Project);

    impl Shop {
        fn new() -> Self {
            let shop = Self(Project::new());
            shop.connect().execute_batch("PRAGMA journal_mode = WAL").unwrap();
            shop.0.good(&["migrate", "--database", "shop.db"]);
            shop
        }

        fn connect(&self) -> Connection {
            self.0.database("shop.db")
        }

        fn send(&self, key: Option<&str>, number: u32) {
            let sql = "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('jobs', ?1, ?2)";
            self.connect().execute(sql, (key, number.to_string())).unwrap();
        }

        fn number(&self, sql: &str) -> i64 {
            self.connect().query_row(sql, [], |row| row.get(0)).unwrap()
        }

        fn ran(&self) -> Vec<u32> {
            let text = self.0.read("ran");
            let mut ran: Vec<u32> = text.lines().map(|line| line.parse().unwrap()).collect();
            ran.sort_unstable();
            ran
        }

        fn install(&self, code: &str, settings: &str) -> Project {
            let server = Project::new();
            server.write("jobs.py", code);
            let client = litepost_testkit::release::path("clients/python/src");
            let (client, shared) = (client.display(), self.0.folder().display());
            let env = format!(
                "connection.env = {{ SHARED = '{shared}', PYTHONPATH = '{client}', PYTHONDONTWRITEBYTECODE = '1' }}"
            );
            let retry = "retry = { first = '200ms', cap = '200ms', max_attempts = 10000 }";
            server.configure(&config(&format!("{shared}/shop.db"), &format!("{env}\n{retry}\n{settings}")));
            server
        }
    }

    #[test]
    fn only_a_failed_job_with_a_key_prevents_a_change_of_ordering() {
        let (keyed, none) = ("ordering = 'keyed'", "ordering = 'none'\nlanes = 3");
        for (before, after, key, is_allowed) in [
            (keyed, none, None, true),
            (none, keyed, None, true),
            (none, "ordering = 'key'", None, true),
            (keyed, none, Some("k"), false),
            (none, keyed, Some("k"), false),
            ("ordering = 'key'", none, None, false),
            (none, "ordering = 'strict'", None, false),
            (keyed, "ordering = 'none'\npriority = ['alarms']", None, false),
        ] {
            let (shop, case) = (Shop::new(), format!("{before} to {after}, key {key:?}"));
            let (old, new) = (shop.install(JOBS, before), shop.install(JOBS, after));
            shop.send(key, 0);
            let mut relay = old.relay();
            relay.until("the job has failed", |_| shop.number("SELECT count(*) FROM litepost_blocked") == 1);
            assert_eq!(relay.terminate(), Some(0));
            (1..=6).for_each(|number| shop.send(key, number));

            let is_refused = !is_allowed && before == none;
            let (check, drain) = (new.litepost(&["check", "--connect"]), new.litepost(&["run", "--until-idle"]));
            assert_eq!((check.code != 0, drain.says("cannot reassign lanes")), (is_refused, is_refused), "{case}");
            assert_eq!(drain.says("the old order still applies"), !is_allowed && !is_refused, "{case}");
            assert_eq!(shop.ran().len(), if is_refused || key.is_some() { 0 } else { 6 }, "{case}");

            shop.0.write("repaired", "");
            let mut relay = if is_refused { old.relay() } else { new.relay() };
            relay.until("all jobs have run", |_| shop.ran().len() >= 7);
            assert_eq!(relay.terminate(), Some(0));
            assert_eq!(shop.ran(), [0, 1, 2, 3, 4, 5, 6], "{case}");
            new.good(&["verify"]);
        }
    }

    #[test]
    fn a_lane_moves_only_to_a_relay_whose_handler_starts() {
        for settings in ["", "concurrency = 4\nconnection.processes = 1", "connection.batch = true"] {
            let shop = Shop::new();
            let token = || shop.number("SELECT token FROM litepost_cursor");
            let servers = [BROKEN, BROKEN, JOBS, JOBS].map(|code| shop.install(code, settings));
            shop.0.write("down", "");
            shop.send(None, 1);
            let mut holder = servers[0].relay();
            holder.until_logged("a_missing_package");
            let (first, mut broken) = (token(), servers[1].relay());
            broken.until_logged("this relay requests no lane");
            assert_eq!(token(), first, "{settings}");

            let _healthy = [servers[2].relay(), servers[3].relay()];
            until("the outage is probed", || shop.0.read("tried").len() >= 4);
            std::fs::remove_file(shop.0.path("down")).unwrap();
            until("the job has run", || shop.ran() == [1]);
            assert_eq!(token(), first + 1, "{settings}");
        }
    }

    #[test]
    fn a_relay_takes_its_share_only_when_its_handler_starts() {
        let shop = Shop::new();
        let [healthy, broken] = [JOBS, BROKEN].map(|code| shop.install(code, "ordering = 'none'\nlanes = 4"));
        let owners = || shop.number("SELECT count(DISTINCT owner) FROM litepost_cursor");
        let mut first = healthy.relay();
        first.until("all lanes are held", |_| shop.number("SELECT count(owner) FROM litepost_cursor") == 4);
        let mut second = broken.relay();
        second.until_logged("this relay requests no lane");
        (1..=20).for_each(|number| shop.send(None, number));
        first.until("all jobs have run", |_| shop.ran().len() == 20);
        assert_eq!(owners(), 1);

        broken.write("jobs.py", JOBS);
        second.until("the lanes are shared", |_| owners() == 2);
    }
}
