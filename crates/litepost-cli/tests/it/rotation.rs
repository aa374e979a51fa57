//! Secrets from files and commands are read again after a refused login.

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::http::HttpServer;

use crate::recovery::write;

const OLD: &str = "the-old-password";

fn project_with_password(server: &HttpServer, password: &str) -> Project {
    let project = Project::new();
    let url = server.url("/ready").replace(HttpServer::PASSWORD, password).replace(HttpServer::USER, "${LOGIN}");
    project.write(".env", format!("LOGIN={}\n", HttpServer::USER));
    project.configure(&format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\ntype = 'http'\nretry = {{ max_attempts = 1 }}\n\
             connection = {{ url = '{url}', allow_private_addresses = true }}\n"
    ));
    project.write("password", OLD);
    project.good(&["migrate", "--database", "shop.db"]);
    write(&project, &[("a", 1), ("b", 2)]);
    project
}

fn assert_recovers(project: &Project, relay: &mut Relay, server: &HttpServer) {
    project.write("password.new", HttpServer::PASSWORD);
    std::fs::rename(project.path("password.new"), project.path("password")).unwrap();
    relay.until("both events are delivered", |_| server.taken().len() == 2);
    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead"), [0]);
    let told = relay.log() + &project.litepost(&["status"]).stdout;
    assert!(told.contains("a secret has changed"), "{told}");
    assert!(!told.contains(OLD) && !told.contains(HttpServer::PASSWORD), "{told}");
}

#[test]
fn a_file_is_read_again_even_if_it_was_missing_meanwhile() {
    let server = HttpServer::start();
    let project = project_with_password(&server, "${file:password}");
    let mut relay = project.relay();
    std::fs::remove_file(project.path("password")).unwrap();
    relay.until_logged("cannot refresh the secrets");
    assert_recovers(&project, &mut relay, &server);
}

#[test]
fn a_command_is_run_again() {
    let server = HttpServer::start();
    let project = project_with_password(&server, "${cmd:cat password}");
    let mut relay = project.relay();
    relay.until("the login is refused", |_| server.asked() > 0);
    assert_recovers(&project, &mut relay, &server);
}

#[test]
fn a_command_is_not_run_again_while_the_destination_works() {
    let server = HttpServer::start();
    let project = project_with_password(&server, "${cmd:echo >> runs; cat password}");
    project.write("password", HttpServer::PASSWORD);
    let mut relay = project.relay();
    relay.until("both events are delivered", |_| server.taken().len() == 2);
    project.good(&["retry", "shop.hook"]);
    write(&project, &[("c", 3)]);
    relay.until("a new connection has delivered", |_| server.taken().len() == 3);
    assert_eq!(project.read("runs"), "\n");
}
