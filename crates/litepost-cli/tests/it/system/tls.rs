//! Certificates with and without TLS, against real servers.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use litepost_testkit::cli::Project;
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::{Kafka, Nats, Postgres, Redis, free_port};
use litepost_testkit::tls::Certificate;
use litepost_testkit::tls_front;

const STRICT_CHECK: &[&str] = &["check", "--connect", "--strict"];

/// A project with one event, and with `certificate` as `cert.pem` and `key.pem`.
fn project_with(certificate: &Certificate) -> Project {
    let project = Project::new();
    project.good(&["migrate", "--database", "a.db"]);
    project.good(&["enqueue", "--database", "a.db", "--topic", "orders", "--payload", "{}"]);
    project.write("cert.pem", std::fs::read(certificate.cert()).unwrap());
    project.write("key.pem", std::fs::read(certificate.key()).unwrap());
    project
}

/// `header` is the end of the destination's section name, and its keys.
fn configure(project: &Project, header: &str, connection: &str) {
    project.configure(&format!("[app.a]\ndatabase = 'a.db'\n[app.a.{header}\nconnection = {{ {connection} }}\n"));
}

fn configure_sink(project: &Project, kind: &str, connection: &str) {
    configure(project, &format!("sink.s]\ntype = '{kind}'\ntopics = ['orders']"), connection);
}

#[test]
fn nats_with_a_certificate_never_connects_in_clear_text() {
    let certificate = Certificate::new();
    let tls = format!("tls {{ cert_file: {:?}, key_file: {:?} }}", certificate.cert(), certificate.key());
    let demanding_server = Nats::start_with(&tls);
    let lenient_server = Nats::start_with(&format!("{tls}\nallow_non_tls: true"));
    let project = project_with(&certificate);
    let configure = |scheme: &str, server: &Nats, file: &str| {
        let url = format!("{scheme}://127.0.0.1:{}", server.port());
        configure_sink(
            &project,
            "nats",
            &format!("url = '{url}', stream = 'S', create_stream = true, tls_root_cert = '{file}'"),
        );
    };

    let plain_server = Nats::start_with("");
    for scheme in ["nats", "tls"] {
        for server in [&demanding_server, &lenient_server] {
            configure(scheme, server, "cert.pem");
            project.good(STRICT_CHECK);

            // Only a connection with TLS reads the file.
            configure(scheme, server, "absent.pem");
            assert!(project.output(1, &["check", "--connect"]).contains("absent.pem cannot be read"));
        }

        configure(scheme, &plain_server, "cert.pem");
        let report = project.output(1, &["check", "--connect"]);
        assert!(report.contains("does not answer with TLS"), "{report}");
    }

    configure("wss", &lenient_server, "cert.pem");
    let answer = project.litepost(&["check"]);
    assert!(answer.code != 0 && answer.says("asks for WebSocket"), "{answer:#?}");
}

#[test]
fn postgresql_reads_the_certificate_options_of_prisma() {
    let (certificate, stranger) = (Certificate::new(), Certificate::new());
    let server = Postgres::start_tls(&certificate);
    server.psql("CREATE TABLE orders (id int)");
    let project = project_with(&certificate);
    project.write("other.pem", std::fs::read(stranger.cert()).unwrap());
    project.write("both.pem", project.read("cert.pem") + &project.read("key.pem"));

    for (query, expected) in [
        ("sslaccept=strict&sslcert=cert.pem", "good\n"),
        ("sslaccept=strict&sslcert=other.pem", "invalid peer certificate"),
        ("sslaccept=strict&sslcert=cert.pem&host=db.invalid&hostaddr=127.0.0.1", "not valid for name"),
        ("sslaccept=strict", "invalid peer certificate"),
        ("sslcert=other.pem", "invalid peer certificate"),
        ("sslaccept=accept_invalid_certs&sslcert=other.pem", "weaker: the connection is encrypted, but"),
        // These are client certificates, so the server's is not verified against them.
        ("sslcert=both.pem", "weaker: the connection is encrypted, but"),
        ("sslcert=cert.pem&sslkey=key.pem", "weaker: the connection is encrypted, but"),
        ("sslcert=cert.pem&sslrootcert=cert.pem", "contains no private key"),
    ] {
        let connection = format!("url = '{}?sslmode=require&{query}'", server.url());
        configure(&project, "db.d]\ntables = ['orders']\ntype = 'postgres'", &connection);
        let answer = project.litepost(&["check", "--connect"]);
        assert!(answer.says(expected), "{query}: {answer:#?}");
    }
}

