//! The end of a turn does not wait for a long call.

use std::sync::RwLock;

use super::*;

const FILES: usize = 40;

#[test]
fn long_calls_stop_neither_their_files_other_sinks_nor_the_waiting_files() {
    let (locks, started) = (Arc::new([RwLock::new(()), RwLock::new(())]), Arc::new(AtomicUsize::new(0)));
    let [export, reports] = locks.each_ref().map(|lock| lock.write().unwrap());
    let (held, count) = (Arc::clone(&locks), Arc::clone(&started));
    let jobs = Hook::start(move |id| {
        count.fetch_add(1, Ordering::Relaxed);
        drop(held[usize::from(id != "export")].read());
        200
    });
    let (mail, jobs_sink) = (Hook::start(|_| 200), jobs.sink.replace("sink.hook", "sink.jobs"));
    let tenants = Tenants::new(&format!("{}topics = ['t']\n{jobs_sink}topics = ['jobs']\ntimeout = '1h'", mail.sink));
    (TENANTS..FILES).for_each(|tenant| tenants.create(tenant));
    let mut relay = tenants.start(&[]);
    (0..FILES).for_each(|tenant| tenants.wait_until_closed(tenant, "true"));
    let start_job = |tenant: usize, id: &str| {
        let sql = "INSERT INTO litepost_outbox (topic, id, payload) VALUES ('jobs', ?1, '{}')";
        tenants.connect(tenant).execute(sql, [id]).unwrap();
    };
    start_job(0, "export");
    relay.until("the export runs", |_| started.load(Ordering::Relaxed) == 1);
    (1..FILES).for_each(|tenant| start_job(tenant, &format!("report-{tenant}")));
    relay.until("all places are taken", |_| started.load(Ordering::Relaxed) >= 16);

    // Until every open file has tried to end its turn, more than eight of them deliver.
    let mut rounds = 0;
    relay.until("only eight files continue", |relay| {
        rounds += 1;
        let prefix = format!("mail-{rounds}-");
        (0..FILES).for_each(|tenant| tenants.send(tenant, "k", &format!("{prefix}{tenant}")));
        let arrived = || mail.taken().iter().filter(|id| id.starts_with(&prefix)).count();
        relay.until("eight files deliver mail beside their jobs", |_| arrived() >= 8);
        std::thread::sleep(Duration::from_secs(2));
        rounds >= 4 && arrived() == 8
    });
    assert_eq!(started.load(Ordering::Relaxed), 16);

    drop(reports);
    relay.until("all but the export is delivered", |_| {
        (jobs.taken().len(), mail.taken().len()) == (FILES - 1, rounds * FILES)
    });
    drop(export);
    jobs.wait_for("export");
    assert_eq!(started.load(Ordering::Relaxed), FILES);
}
