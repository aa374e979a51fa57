//! A pattern with more files than may be open.

#[cfg(feature = "failpoints")]
mod deadlines;
mod handlers;
mod health;
mod long_calls;
mod moved;
mod outages;
mod warm;
mod watching;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::until;
use rusqlite::Connection;
use serde_json::Value;

const TENANTS: usize = 20;

/// A webhook that keeps its connections, and answers them concurrently.
#[derive(Clone)]
struct Hook {
    sink: String,
    /// The id of each request's event, and the status that it got.
    answered: Arc<Mutex<Vec<(String, u16)>>>,
    connections: Arc<AtomicUsize>,
}

impl Hook {
    /// `answer` gets an event's id. A 503 asks for a pause of ten minutes, and a 502 for six seconds.
    fn start(answer: impl Fn(&str) -> u16 + Send + Sync + 'static) -> Self {
        let (listener, answer) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(answer));
        let sink = format!(
            "[app.shop.sink.hook]\ntype = 'webhook'\nconnection = {{ url = 'http://{}/', allow_private_addresses = true }}\n",
            listener.local_addr().unwrap()
        );
        let hook = Self { sink, answered: Arc::default(), connections: Arc::default() };
        let shared = hook.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (hook, answer) = (shared.clone(), Arc::clone(&answer));
                hook.connections.fetch_add(1, Ordering::Relaxed);
                std::thread::spawn(move || hook.serve(&client, &*answer));
            }
        });
        hook
    }

    fn serve(&self, mut client: &TcpStream, answer: &dyn Fn(&str) -> u16) -> Option<()> {
        let mut reader = BufReader::new(client);
        loop {
            let mut head = String::new();
            while reader.read_line(&mut head).ok()? > 2 {}
            let mut body = vec![0; head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?];
            reader.read_exact(&mut body).ok()?;
            let id = serde_json::from_slice::<Value>(&body).ok()?["id"].as_str()?.to_owned();
            let status = answer(&id);
            self.answered.lock().unwrap().push((id, status));
            let pause = match status {
                502 => "retry-after: 6\r\n",
                503 => "retry-after: 600\r\n",
                _ => "",
            };
            client.write_all(format!("HTTP/1.1 {status} X\r\n{pause}content-length: 0\r\n\r\n").as_bytes()).ok()?;
        }
    }

    fn requests(&self, id: &str) -> usize {
        self.answered.lock().unwrap().iter().filter(|(asked, _)| asked == id).count()
    }

    fn taken(&self) -> Vec<String> {
        self.answered.lock().unwrap().iter().filter(|(_, status)| *status == 200).map(|(id, _)| id.clone()).collect()
    }

    fn wait_for(&self, id: &str) {
        until(id, || self.taken().iter().any(|taken| taken == id));
    }
}

/// Tenant files in WAL mode. Their application connects for each transaction.
struct Tenants(Project);

impl Tenants {
    fn new(settings: &str) -> Self {
        let tenants = Self(Project::new());
        tenants.configure(settings);
        std::fs::create_dir(tenants.0.path("tenants")).unwrap();
        let template = tenants.0.database("template.db");
        template.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (note)").unwrap();
        tenants.0.good(&["migrate", "--database", "template.db"]);
        drop(template);
        (0..TENANTS).for_each(|tenant| tenants.create(tenant));
        tenants
    }

    fn configure(&self, settings: &str) {
        self.0.configure(&format!("[app.shop]\ndatabase = 'tenants/*.db'\n{settings}"));
    }

    fn path(&self, tenant: usize) -> PathBuf {
        self.0.path(&format!("tenants/{tenant}.db"))
    }

    fn create(&self, tenant: usize) {
        std::fs::copy(self.0.path("template.db"), self.0.path("new.db")).unwrap();
        std::fs::rename(self.0.path("new.db"), self.path(tenant)).unwrap();
    }

    fn connect(&self, tenant: usize) -> Connection {
        self.0.database(&format!("tenants/{tenant}.db"))
    }

    fn send(&self, tenant: usize, key: &str, id: &str) {
        let sql = "INSERT INTO litepost_outbox (topic, key, id, payload) VALUES ('t', ?1, ?2, '{}')";
        self.connect(tenant).execute(sql, [key, id]).unwrap();
    }

