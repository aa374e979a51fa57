//! Secrets from files and commands are read again after a refused login.

use litepost_testkit::cli::Project;
use litepost_testkit::http::HttpServer;
use litepost_testkit::until;

use crate::daemon::{Daemon, log_of};
use crate::recovery::write;
use crate::support::column;

const OLD: &str = "the-old-password";

fn shop(server: &HttpServer, password: &str) -> Project {
    let project = Project::new();
    let url = server.url("/ready").replace(HttpServer::PASSWORD, password).replace(HttpServer::USER, "${LOGIN}");
    project.write(".env", format!("LOGIN={}\n", HttpServer::USER));
    project.write(
        "litepost.toml",
        format!(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\ntype = 'http'\nretry = {{ max_attempts = 1 }}\n\
             connection = {{ url = '{url}', allow_private_addresses = true }}\n"
        ),
    );
    project.write("password", OLD);
    project.good(&["migrate", "--database", "shop.db"]);
    write(&project, &[("a", 1), ("b", 2)]);
    project
}

fn start(project: &Project) -> Daemon {
    Daemon::start(project, &["--admin", "127.0.0.1:0"], &[("PATH", "/usr/bin:/bin")], None)
}

fn assert_recovers(project: &Project, server: &HttpServer) {
    project.write("password.new", HttpServer::PASSWORD);
    std::fs::rename(project.path("password.new"), project.path("password")).unwrap();
    until("both events are delivered", || server.taken().len() == 2);
    assert_eq!(column(&project.path("shop.db"), "SELECT count(*) FROM litepost_dead"), [0]);
    let told = log_of(project) + &project.litepost(&["status"]).stdout;
    assert!(told.contains("a secret has changed"), "{told}");
    assert!(!told.contains(OLD) && !told.contains(HttpServer::PASSWORD), "{told}");
}

#[test]
fn a_file_is_read_again_even_if_it_was_missing_meanwhile() {
    let server = HttpServer::start();
    let project = shop(&server, "${file:password}");
    let _relay = start(&project);
    std::fs::remove_file(project.path("password")).unwrap();
    until("the missing file is reported", || log_of(&project).contains("cannot refresh the secrets"));
    assert_recovers(&project, &server);
}

#[test]
fn a_command_is_run_again() {
    let server = HttpServer::start();
    let project = shop(&server, "${cmd:cat password}");
    let _relay = start(&project);
    until("the login is refused", || server.asked() > 0);
    assert_recovers(&project, &server);
}

#[test]
fn a_command_is_not_run_again_while_the_destination_works() {
    let server = HttpServer::start();
    let project = shop(&server, "${cmd:echo >> runs; cat password}");
    project.write("password", HttpServer::PASSWORD);
    let _relay = start(&project);
    until("both events are delivered", || server.taken().len() == 2);
    project.good(&["retry", "shop.hook"]);
    write(&project, &[("c", 3)]);
    until("a new connection has delivered", || server.taken().len() == 3);
    assert_eq!(std::fs::read_to_string(project.path("runs")).unwrap(), "\n");
}
