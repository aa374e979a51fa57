//! A command that is far from the database gets its lane from a relay with long jobs.

mod extended {
    use std::time::Duration;

    use litepost_testkit::proxy::Proxy;
    use litepost_testkit::until_transient;

    use crate::support::Shop;

    /// When the running job ends, after the request. The relay deletes a request after five seconds.
    const JOB_ENDS_MS: [u64; 11] = [3_000, 4_800, 5_000, 5_200, 5_600, 6_200, 6_800, 7_500, 9_000, 12_000, 13_000];
    const SINK: &str = "[app.shop.sink.jobs]\ntype = 'handler'\ntimeout = '5m'\nconnection.python = 'jobs:run'\n";
    const JOB: &str = "\
import os, time
def run(event):
    with open('calls', 'a') as calls:
        calls.write('x')
    while not os.path.exists('finish'):
        time.sleep(0.02)
";

    #[test]
    fn a_distant_pause_succeeds_whenever_the_running_job_ends() {
        for delays_ms in JOB_ENDS_MS.chunks(4) {
            std::thread::scope(|scope| {
                for &delay_ms in delays_ms {
                    scope.spawn(move || pause_during_job(Duration::from_millis(delay_ms)));
                }
            });
        }
    }

    fn pause_during_job(job_ends_after: Duration) {
        let mut shop = Shop::start(SINK);
        shop.write("jobs.py", JOB);
        shop.sql("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', 'k', '1'), ('t', 'k', '2')");
        let mut relay = shop.relay();
        relay.until("the first job starts", |_| shop.read("calls").len() == 1);

        let network = Proxy::start(shop.server.port());
        network.delay_replies(200);
        shop.set_url(shop.url().replace(&format!(":{}/", shop.server.port()), &format!(":{}/", network.port())));
        let mut pause = shop.project.start(&["pause", "shop.jobs"]);

        until_transient("the relay sees the request", || relay.log().contains("handover requested"));
        std::thread::sleep(job_ends_after);
        shop.write("finish", "");

        assert!(pause.wait().success(), "{job_ends_after:?}");
        assert_eq!(shop.read("calls").len(), 1, "{job_ends_after:?}: a job started while the command waited");
    }
}
