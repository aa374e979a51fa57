//! Secrets from files and commands are read again after a refused login.

use litepost_testkit::http::HttpServer;
use litepost_testkit::until;

use crate::daemon::{Daemon, log_of};
use crate::recovery::write;
use crate::support::{Place, column};

const OLD: &str = "the-old-password";

fn shop(server: &HttpServer, password: &str) -> Place {
    let place = Place::new();
    let url = server.url("/ready").replace(HttpServer::PASSWORD, password).replace(HttpServer::USER, "${LOGIN}");
    place.write(".env", format!("LOGIN={}\n", HttpServer::USER));
    place.write(
        "litepost.toml",
        format!(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\ntype = 'http'\nretry = {{ max_attempts = 1 }}\n\
             connection = {{ url = '{url}', allow_private_addresses = true }}\n"
        ),
    );
    place.write("password", OLD);
    place.good(&["migrate", "--database", "shop.db"]);
    write(&place, &[("a", 1), ("b", 2)]);
    place
}

fn start(place: &Place) -> Daemon {
    Daemon::start(place, &["--admin", "127.0.0.1:0"], &[("PATH", "/usr/bin:/bin")], None)
}

fn assert_recovers(place: &Place, server: &HttpServer) {
    place.write("password.new", HttpServer::PASSWORD);
    std::fs::rename(place.path("password.new"), place.path("password")).unwrap();
    until("both events are delivered", || server.taken().len() == 2);
    assert_eq!(column(&place.path("shop.db"), "SELECT count(*) FROM litepost_dead"), [0]);
    let told = log_of(place) + &place.litepost(&["status"]).stdout;
    assert!(told.contains("a secret has changed"), "{told}");
    assert!(!told.contains(OLD) && !told.contains(HttpServer::PASSWORD), "{told}");
}

#[test]
fn a_file_is_read_again_even_if_it_was_missing_meanwhile() {
    let server = HttpServer::start();
    let place = shop(&server, "${file:password}");
    let _relay = start(&place);
    std::fs::remove_file(place.path("password")).unwrap();
    until("the missing file is reported", || log_of(&place).contains("cannot refresh the secrets"));
    assert_recovers(&place, &server);
}

#[test]
fn a_command_is_run_again() {
    let server = HttpServer::start();
    let place = shop(&server, "${cmd:cat password}");
    let _relay = start(&place);
    until("the login is refused", || server.asked() > 0);
    assert_recovers(&place, &server);
}

#[test]
fn a_command_is_not_run_again_while_the_destination_works() {
    let server = HttpServer::start();
    let place = shop(&server, "${cmd:echo >> runs; cat password}");
    place.write("password", HttpServer::PASSWORD);
    let _relay = start(&place);
    until("both events are delivered", || server.taken().len() == 2);
    place.good(&["retry", "shop.hook"]);
    write(&place, &[("c", 3)]);
    until("a new connection has delivered", || server.taken().len() == 3);
    assert_eq!(std::fs::read_to_string(place.path("runs")).unwrap(), "\n");
}
