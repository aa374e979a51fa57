//! Webhook receivers as they are deployed: with a private certificate, a wrong clock, or credentials.

use litepost::NewEvent;
use litepost_testkit::conformance::{Desk, WRONG_PASSWORD};
use litepost_testkit::http::{HttpServer, Reply};
use litepost_testkit::tls::Certificate;
use litepost_testkit::tls_front;

use super::probe::{assert_login_is_refused, broken};

fn desk(url: &str, keys: &str) -> Desk {
    Desk::new("webhook", "max_attempts = 1", &format!("{{ url = \"{url}\", allow_private_addresses = true{keys} }}"))
}

#[test]
fn the_check_finds_refused_credentials() {
    let server = HttpServer::start();
    let url = server.url("/ready");
    assert_eq!(broken(&desk(&url, "")), "");
    assert!(
        server.taken().iter().all(|request| request.body.is_empty() && !request.headers.contains_key("webhook-id"))
    );
    let wrong = url.replace(HttpServer::PASSWORD, WRONG_PASSWORD);
    assert_login_is_refused(&desk(&wrong, ""));
    // The 401 may be for the missing signature.
    assert_eq!(broken(&desk(&wrong, SIGNED)), "");
}

const SIGNED: &str = ", signing_secrets = [\"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"]";

#[test]
fn a_refusal_by_a_receiver_with_another_clock_costs_no_attempt() {
    let server = HttpServer::start();
    let mut desk = desk(&server.url("/ready"), SIGNED);
    let skewed = Reply { headers: vec![("date", "Sun, 06 Nov 1994 08:49:37 GMT")], ..Reply::status(400) };
    server.answer_next([skewed, Reply::status(408), Reply::status(423)]);
    desk.write_many(1, 1);
    let relay = desk.start();
    desk.until_settled();
    assert_eq!((desk.delivered(), desk.dead()), (1, 0));
    server.answer_next([Reply::status(400)]);
    desk.write_many(1, 1);
    desk.until_settled();
    relay.stop();
    assert_eq!(desk.dead(), 1, "with equal clocks the event is at fault");
}

#[test]
fn an_event_with_too_many_headers_is_a_dead_letter() {
    let server = HttpServer::start();
    let mut desk = desk(&server.url("/ready"), "");
    for count in [2_000, 40_000] {
        let event = (0..count).fold(NewEvent::new("orders", "1"), |event, n| event.header(format!("h{n}"), "v"));
        desk.write(event, Some("a"), b"1");
    }
    desk.write_many(2, 2);
    desk.drain_everything();
    assert_eq!(
        desk.text("SELECT group_concat(error_code || ' ' || reason) FROM litepost_dead"),
        "header permanent,header permanent"
    );
    assert_eq!(server.asked(), 2);
}

mod system {
    use super::*;

    #[test]
    fn a_private_certificate_must_be_trusted_and_the_check_sends_no_request() {
        let (server, certificate) = (HttpServer::start(), Certificate::new());
        let url = format!("https://localhost:{}/ready", tls_front::front(&certificate, server.port()));
        assert!(broken(&desk(&url, "")).contains("certificate"));
        let wrong_file = format!(", tls_root_cert = {:?}", certificate.key().with_extension("absent"));
        assert!(broken(&desk(&url, &wrong_file)).contains("cannot be read"));
        let trusted = format!(", tls_root_cert = {:?}", certificate.cert());
        let blocked = Desk::new("webhook", "", &format!("{{ url = \"{url}\"{trusted} }}"));
        assert!(broken(&blocked).contains("allow_private_addresses"));
        let mut desk = desk(&url, &trusted);
        assert_eq!((broken(&desk).as_str(), server.asked()), ("", 0));
        server.answer_next([Reply::status(204)]);
        desk.write_many(1, 1);
        desk.drain_everything();
        assert_eq!(server.taken().len(), 1);
    }
}
