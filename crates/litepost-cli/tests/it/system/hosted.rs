//! What hosted services need from the process environment: trusted certificates and AWS profiles.

use litepost_testkit::cli::{Answer, Project};
use litepost_testkit::http::{HttpServer, Reply};
use litepost_testkit::servers::Kafka;
use litepost_testkit::tls::Certificate;
use litepost_testkit::tls_front;

fn configure(project: &Project, kind: &str, connection: &str) {
    let sink = format!("type = '{kind}'\ntopics = ['orders']\nconnection = {{ {connection} }}");
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\n{sink}\n"));
}

fn project_with_event() -> Project {
    let project = Project::new();
    project.good(&["migrate", "--database", "shop.db"]);
    project.good(&["enqueue", "--database", "shop.db", "--topic", "orders", "--payload", "{\"order\": 1}"]);
    project
}

/// The AWS SDK reads the project's own files and never asks the instance metadata service.
fn litepost(project: &Project, arguments: &[&str], variables: &[(&str, &str)]) -> Answer {
    let mut command = project.command(arguments);
    command.env("HOME", project.folder()).env("AWS_EC2_METADATA_DISABLED", "true").envs(variables.iter().copied());
    Answer::of(command.output().unwrap())
}

const CHECK: &[&str] = &["check", "--connect"];
const RUN: &[&str] = &["run", "--until-idle"];

#[test]
fn a_webhook_trusts_ssl_cert_file() {
    let (project, server, certificate) = (project_with_event(), HttpServer::start(), Certificate::new());
    let port = tls_front::front(&certificate, server.port());
    configure(&project, "webhook", &format!("url = 'https://127.0.0.1:{port}/', allow_private_addresses = true"));
    let untrusted = litepost(&project, CHECK, &[]);
    assert!(untrusted.code == 1 && untrusted.stdout.contains("certificate"), "{untrusted:#?}");
    let file = certificate.cert().display().to_string();
    server.answer_next([Reply::status(204)]);
    for arguments in [CHECK, RUN] {
        let answer = litepost(&project, arguments, &[("SSL_CERT_FILE", &file)]);
        assert_eq!(answer.code, 0, "{answer:#?}");
    }
    assert_eq!(server.taken().len(), 1);
}

#[test]
fn kafka_trusts_ssl_cert_file() {
    let (project, mut server, certificate) = (project_with_event(), Kafka::start(), Certificate::new());
    let port = tls_front::front(&certificate, server.port());
    server.advertise(port);
    let settings = "settings = { 'allow.auto.create.topics' = 'true' }";
    configure(&project, "kafka", &format!("brokers = 'SSL://127.0.0.1:{port}', {settings}"));
    let answer = litepost(&project, CHECK, &[("SSL_CERT_FILE", &certificate.cert().display().to_string())]);
    assert!(answer.code == 0 && answer.stdout.contains("creates the topic orders"), "{answer:#?}");
}

#[cfg(feature = "aws")]
mod extended {
    use super::*;

    /// The server is a stand-in: the test reads which key signed each request.
    #[test]
    fn aws_profiles_supply_the_credentials_and_the_region() {
        let (project, server) = (project_with_event(), HttpServer::start());
        std::fs::create_dir(project.path(".aws")).unwrap();
        let key = |name: &str| format!("[{name}]\naws_access_key_id = KEY-{name}\naws_secret_access_key = s3cret\n");
        project.write(".aws/credentials", key("default") + &key("shop"));
        project.write("process.json", r#"{"Version": 1, "AccessKeyId": "KEY-process", "SecretAccessKey": "s3cret"}"#);
        let config = "[default]\nregion = eu-west-1\n[profile shop]\nregion = eu-north-1\n\
                  [profile process]\nregion = us-west-2\ncredential_process = cat process.json\n";
        project.write(".aws/config", config);
        let endpoint = format!("http://127.0.0.1:{}", server.port());
        let queue = format!("queue_url = '{endpoint}/1/orders.fifo', endpoint = '{endpoint}'");
        let environment = [("AWS_ACCESS_KEY_ID", "KEY-environment"), ("AWS_SECRET_ACCESS_KEY", "s3cret")];
        let signed_by = |arguments: &[&str], variables: &[(&str, &str)]| {
            server.answer_next([Reply { headers: vec![("etag", "\"1\"")], body: "{}".into(), ..Reply::status(200) }]);
            let answer = litepost(&project, arguments, variables);
            assert_eq!(answer.code, 0, "{answer:#?}");
            server.taken().pop().unwrap().headers["authorization"].to_str().unwrap().to_owned()
        };
        for (keys, variables, key, region) in [
            ("", &[][..], "KEY-default", "eu-west-1"),
            ("", &[("AWS_PROFILE", "shop")], "KEY-shop", "eu-north-1"),
            ("", &environment, "KEY-environment", "eu-west-1"),
            (", profile = 'process'", &environment, "KEY-process", "us-west-2"),
        ] {
            configure(&project, "sqs", &format!("{queue}{keys}"));
            let signature = signed_by(CHECK, variables);
            assert!(signature.contains(&format!("Credential={key}/")) && signature.contains(region), "{signature}");
        }
        configure(&project, "sqs", &format!("{queue}, region = 'eu-west-1', profile = 'absent'"));
        let answer = litepost(&project, CHECK, &[]);
        assert!(answer.code == 1 && answer.stdout.contains("no AWS credentials"), "{answer:#?}");

        let bucket = format!("bucket = 'b', endpoint = '{endpoint}', region = 'eu-west-1', profile = 'shop'");
        configure(&project, "stdout", &format!("claim_check = {{ above_bytes = 1, s3 = {{ {bucket} }} }}"));
        assert!(signed_by(RUN, &[]).contains("Credential=KEY-shop/"));
    }
}
