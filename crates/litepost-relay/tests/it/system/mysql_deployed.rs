//! MySQL as it is deployed: TLS modes in the URL, a multiplexing proxy, partitions, read-only servers and few privileges.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};

use litepost_core::BindValue;
use litepost_relay::sinks::MySqlUrl;
use litepost_testkit::servers::MariaDb;
use litepost_testkit::tls::Certificate;
use mysql_async::prelude::Queryable as _;

use crate::desk::Desk;

fn desk(url: &str) -> Desk {
    let desk = Desk::new();
    let config = format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'mysql'\ntables = ['stock']\n\
         retry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}\nconnection.url = '{url}'\n"
    );
    std::fs::write(desk.path("litepost.toml"), config).unwrap();
    desk
}

/// Whether the connection is encrypted; the error if there is none.
async fn encrypted(url: &str) -> Result<bool, String> {
    let mut conn = MySqlUrl::parse(url, Path::new(""))?.connect().await.map_err(|e| e.to_string())?;
    let cipher: Option<(String, String)> = conn.query_first("SHOW SESSION STATUS LIKE 'Ssl_cipher'").await.unwrap();
    Ok(!cipher.unwrap().1.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_ssl_mode_checks_what_it_promises() {
    let (certificate, stranger) = (Certificate::for_names("DNS:db.example"), Certificate::new());
    let server = MariaDb::start_tls(&certificate);
    let [ca, wrong] = [&certificate, &stranger].map(|c| format!("&ssl-ca={}", c.cert().display()));
    for (mode, ca, expected) in [
        ("DISABLED", "", Err("")),
        ("PREFERRED", "", Ok(())),
        ("REQUIRED", "", Ok(())),
        ("REQUIRED", &wrong, Err("certificate")),
        ("VERIFY_CA", "", Err("certificate")),
        ("VERIFY_CA", &wrong, Err("certificate")),
        ("VERIFY_CA", "&ssl-ca=missing.pem", Err("missing.pem cannot be read")),
        ("VERIFY_CA", &ca, Ok(())),
        ("VERIFY_IDENTITY", &ca, Err("not valid for name")),
    ] {
        let got = encrypted(&format!("{}?ssl-mode={mode}{ca}", server.url())).await;
        let fits = expected.map_or_else(|words| got.as_ref().is_err_and(|e| e.contains(words)), |()| got == Ok(true));
        assert!(fits, "{mode}{ca}: {got:?}");
    }
    server.sql("CREATE TABLE stock (t text)");
    let mut desk = desk(&format!("{}?ssl-mode=REQUIRED&charset=latin1", server.url()));
    desk.values("INSERT INTO stock VALUES (?)", vec![BindValue::Text("\u{1F4E6}".into())]);
    desk.drain_everything().await;
    assert_eq!(server.sql("SELECT hex(t) FROM stock"), "F09F93A6");
}

fn read_packet(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut packet = vec![0; 4];
    stream.read_exact(&mut packet).ok()?;
    packet.resize(4 + usize::from(packet[0]) + (usize::from(packet[1]) << 8) + (usize::from(packet[2]) << 16), 0);
    stream.read_exact(&mut packet[4..]).ok()?;
    Some(packet)
}

/// Stands in for a multiplexing proxy: its handshake has a connection id of its own, and before each transaction it runs
/// `between` on the server connection, as another client would. Returns its port and the queries that it has passed on.
pub(crate) fn multiplexer(server: u16, between: &'static str) -> (u16, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let (port, seen) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
    let queries = Arc::clone(&seen);
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, mut server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", server)).unwrap());
            let mut handshake = read_packet(&mut server).unwrap();
            let id = 6 + handshake[5..].iter().position(|&byte| byte == 0).unwrap();
            handshake[id + 3] = 0x7f;
            client.write_all(&handshake).unwrap();
            let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            to.set_nodelay(true).unwrap();
            let (own, answered) = std::sync::mpsc::sync_channel::<std::sync::mpsc::Sender<()>>(1);
            std::thread::spawn(move || {
                while let Some(packet) = read_packet(&mut from) {
                    let _ = answered
                        .try_recv()
                        .map_or_else(|_| to.write_all(&packet).is_ok(), |done| done.send(()).is_ok());
                }
            });
            let queries = Arc::clone(&queries);
            std::thread::spawn(move || {
                while let Some(packet) = read_packet(&mut client) {
                    if packet[3..].starts_with(b"\0\x03") {
                        queries.lock().unwrap().push(String::from_utf8_lossy(&packet[5..]).into_owned());
                    }
                    if packet[4..].starts_with(b"\x03START TRANSACTION") {
                        let (done, wait) = std::sync::mpsc::channel();
                        own.send(done).unwrap();
                        let length = u32::try_from(between.len() + 1).unwrap().to_le_bytes();
                        server.write_all(&[&length, b"\x03".as_slice(), between.as_bytes()].concat()).unwrap();
                        wait.recv().unwrap();
                    }
                    let _ = server.write_all(&packet);
                }
                let _ = server.shutdown(Shutdown::Both);
            });
        }
    });
    (port, seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_session_state_is_left_or_relied_on_between_transactions() {
    let server = MariaDb::start();
    server.sql("SET GLOBAL sql_mode = '', GLOBAL time_zone = '+05:00', GLOBAL autocommit = 0");
    server.sql("CREATE TABLE stock (t varchar(3), w timestamp NULL); CREATE TABLE seen (state text) ENGINE = MyISAM");
    server.sql(
        "DELIMITER //\nCREATE PROCEDURE other_client() BEGIN \
         INSERT INTO seen VALUES (concat(@@time_zone, ' ', @@innodb_lock_wait_timeout)); \
         SET time_zone = DEFAULT, innodb_lock_wait_timeout = DEFAULT; END //",
    );
    let (port, queries) = multiplexer(server.port(), "CALL other_client()");
    let mut desk = desk(&server.url().replace(&server.port().to_string(), &port.to_string()));
    let noon = BindValue::Timestamp("2026-11-30T12:00:00Z".into());
    for text in ["one", "four", "two"] {
        desk.values("INSERT INTO stock VALUES (?, ?)", vec![BindValue::Text(text.into()), noon.clone()]);
        for _ in 0..4 {
            desk.values("UPDATE stock SET t = t WHERE t = ?", vec![BindValue::Text(text.into())]);
        }
    }
    desk.drain_everything().await;
    assert_eq!(server.sql("SELECT t, w FROM stock"), "one\t2026-11-30 17:00:00\ntwo\t2026-11-30 17:00:00");
    assert_eq!(desk.text("SELECT error_code FROM litepost_dead"), "1406");
    assert_eq!(server.sql("SELECT DISTINCT state FROM seen"), "+05:00 50");
    assert!(!queries.lock().unwrap().iter().any(|query| query.starts_with("PREPARE")));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_server_lacks_is_found_by_inspection_and_costs_no_attempt() {
    let server = MariaDb::start();
    server.sql(
        "CREATE TABLE stock (id int) PARTITION BY RANGE (id) (PARTITION low VALUES LESS THAN (10));
         CREATE USER few@'127.0.0.1' IDENTIFIED BY 'few'; GRANT SELECT ON litepost.* TO few@'127.0.0.1'",
    );
    let mut desk = desk(&server.url().replace("litepost:litepost", "few:few"));
    let broken = async |desk: &Desk| desk.broken().await.join("\n");
    assert!(broken(&desk).await.contains("UPDATE command denied"));
    server.sql("GRANT INSERT, UPDATE, DELETE ON litepost.* TO few@'127.0.0.1'");
    assert!(broken(&desk).await.contains("CREATE command denied"));
    server.sql("GRANT CREATE ON litepost.* TO few@'127.0.0.1'; SET GLOBAL read_only = 1");
    assert!(broken(&desk).await.contains("(1290)"));
    server.sql("SET GLOBAL read_only = 0");
    assert_eq!(broken(&desk).await, "");
    assert_eq!(server.sql("SHOW TABLES"), "stock");
    if !server.is_mysql() {
        assert_eq!(encrypted(&format!("{}?ssl-mode=PREFERRED", server.url())).await, Ok(false));
        assert!(encrypted(&format!("{}?ssl-mode=REQUIRED", server.url())).await.is_err());
    }

    desk.statement("high", "INSERT INTO stock VALUES (?)", &[15]);
    desk.statement("low", "INSERT INTO stock VALUES (?)", &[5]);
    let relay = desk.start();
    desk.until("the other key flows", |_| server.sql("SELECT id FROM stock") == "5").await;
    server.sql("ALTER TABLE stock ADD PARTITION (PARTITION high VALUES LESS THAN (20))");
    desk.until("the held row has arrived", |_| server.sql("SELECT sum(id) FROM stock") == "20").await;
    relay.stop().await;
}
