//! libpq's connection options against real servers.

use std::path::Path;
use std::process::Command;

use litepost_core::UnavailableKind;
use litepost_relay::inspect::FindingKind;
use litepost_testkit::servers::{Postgres, free_port};
use litepost_testkit::tls::Certificate;
use litepost_testkit::until;

use super::{Writer, findings, step};

/// Replaces the rules of `pg_hba.conf` for every user but `postgres`, and applies `settings`.
fn configure(server: &Postgres, rules: &[&str], settings: &[(&str, &str)]) {
    let lines = ["host all postgres 127.0.0.1/32 trust"].iter().chain(rules).map(|rule| format!("{rule}\n"));
    std::fs::write(server.psql("SHOW hba_file"), lines.collect::<String>()).unwrap();
    for (name, value) in settings {
        server.psql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
    }
    let loaded = server.psql("SELECT pg_conf_load_time()");
    server.psql("SELECT pg_reload_conf()");
    until("the configuration is loaded", || server.psql("SELECT pg_conf_load_time()") != loaded);
}

/// Makes `NAME.crt` and `NAME.key` in `directory` as PostgreSQL's manual does: X.509 v1, signed by `authority`.
fn sign(directory: &Path, name: &str, authority: &str) {
    let script =
        "openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=$0 -keyout $0.key |
        openssl x509 -req -days 2 -CA $1.crt -CAkey $1.key -out $0.crt";
    let made = Command::new("sh").args(["-c", script, name, authority]).current_dir(directory).output().unwrap();
    assert!(made.status.success(), "{made:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_sslmode_verifies_what_libpq_verifies() {
    let (certificate, stranger) = (Certificate::new(), Certificate::new());
    let server = Postgres::start_tls(&certificate);
    server.psql("CREATE TABLE stock (id int)");
    let (root, other) = (certificate.cert().display().to_string(), stranger.cert().display().to_string());
    // The certificate does not have this name. The address is given, so the name is never looked up.
    let misnamed = "host=db.invalid&hostaddr=127.0.0.1";
    for (query, expected) in [
        ("sslmode=disable".to_owned(), if server.major_version() < 14 { "SSL off" } else { "no encryption" }),
        ("sslmode=allow".to_owned(), "not trusted"),
        ("sslmode=prefer".to_owned(), "not trusted"),
        ("sslmode=require".to_owned(), "not trusted"),
        (format!("sslmode=require&sslrootcert={root}&{misnamed}"), ""),
        (format!("sslmode=require&sslrootcert={other}"), "invalid peer certificate"),
        (format!("sslmode=verify-ca&sslrootcert={root}&{misnamed}"), ""),
        (format!("sslmode=verify-ca&sslrootcert={other}"), "invalid peer certificate"),
        (format!("sslmode=verify-full&sslrootcert={root}"), ""),
        (format!("sslmode=verify-full&sslrootcert={root}&{misnamed}"), "not valid for name"),
        ("sslmode=verify-full".to_owned(), "invalid peer certificate"),
        ("sslrootcert=system".to_owned(), "invalid peer certificate"),
        ("sslmode=verify-full&sslrootcert=missing.pem".to_owned(), "missing.pem cannot be read"),
    ] {
        let answer = findings(&format!("{}?{query}", server.url()), FindingKind::Weaker).await;
        assert_eq!(answer.is_ok(), ["", "not trusted"].contains(&expected), "{query}: {answer:?}");
        let said = answer.map_or_else(|error| error.message, |weaker| weaker.join("; "));
        assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{query}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificates_channel_binding_and_refused_logins() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (id int); CREATE ROLE signed LOGIN SUPERUSER; CREATE ROLE app LOGIN SUPERUSER PASSWORD 'p@ss/w'");
    let data = server.psql("SHOW data_directory");
    let script = "openssl req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=own \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:TRUE -keyout own.key -out own.crt";
    assert!(Command::new("sh").args(["-c", script]).current_dir(&data).output().unwrap().status.success());
    sign(Path::new(&data), "signed", "own");
    let own = "chown --reference=. *.key *.crt && chmod 600 *.key";
    assert!(Command::new("sh").args(["-c", own]).current_dir(&data).status().unwrap().success());
    let rules = ["hostssl all signed 127.0.0.1/32 cert", "hostssl all app 127.0.0.1/32 scram-sha-256"];
    configure(
        &server,
        &rules,
        &[("ssl_cert_file", "own.crt"), ("ssl_key_file", "own.key"), ("ssl_ca_file", "own.crt"), ("ssl", "on")],
    );
    let url = |login: &str, query: &str| format!("{}?{query}", server.url().replace("postgres@", &format!("{login}@")));
    let verified = format!("sslmode=verify-full&sslrootcert={data}/own.crt");
    for url in [
        url("signed", &format!("{verified}&sslcert={data}/signed.crt&sslkey={data}/signed.key")),
        url("app:p%40ss%2Fw", "sslmode=require&channel_binding=require"),
    ] {
        Writer::connect(&url, &url).await.unwrap().deliver(&[step("INSERT INTO stock VALUES (1)", [])]).await;
    }
    for (login, code) in [("signed", "28000"), ("app:hunter2", "28P01"), ("app", "28000")] {
        let refused = Writer::connect(&url(login, &verified), "o").await.err().unwrap();
        assert_eq!(refused.kind, UnavailableKind::Denied, "{refused:?}");
        assert!(refused.message.contains(code) && !refused.message.contains("hunter2"), "{refused:?}");
    }
    // A server certificate without extensions is enough for encryption.
    configure(&server, &rules, &[("ssl_cert_file", "signed.crt"), ("ssl_key_file", "signed.key")]);
    Writer::connect(&url("app:p%40ss%2Fw", "sslmode=require"), "o").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn target_session_attrs_chooses_among_several_hosts() {
    let (primary, mut standby) = (Postgres::start(), Postgres::start());
    for server in [&primary, &standby] {
        server.psql("CREATE TABLE stock (id int)");
    }
    std::fs::write(format!("{}/standby.signal", standby.psql("SHOW data_directory")), "").unwrap();
    standby.stop();
    standby.start_again();
    let url = |ports: &[u16], wanted: &str| {
        let hosts: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("postgres://postgres@{}/postgres?target_session_attrs={wanted}", hosts.join(","))
    };
    let (down, first, second) = (free_port(), primary.port(), standby.port());
    for (ports, wanted, on_standby) in [
        (&[down, second, first][..], "any", true),
        (&[down, second, first], "read-write", false),
        (&[second, first], "primary", false),
        (&[first, second], "standby", true),
        (&[first, second], "read-only", true),
        (&[first, second], "prefer-standby", true),
        (&[first, down], "prefer-standby", false),
    ] {
        let broken = findings(&url(ports, wanted), FindingKind::Broken).await.unwrap();
        let expected = on_standby.then_some("the server is a read-only standby: nothing can be written");
        assert_eq!(broken, Vec::from_iter(expected), "{wanted}");
    }
    let refused = findings(&url(&[second], "primary"), FindingKind::Broken).await.unwrap_err();
    assert!(refused.message.contains("the server is a standby"), "{refused:?}");
}
