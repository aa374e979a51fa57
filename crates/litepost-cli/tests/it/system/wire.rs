//! What a recording proxy in front of real servers can read.

use litepost_testkit::cli::Project;
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::{MariaDb, Mosquitto, Nats, Postgres, RabbitMq, Redis};
use litepost_testkit::tls::Certificate;
use litepost_testkit::tls_front;

const ROW: &str = "confidential";
const PASSWORD: &str = "hunter22";
const STATEMENTS: &str = "db.d]\ntables = ['t']";
const REPLICA: &str = "replica.r]\ntables = ['cards']";
const SINK: &str = "sink.s]";

/// A project whose outbox has a statement with [`ROW`], and whose table `cards` has that value too.
fn project_with(certificate: &Certificate, section: &str, kind: &str, connection: &str) -> Project {
    let project = Project::with_config(&format!(
        "[app.a]\ndatabase = 'a.db'\n[app.a.{section}\ntype = '{kind}'\nconnection = {{ {connection} }}"
    ));
    project.write("ca.pem", std::fs::read(certificate.cert()).unwrap());
    project.execute(
        "a.db",
        &format!("CREATE TABLE cards (id INTEGER PRIMARY KEY, card TEXT); INSERT INTO cards VALUES (1, '{ROW}')"),
    );
    project.good(&["migrate", "--database", "a.db"]);

    let payload = format!(r#"{{"sql": "INSERT INTO t VALUES (?)", "args": ["{ROW}"]}}"#);
    project.good(&["enqueue", "--database", "a.db", "--topic", "t", "--type", "sql", "--payload", &payload]);
    project
}

/// `url` with the proxy's port in place of the server's.
fn through(proxy: &Proxy, url: &str, server_port: u16) -> String {
    url.replace(&format!(":{server_port}"), &format!(":{}", proxy.port()))
}

#[track_caller]
fn assert_unreadable(proxy: &Proxy, more: &[&str]) {
    assert!(proxy.sent() > 0);
    for text in [ROW, PASSWORD].iter().chain(more) {
        assert!(!proxy.has_seen(text), "{text} was sent in clear text");
    }
}

#[test]
fn postgresql_with_a_certificate_uses_tls_or_nothing() {
    let certificate = Certificate::new();
    for (server, has_tls) in [(Postgres::start(), false), (Postgres::start_tls(&certificate), true)] {
        server.psql("CREATE TABLE t (card text)");
        server.psql(&Project::new().good(&["inbox", "schema", "--dialect", "postgres"]));
        let proxy = Proxy::start_recording(server.port());
        let url = through(&proxy, &server.url(), server.port());

        for section in [STATEMENTS, REPLICA] {
            let project =
                project_with(&certificate, section, "postgres", &format!("url = '{url}', tls_root_cert = 'ca.pem'"));
            let arguments = if has_tls { ["run", "--until-idle"] } else { ["check", "--connect"] };
            let answer = project.litepost(&arguments);
            assert_eq!(answer.code == 0, has_tls, "{answer:#?}");
        }

        let url = format!("{url}?sslrootcert={}", certificate.cert().display());
        for arguments in [&["migrate", "--database", &url][..], &["inbox", "status", "--url", &url]] {
            let answer = Project::new().litepost(arguments);
            assert_eq!(answer.code == 0, has_tls, "{answer:#?}");
        }

        assert_unreadable(&proxy, &["litepost", "postgres"]);
        if has_tls {
            assert_eq!(server.psql("SELECT count(*) FROM t JOIN cards USING (card)").trim(), "1");
        }
    }
}

#[test]
fn mysql_uses_the_tls_that_is_offered_and_requires_it_with_a_certificate() {
    let certificate = Certificate::new();
    for (server, has_tls) in [(MariaDb::start(), false), (MariaDb::start_tls(&certificate), true)] {
        assert!(server.root("SET GLOBAL require_secure_transport = OFF"));
        server.sql("CREATE TABLE t (card text)");
        server.sql(&Project::new().good(&["inbox", "schema", "--dialect", "mysql"]));
        let proxy = Proxy::start_recording(server.port());
        let url = through(&proxy, &server.url(), server.port());
        let with_certificate = format!("{url}?ssl-ca={}", certificate.cert().display());

        let project = project_with(&certificate, REPLICA, "mysql", &format!("url = '{with_certificate}'"));
        let arguments = if has_tls { ["run", "--until-idle"] } else { ["check", "--connect"] };
        for arguments in [&arguments[..], &["inbox", "status", "--url", &with_certificate]] {
            let answer = project.litepost(arguments);
            assert_eq!(answer.code == 0, has_tls, "{answer:#?}");
        }
        assert!(!proxy.has_seen("litepost") && !proxy.has_seen(ROW));

        project_with(&certificate, STATEMENTS, "mysql", &format!("url = '{url}'")).good(&["run", "--until-idle"]);
        assert_eq!((server.sql("SELECT card FROM t").trim(), proxy.has_seen(ROW)), (ROW, !has_tls));
    }
}

#[test]
fn mysql_without_a_mode_connects_although_the_handshake_fails() {
    let certificate = Certificate::new();
    // A certificate of X.509 version 1, which rustls cannot read.
    let (cert, key) = (certificate.cert().display().to_string(), certificate.key().display().to_string());
    let script = format!("openssl req -new -key {key} -subj /CN=old | openssl x509 -req -signkey {key} -out {cert}");
    assert_eq!(Project::new().script(&script).code, 0);
    let server = MariaDb::start_tls(&certificate);
    assert!(server.root("SET GLOBAL require_secure_transport = OFF"));
    server.sql("CREATE TABLE t (card text)");

    let required =
        project_with(&certificate, STATEMENTS, "mysql", &format!("url = '{}?ssl-mode=REQUIRED'", server.url()));
    assert!(required.output(1, &["check", "--connect"]).contains("version 1"));

    let project = project_with(&certificate, STATEMENTS, "mysql", &format!("url = '{}'", server.url()));
    assert!(project.bad(0, &["run", "--until-idle"]).contains("the connection is in clear text"));
    assert_eq!(server.sql("SELECT card FROM t").trim(), ROW);
}

#[test]
fn brokers_with_a_certificate_send_nothing_readable() {
    let certificate = Certificate::new();
    let deliver = |kind: &str, port: u16, connection: &str| {
        let proxy = Proxy::start_recording(port);
        let connection = connection.replace("HOST", &format!("127.0.0.1:{}", proxy.port()));
        let project = project_with(&certificate, SINK, kind, &format!("{connection}, tls_root_cert = 'ca.pem'"));

        project.good(&["run", "--until-idle"]);
        assert_eq!(project.column::<i64>("a.db", "SELECT delivered FROM litepost_cursor"), [1], "{kind}");
        assert_unreadable(&proxy, &["guest"]);
    };

    let tls = format!("tls {{ cert_file: {:?}, key_file: {:?} }}", certificate.cert(), certificate.key());
    let nats =
        Nats::start_with(&format!("{tls}\nallow_non_tls: true\nauthorization {{ user: u, password: {PASSWORD} }}"));
    deliver("nats", nats.port(), &format!("url = 'nats://u:{PASSWORD}@HOST', stream = 'S', create_stream = true"));

    let mosquitto = Mosquitto::start();
    let front = tls_front::front(&certificate, mosquitto.port());
    deliver("mqtt", front, &format!("url = 'mqtts://u:{PASSWORD}@HOST', no_subscriber = 'accept'"));

    let redis = Redis::start();
    redis.cli(&["acl", "setuser", "u", "on", &format!(">{PASSWORD}"), "~*", "+@all"]);
    deliver(
        "redis",
        tls_front::front(&certificate, redis.port()),
        &format!("url = 'rediss://u:{PASSWORD}@HOST?db=3&ssl=true'"),
    );
    assert_eq!([redis.cli(&["-n", "3", "xlen", "t"]).trim(), redis.cli(&["dbsize"]).trim()], ["1", "0"]);
}

#[test]
fn rabbitmq_with_a_certificate_sends_nothing_readable() {
    let (certificate, server) = (Certificate::new(), RabbitMq::start());
    let proxy = Proxy::start_recording(tls_front::front(&certificate, server.port()));
    let url = through(&proxy, &server.url(), server.port()).replace("amqp:", "amqps:");
    let connection = format!("url = '{url}', exchange = 'amq.topic', tls_root_cert = 'ca.pem'");
    let project = project_with(&certificate, SINK, "rabbitmq", &connection);

    // No queue is bound, so the broker returns the message.
    project.litepost(&["run", "--until-idle"]);
    assert_eq!(project.column::<i64>("a.db", "SELECT count(*) FROM litepost_blocked"), [1]);
    assert_unreadable(&proxy, &["guest", "PLAIN"]);
}