    fn number(&self, tenant: usize, sql: &str) -> i64 {
        self.connect(tenant).query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// Waits until the relay has closed the file, with these `conditions` for each lane.
    fn wait_until_closed(&self, tenant: usize, conditions: &str) {
        let sql = format!(
            "SELECT coalesce(min(owner IS NULL AND holder IS NOT NULL AND {conditions}), 0) FROM litepost_cursor"
        );
        until("the file's turn has ended", || self.number(tenant, &sql) == 1);
    }

    /// Starts a relay, and waits for the first turn of each file.
    fn start(&self, variables: &[(&str, &str)]) -> Relay {
        let relay = self.0.relay_with(variables);
        (0..TENANTS).for_each(|tenant| self.wait_until_closed(tenant, "true"));
        relay
    }
}

#[test]
fn a_closed_file_still_has_its_relay_after_an_operator_command() {
    let tenants = Tenants::new(&Hook::start(|_| 200).sink);
    let _relay = tenants.start(&[]);
    for command in ["retry", "pause", "resume"] {
        tenants.0.good(&[command, "shop.hook"]);
        assert!(!tenants.0.good(&["status"]).contains("no relay running"), "after {command}");
    }
}

#[test]
fn a_message_about_one_file_names_it() {
    let hook = Hook::start(|id| if id == "bad" { 413 } else { 503 });
    let tenants = Tenants::new(&format!("{}freshness = '1ms'", hook.sink));
    tenants.send(7, "k", "bad");
    let drained = tenants.0.command(&["run", "--until-idle"]).env("LOG_LEVEL", "error").output().unwrap();
    let said = String::from_utf8(drained.stderr).unwrap();
    let logged: Value = serde_json::from_str(said.lines().find(|line| line.contains("dead letter")).unwrap()).unwrap();
    assert_eq!(logged["database"], "tenants/7.db");
    assert!(said.contains("tenants/7.db: shop.hook: 0 delivered, 1 dead"), "{said}");

    tenants.send(8, "k", "down");
    let mut relay = tenants.start(&[]);
    relay.until("/ready names the file", |relay| relay.get("/ready").1.contains("shop.hook (tenants/8.db): "));
    assert!(relay.get("/").1.contains("shop.hook (tenants/7.db): the destination has 1 dead letter"));
    assert!(relay.get("/dead").1.contains("<h1>Dead letters (tenants/7.db)</h1>"));
    assert!(!relay.log().contains("\"delivering\""));
}

#[test]
fn all_files_share_the_connection_to_a_webhook() {
    let hook = Hook::start(|_| 200);
    let tenants = Tenants::new(&hook.sink);
    let _relay = tenants.start(&[]);
    for tenant in 0..5 {
        tenants.send(tenant, "k", &tenant.to_string());
        tenants.wait_until_closed(tenant, "delivered = 1");
    }
    assert_eq!((hook.taken().len(), hook.connections.load(Ordering::Relaxed)), (5, 1));
}

#[cfg(feature = "failpoints")]
#[test]
fn turns_that_follow_a_pruning_leave_their_events_until_cleanup_every() {
    let hook = Hook::start(|_| 200);
    let tenants = Tenants::new(&format!("cleanup_every = 4\n{}", hook.sink));
    let mut relay = tenants.start(&[("LITEPOST_CLOSE_IDLE", "1")]);
    let receipts = || tenants.number(0, "SELECT count(*) FROM litepost_receipt");
    for sent in 1..=4 {
        assert_eq!(receipts(), 0);
        tenants.send(0, "k", &sent.to_string());
        tenants.wait_until_closed(0, &format!("delivered = {sent}"));
    }
    relay.until("the events are pruned", |_| {
        receipts() > 0 && tenants.number(0, "SELECT count(*) FROM litepost_outbox") == 1
    });
}

mod system {
    use std::sync::atomic::AtomicBool;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn each_event_arrives_once_and_in_order_through_outages_commands_and_three_relays() {
        let is_down: Arc<[AtomicBool]> = (0..TENANTS).map(|_| AtomicBool::new(false)).collect();
        let tenant_of = |id: &str| id.split('-').next().unwrap().parse::<usize>().unwrap();
        let flags = Arc::clone(&is_down);
        let hook = Hook::start(move |id| match tenant_of(id) {
            tenant if flags[tenant].load(Ordering::Relaxed) => [500, 503][tenant % 2],
            _ => 200,
        });
        let tenants = Tenants::new(&hook.sink);
        let mut relays = vec![tenants.start(&[]), tenants.start(&[]), tenants.start(&[])];
        let (mut random, mut sent) = (StdRng::seed_from_u64(7), Vec::new());
        for step in 0..litepost_testkit::sized(150, 400) {
            let tenant = random.random_range(0..TENANTS);
            match random.random_range(0..100_u8) {
                0..10 => _ = is_down[tenant].fetch_not(Ordering::Relaxed),
                10..13 => drop(tenants.0.good(&["retry", "shop.hook", "--database", &format!("tenants/{tenant}.db")])),
                13..16 => tenants.connect(tenant).execute_batch(&format!("CREATE TABLE t{step} (n)")).unwrap(),
                16..30 => tenants.connect(tenant).execute_batch("INSERT INTO orders VALUES (1)").unwrap(),
                _ => {
                    sent.push(format!("{tenant}-{step}"));
                    tenants.send(tenant, "k", &sent[sent.len() - 1]);
                }
            }
            std::thread::sleep(Duration::from_millis(random.random_range(0..40)));
        }
        is_down.iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
        tenants.0.good(&["retry", "shop.hook"]);
        until("all events arrive", || hook.taken().len() >= sent.len());
        for relay in &mut relays {
            assert_eq!(relay.terminate(), Some(0));
        }
        let mut taken = hook.taken();
        taken.sort_by_key(|id| tenant_of(id));
        sent.sort_by_key(|id| tenant_of(id));
        assert_eq!(taken, sent);
    }
}
