//! The processes of a handler serve all files of a pattern.

mod system {
    use super::super::*;

    const SINK: &str = "[app.shop.sink.job]\ntype = 'handler'\nconnection.python = 'job:run'\n";

    /// Records the version and the process of each call, and each graceful end.
    fn handler(version: &str) -> String {
        format!(
            "import atexit, os\n\
             def note(name, line):\n    with open(name, 'a') as file:\n        file.write(line + '\\n')\n\
             atexit.register(note, 'ended', str(os.getpid()))\n\
             def run(event):\n    note('calls', f'{version} {{os.getpid()}}')\n"
        )
    }

    #[test]
    fn processes_limits_all_files_together_and_retired_ones_do_not_count() {
        let tenants = Tenants::new(&format!("{SINK}connection.processes = 2\nconcurrency = 2\ntimeout = '5m'"));
        let wait =
            "    import time\n    print('working')\n    while not os.path.exists('go'):\n        time.sleep(0.05)\n";
        tenants.0.write("job.py", handler("old") + wait);
        let client = litepost_testkit::release::path("clients/python/src");
        let mut relay = tenants.start(&[("PYTHONPATH", client.to_str().unwrap()), ("PYTHONDONTWRITEBYTECODE", "1")]);
        let calls = || tenants.0.read("calls");
        (0..TENANTS).for_each(|tenant| tenants.send(tenant, "k", "e"));
        relay.until("two jobs run", |_| calls().lines().count() >= 2);
        relay.until_logged("a call waits for a process");
        tenants.0.write("job.py", handler("new"));
        tenants.0.good(&["reload"]);
        relay.until("the others run beside them", |_| calls().lines().count() == TENANTS);
        tenants.0.write("go", "");
        (0..TENANTS).for_each(|tenant| tenants.wait_until_closed(tenant, "delivered = 1"));
        let (calls, log) = (calls(), relay.log());
        assert!(
            calls.matches("old").count() == 2 && calls.lines().collect::<std::collections::HashSet<_>>().len() <= 4,
            "{calls}"
        );
        assert_eq!(
            log.lines().filter(|line| line.contains("\"working\"") && !line.contains("database")).count(),
            2,
            "{log}"
        );
    }

    #[test]
    fn a_process_outlives_turns_until_a_reload_a_retry_or_a_stop() {
        for setting in ["", "connection.processes = 1\nconcurrency = 4", "connection.batch = true"] {
            let tenants = Tenants::new(&format!("{SINK}{setting}"));
            tenants.0.write("job.py", handler("old"));
            let client = litepost_testkit::release::path("clients/python/src");
            let mut relay =
                tenants.start(&[("PYTHONPATH", client.to_str().unwrap()), ("PYTHONDONTWRITEBYTECODE", "1")]);
            let call = |tenant: usize| {
                tenants.send(tenant, "k", "e");
                tenants.wait_until_closed(tenant, "delivered = 1");
                tenants.0.read("calls").lines().last().unwrap().to_owned()
            };
            let first = call(0);
            assert_eq!([call(1), call(2)], [&*first; 2], "{setting}");

            tenants.0.write("job.py", "broken(");
            tenants.0.litepost(&["reload"]);
            assert_eq!(call(3), first, "{setting}");

            tenants.0.write("job.py", handler("reloaded"));
            tenants.0.good(&["reload"]);
            assert!(call(4).starts_with("reloaded"), "{setting}");

            tenants.0.write("job.py", handler("retried"));
            tenants.0.good(&["retry", "shop.job"]);
            let last = call(5);
            assert!(last.starts_with("retried") && call(6) == last, "{setting}");

            assert_eq!(relay.terminate(), Some(0));
            assert!(tenants.0.read("ended").lines().any(|pid| last.ends_with(&format!(" {pid}"))), "{setting}");
        }
    }
}
