//! Configurations that are refused because they would send something private, or send it to the wrong place.

use litepost_testkit::cli::Project;

fn project_with(sections: &str) -> Project {
    Project::with_config(&format!("[app.a]\ndatabase = 'a.db'\n{sections}\n"))
}

#[test]
fn an_option_about_security_or_the_place_of_the_data_is_refused() {
    for (kind, connection, expected) in [
        ("redis", "url = 'redis://h?ssl=true'", "rediss://"),
        ("redis", "url = 'redis://h/0?db=3'", "another with its path"),
        ("redis", "url = 'redis://h?password=hunter2'", "connection.password"),
        ("redis", "url = 'redis://h/#insecure'", "has no TLS"),
        ("redis", "url = 'redis://h', tls_root_cert = 'ca.pem'", "rediss://"),
        ("rabbitmq", "url = 'amqp://h?vhost=shop'", "as the path"),
        ("rabbitmq", "url = 'amqps://h?cacertfile=ca.pem'", "tls_root_cert"),
        ("rabbitmq", "url = 'amqp://h', tls_root_cert = 'ca.pem'", "amqps://"),
        ("mqtt", "url = 'mqtt://h', tls_root_cert = 'ca.pem'", "mqtts://"),
        ("nats", "stream = 'S', url = 'nats://h?token=hunter2'", "connection.token"),
        ("kafka", "brokers = 'PLAINTEXT://h:1', settings = { 'ssl.ca.location' = 'ca.pem' }", "disables TLS"),
        ("postgres", "url = 'postgres://h/d?sslmode=disable', tls_root_cert = 'ca.pem'", "disables TLS"),
        ("mysql", "url = 'mysql://h/d?ssl-mode=DISABLED&ssl-ca=ca.pem'", "disables TLS"),
        ("sqlite", "path = 'sqlite:///copy.db?mode=ro'", "`mode`"),
    ] {
        let section = if kind.contains("sql") || kind == "postgres" { "db.d]\ntables = ['t']" } else { "sink.s]" };
        let mut project = project_with(&format!("[app.a.{section}\ntype = '{kind}'\nconnection = {{ {connection} }}"));
        project.forbid_in_output("hunter2");

        let error = project.bad(1, &["check"]);
        assert!(error.contains(expected), "{connection}: {error}");
    }
}

#[test]
fn a_webhook_or_broker_beside_statements_must_list_its_topics() {
    let statements = "[app.a.db.d]\ntype = 'sqlite'\ntables = ['users']\nconnection.path = 'copy.db'\n";
    let events_table = statements.replace("tables = ['users']", "events_table = 'events'");
    let replica = "[app.a.replica.r]\ntype = 'sqlite'\nconnection.path = 'copy.db'\n";

    for (kind, url) in [("webhook", "https://hooks.invalid/"), ("redis", "redis://h")] {
        let sink = format!("[app.a.sink.s]\ntype = '{kind}'\nconnection.url = '{url}'\n");
        assert!(project_with(&format!("{statements}{sink}")).bad(1, &["check"]).contains("has no topics"));

        for sections in
            [format!("{statements}{sink}topics = ['*']"), events_table.clone() + &sink, replica.to_owned() + &sink]
        {
            project_with(&sections).good(&["check"]);
        }
    }
    project_with(&format!("{statements}[app.a.sink.s]\ntype = 'file'\nconnection.path = 'out.jsonl'")).good(&["check"]);
}
