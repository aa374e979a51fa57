//! Receivers that answer with a redirect.

use litepost_testkit::cli::Project;
use litepost_testkit::http::{HttpServer, Reply};

fn project(url: &str, settings: &str) -> Project {
    Project::with_config(&format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.form]\ntype = 'http'\nconnection.url = '{url}'\n\
         connection.allow_private_addresses = true\nretry = {{ first = '1000h', cap = '1000h' }}\n{settings}"
    ))
}

/// Sends one event to a receiver that always redirects. Returns its error, or `None` if one request has delivered it.
fn delivery_error(settings: &str, status: u16, location: Option<&'static str>) -> Option<String> {
    let server = HttpServer::start();
    let headers = Vec::from_iter(location.map(|location| ("location", location)));
    let body = format!("Redirecting to {}", location.unwrap_or_default().replace('&', "&amp;"));
    server.answer_next(vec![Reply { headers, body, ..Reply::status(status) }; 100]);
    let project = project(&server.url("/forms/{key}/submit"), settings);
    project.good(&["migrate"]);
    project.good(&["enqueue", "--topic", "orders", "--key", "customer", "--payload", "{}"]);

    let answer = project.litepost(&["run", "--until-idle"]);

    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead"), [0], "{answer:?}");
    if project.column::<i64>("shop.db", "SELECT delivered FROM litepost_cursor") == [1] {
        assert_eq!(server.asked(), 1);
        return None;
    }
    Some(answer.stdout + &answer.stderr)
}

#[test]
fn delivered_if_judges_a_redirect_by_its_location() {
    let rules = "connection.delivered_if = { 302 = \"location = '/thanks?id=7'\", 303 = 'location IS NULL' }";
    for (status, location, expected_error) in [
        (302, Some("/thanks?id=7"), None),
        (303, None, None),
        (302, Some("/login"), Some("Location /login: Redirecting to /login (`delivered_if.302` is false)")),
        (302, None, Some("the result is NULL")),
        (307, Some("/thanks?id=7"), Some("/thanks (redirects are not followed; set url to the new address)")),
    ] {
        let error = delivery_error(rules, status, location);

        assert_eq!(error.is_some(), expected_error.is_some(), "{status} {location:?}: {error:?}");
        assert!(error.iter().zip(expected_error).all(|(error, text)| error.contains(text)), "{error:?}");
    }
}

#[test]
fn the_error_for_a_redirect_shows_its_location_without_secrets() {
    let header = "connection.headers.X-Key = 'hunter-c'";
    for (location, display_url) in [
        ("https://u:hunter-a@sso.example/in/hunter12345678?a=1&t=hunter-b#hunter-d", "https://sso.example/in/*** ("),
        ("next/hunter-c?t=hunter-b", "Location /forms/*/next/*** ("),
        ("http://[hunter-a", "Location *** ("),
    ] {
        let error = delivery_error(header, 303, Some(location)).unwrap();

        assert!(error.contains(display_url) && error.contains("delivered_if.303"), "{error}");
        assert!(!error.contains("hunter") && !error.contains("customer"), "{error}");
    }
}

#[test]
fn check_warns_of_a_rule_for_a_redirect_that_ignores_its_location() {
    for (rule, is_warned) in [
        ("delivered_if.302 = 'true'", true),
        ("requests = [{ delivered_if.303 = \"response = 'location' -- location\" }]", true),
        ("delivered_if.303 = \"LOCATION LIKE '/thanks%'\"", false),
    ] {
        let answer = project("https://forms.example", &format!("connection.{rule}")).litepost(&["check"]);

        assert_eq!((answer.code, answer.says("login page")), (0, is_warned), "{answer:?}");
    }
}

#[test]
fn only_302_and_303_can_be_judged_by_their_location() {
    for (status, message) in
        [("301", "is not allowed"), ("307", "is not allowed"), ("308", "is not allowed"), ("2xx", "no such column")]
    {
        let project = project("https://forms.example", &format!("connection.delivered_if.{status} = 'location = 1'"));

        assert!(project.bad(1, &["check"]).contains(message), "{status}");
    }
}