#[test]
fn redis_takes_a_client_certificate_and_skips_verification_only_with_insecure() {
    let certificate = Certificate::new();
    let server = Redis::start_mutual_tls(&certificate);
    let project = project_with(&certificate);
    let configure = |suffix: &str, keys: &str| {
        let url = server.url().replace("redis://", "rediss://");
        configure_sink(&project, "redis", &format!("url = '{url}{suffix}', {keys}"));
    };
    let client_keys = "tls_client_cert = 'cert.pem', tls_client_key = 'key.pem'";

    configure("", "tls_root_cert = 'cert.pem'");
    assert!(project.output(1, &["check", "--connect"]).contains("client certificate"));
    configure("", &format!("tls_root_cert = 'cert.pem', {client_keys}"));
    project.good(&["check", "--connect"]);

    configure("?ssl_cert_reqs=none", client_keys);
    assert!(project.bad(1, &["check"]).contains("#insecure"));
    configure("?ssl_cert_reqs=required", client_keys);
    assert!(project.output(1, &["check", "--connect"]).contains("UnknownIssuer"));

    configure("/#insecure", client_keys);
    project.good(&["check", "--strict"]);
    let run = project.litepost(&["run", "--until-idle"]);
    assert!(run.code == 0 && run.says("any server can pose as this one"), "{run:#?}");
}

/// Each type that takes a root certificate, with its section and connection.
const WITH_ROOT_CERTIFICATE: [(&str, &str); 8] = [
    ("sink.s]\ntype = 'redis'", "url = 'rediss://h'"),
    ("sink.s]\ntype = 'nats'", "url = 'tls://h', stream = 'S'"),
    ("sink.s]\ntype = 'rabbitmq'", "url = 'amqps://h'"),
    ("sink.s]\ntype = 'mqtt'", "url = 'mqtts://h'"),
    ("sink.s]\ntype = 'webhook'", "url = 'https://h.invalid'"),
    ("db.d]\ntables = ['t']\ntype = 'postgres'", "url = 'postgres://u@h/d'"),
    ("db.d]\ntables = ['t']\ntype = 'mysql'", "url = 'mysql://u@h/d'"),
    ("db.d]\ntables = ['t']\ntype = 'libsql'", "url = 'https://h.invalid'"),
];

fn openssl(project: &Project, arguments: &str) {
    let output =
        std::process::Command::new("openssl").args(arguments.split(' ')).current_dir(project.folder()).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}

#[test]
fn check_names_an_unusable_file_and_the_cause() {
    let project = project_with(&Certificate::new());
    project.write("empty.pem", "");
    project.write("cut.pem", &project.read("cert.pem")[..200]);
    project.write("other.key", std::fs::read(Certificate::new().key()).unwrap());
    openssl(&project, "x509 -in cert.pem -outform DER -out cert.der");
    openssl(&project, "pkey -in key.pem -aes128 -passout pass:1234 -out locked.key");

    for (header, connection) in WITH_ROOT_CERTIFICATE {
        for (file, cause) in [("empty.pem", "empty"), ("cert.der", "binary"), ("cut.pem", "damaged")] {
            configure(&project, header, &format!("{connection}, tls_root_cert = '{file}'"));
            assert!(project.bad(1, &["check"]).contains(&format!("{file} is {cause}")), "{header}: {file}");
        }
    }

    for (key, cause) in [("locked.key", "contains an encrypted"), ("other.key", "is not the key")] {
        let in_connection = format!("tls_client_cert = 'cert.pem', tls_client_key = '{key}'");
        let mut cases: Vec<_> = WITH_ROOT_CERTIFICATE[..4]
            .iter()
            .map(|(header, url)| (*header, format!("{url}, {in_connection}")))
            .collect();
        cases.push((WITH_ROOT_CERTIFICATE[5].0, format!("url = 'postgres://u@h/d?sslcert=cert.pem&sslkey={key}'")));
        cases.push((WITH_ROOT_CERTIFICATE[6].0, format!("url = 'mysql://u@h/d?ssl-cert=cert.pem&ssl-key={key}'")));
        for (header, connection) in cases {
            configure(&project, header, &connection);
            assert!(project.bad(1, &["check"]).contains(&format!("{key} {cause}")), "{header}: {key}");
        }
    }
}

