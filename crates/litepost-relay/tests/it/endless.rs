//! Servers whose answers never end: read up to a bound, and the relay goes on.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::desk::Desk;

/// What the system keeps of a connection on both sides, bytes: sent, and read by nobody.
const UNDERWAY: u64 = 16 << 20;

/// A server that answers everything with this status and a body without end.
struct Endless {
    url: String,
    /// The most that one connection took, bytes.
    most: Arc<AtomicU64>,
}

impl Endless {
    fn start(status: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let most = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&most);
        std::thread::spawn(move || {
            for connection in listener.incoming() {
                let counted = Arc::clone(&counted);
                std::thread::spawn(move || answer(connection.unwrap(), status, &counted));
            }
        });
        Self { url, most }
    }
}

fn answer(mut connection: TcpStream, status: &str, most: &AtomicU64) {
    let _ = connection.read(&mut vec![0; 64 << 10]);
    let head = format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n");
    let piece = format!("10000\r\n{}\r\n", " ".repeat(0x1_0000));
    let mut sent = 0;
    let mut going = connection.write_all(head.as_bytes());
    // Far beyond every bound: whoever has read so much would read on for ever.
    while going.is_ok() && sent < 1 << 30 {
        going = connection.write_all(piece.as_bytes());
        sent += 0x1_0000;
        most.fetch_max(sent, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhooks_answer_is_read_up_to_a_bound_whatever_it_means() {
    for (status, dead) in [("200 OK", 0), ("400 Bad Request", 1)] {
        let server = Endless::start(status);
        let mut desk = Desk::new();
        let text = format!(
            "[app.shop]\ndatabase = \"shop.db\"\n[app.shop.sink.hook]\ntype = \"http\"\n\
             retry = {{ first = \"1ms\", cap = \"1ms\", max_attempts = 1 }}\n\
             connection = {{ url = \"{}\", allow_private_addresses = true }}\n",
            server.url
        );
        std::fs::write(desk.path("litepost.toml"), text).unwrap();
        desk.statement("a", "SELECT 1", &[]);
        desk.drain_everything().await;
        assert_eq!(desk.text("SELECT count(*) || '' FROM litepost_dead"), dead.to_string(), "{status}");
        let read = server.most.load(Ordering::Relaxed);
        assert!(read > 0 && read < UNDERWAY, "{status}: {read} bytes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_of_hrana_is_read_up_to_a_bound_and_is_no_answer_beyond_it() {
    const ANSWER_MAX: u64 = 64 << 20;
    for (status, bound) in [("200 OK", ANSWER_MAX), ("500 Internal Server Error", 0)] {
        let server = Endless::start(status);
        let mut desk = Desk::new();
        let text = format!(
            "[app.shop]\ndatabase = \"shop.db\"\n[app.shop.db.copy]\ntype = \"libsql\"\ntables = [\"stock\"]\n\
             connection = {{ url = \"{}\" }}\n",
            server.url
        );
        std::fs::write(desk.path("litepost.toml"), text).unwrap();
        desk.statement("a", "INSERT INTO stock VALUES (?, ?)", &[1, 1]);
        let relay = desk.start();
        desk.until("the destination's state says so", |desk| {
            let error = desk.text("SELECT coalesce(group_concat(state_error), '') FROM litepost_cursor");
            error.contains(if bound == 0 { "answered 500" } else { "sent a response larger" })
        })
        .await;
        relay.stop().await;
        assert_eq!(desk.text("SELECT count(*) || '' FROM litepost_dead"), "0", "{status}");
        let read = server.most.load(Ordering::Relaxed);
        assert!(read > 0 && read < bound + UNDERWAY, "{status}: {read} bytes");
    }
}