#[test]
fn files_saved_on_windows_and_a_client_certificate_of_version_1_are_accepted() {
    let certificate = Certificate::new();
    let project = project_with(&certificate);
    project.write("empty.cnf", "");
    openssl(&project, "req -new -config empty.cnf -key key.pem -subj /CN=relay -x509 -days 2 -out old.pem");
    for name in ["cert.pem", "old.pem", "key.pem"] {
        project.write(&format!("windows-{name}"), format!("\u{feff}{}", project.read(name).replace('\n', "\r\n")));
    }

    let redis = Redis::start();
    let nats =
        Nats::start_with(&format!("tls {{ cert_file: {:?}, key_file: {:?} }}", certificate.cert(), certificate.key()));
    let files =
        "tls_root_cert = 'windows-cert.pem', tls_client_cert = 'windows-old.pem', tls_client_key = 'windows-key.pem'";
    for (kind, connection) in [
        (
            "redis",
            format!("url = 'rediss://:{}@127.0.0.1:{}'", Redis::PASSWORD, tls_front::front(&certificate, redis.port())),
        ),
        ("nats", format!("url = 'tls://127.0.0.1:{}', stream = 'S', create_stream = true", nats.port())),
    ] {
        configure_sink(&project, kind, &format!("{connection}, {files}"));
        project.good(&["check", "--connect"]);
    }
}

#[test]
fn kafka_looks_for_a_certificate_in_the_working_directory_and_then_beside_the_configuration() {
    let (certificate, stranger) = (Certificate::new(), Certificate::new());
    let mut server = Kafka::start();
    let project = project_with(&certificate);
    let settings = "settings = { 'allow.auto.create.topics' = 'true', 'ssl.ca.location' = 'cert.pem' }";

    // The certificate alone turns TLS on.
    let proxy = Proxy::start_recording(tls_front::front(&certificate, server.port()));
    server.advertise(proxy.port());
    configure_sink(&project, "kafka", &format!("brokers = '127.0.0.1:{}', {settings}", proxy.port()));
    project.good(&["run", "--until-idle"]);
    assert!(proxy.sent() > 0 && !proxy.has_seen("orders"));

    let elsewhere = Project::new();
    let config = project.path("litepost.toml").display().to_string();
    elsewhere.good(&["check", "--connect", "--config", &config]);

    elsewhere.write("cert.pem", project.read("cert.pem"));
    project.write("cert.pem", std::fs::read(stranger.cert()).unwrap());
    elsewhere.good(&["check", "--connect", "--config", &config]);

    configure_sink(&project, "kafka", "brokers = 'h:1', settings = { 'sasl.password' = 'p' }");
    assert!(project.bad(1, &["check"]).contains("connection.password"));
}

/// A port that answers anything with a TLS alert, or else hangs up. TLS libraries do one or the other.
fn tls_port(sends_alert: bool) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4_096]);
            let _ = stream.write_all(if sends_alert { b"\x15\x03\x03\0\x02\x02\x0a" } else { b"" });
        }
    });
    port
}

#[test]
fn a_plain_address_of_a_tls_port_gets_a_suggestion() {
    let project = project_with(&Certificate::new());
    let destinations = [
        ("sink", "redis", "url = 'redis://ADDRESS'", "rediss://"),
        ("sink", "rabbitmq", "url = 'amqp://ADDRESS'", "amqps://"),
        ("sink", "mqtt", "url = 'mqtt://ADDRESS'", "mqtts://"),
        ("sink", "mqtt", "url = 'mqtt://ADDRESS', version = '3.1.1', format = 'json'", "mqtts://"),
        ("sink", "kafka", "brokers = 'ADDRESS', connect_timeout_ms = 3000", "SSL://"),
        ("sink", "webhook", "url = 'http://u:p@ADDRESS', allow_private_addresses = true", "https://"),
        ("db", "libsql", "url = 'http://ADDRESS'", "https://"),
    ];

    let ports = [(tls_port(true), true), (tls_port(false), true), (free_port(), false)];
    let mut sections = vec!["[app.a]\ndatabase = 'a.db'".to_owned()];
    let mut expected_suggestions = Vec::new();
    for (port, is_listening) in ports {
        for (family, kind, connection, prefix) in destinations {
            let connection = connection.replace("ADDRESS", &format!("127.0.0.1:{port}"));
            let name = format!("{family}.d{:02}", expected_suggestions.len());
            let tables = if family == "db" { "tables = ['t']" } else { "topics = ['*']" };
            sections.push(format!("[app.a.{name}]\ntype = '{kind}'\nconnection = {{ {connection} }}\n{tables}"));
            expected_suggestions.push(is_listening.then_some(prefix));
        }
    }
    project.configure(&sections.join("\n"));

    let report = project.litepost(&["check", "--connect", "--json"]).json();
    for (index, expected) in expected_suggestions.into_iter().enumerate() {
        let name = format!("a.d{index:02}");
        let place = report["plan"].as_array().unwrap().iter().find(|place| place["place"] == name).unwrap();
        let message = place["findings"][0]["message"].as_str().unwrap();
        let suggestion = message.split_once("begin the address with ").map(|(_, rest)| rest.trim_end_matches(')'));
        assert_eq!(suggestion, expected, "{message}");
    }
}
