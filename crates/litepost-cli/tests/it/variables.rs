//! Where `${VAR}` gets its value: environment, `.env`, Doppler on a local server; and that no value is ever shown.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;

use litepost_testkit::http::{HttpServer, Reply};

use crate::support::{Answer, Place};

const CONFIG: &str = "[app.shop]\ndatabase = '${DB}'\n[app.shop.sink.s]\ntype = 'stdout'\n";

fn outbox(answer: &Answer) -> String {
    assert_eq!(answer.code, 0, "{answer:#?}");
    let json: serde_json::Value = serde_json::from_str(&answer.stdout).unwrap();
    json["outboxes"][0]["database"].as_str().unwrap().to_owned()
}

fn check(place: &Place, variables: &[(&str, &str)]) -> Answer {
    let mut command = place.command(&["check", "--json"]);
    command.envs(variables.iter().copied());
    Answer::of(command.output().unwrap())
}

fn check_text(place: &Place, variables: &[(&str, &str)]) -> Answer {
    let mut command = place.command(&["check"]);
    command.envs(variables.iter().copied());
    Answer::of(command.output().unwrap())
}

/// Answers one request with `response`, and tells what was asked.
fn server(response: &'static str) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (send, receive) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut buffer = [0; 8_192];
        let read = stream.read(&mut buffer).unwrap();
        let _ = send.send(String::from_utf8_lossy(&buffer[..read]).into_owned());
        stream.write_all(response.as_bytes()).unwrap();
    });
    (url, receive)
}

fn http(status: &str, body: &str) -> &'static str {
    let text = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    Box::leak(text.into_boxed_str())
}

const TOKEN: &str = "dp.st.prd.abcdefghijklmnopqrstuvwxyz";

fn with_doppler(response: &'static str) -> (Answer, String, String) {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    let (url, asked) = server(response);
    let answer =
        check_text(&place, &[("DOPPLER_TOKEN", TOKEN), ("DOPPLER_API_HOST", &url), ("DOPPLER_PROJECT", "shop")]);
    assert!(!answer.stderr.contains(TOKEN) && !answer.stdout.contains(TOKEN), "the token is shown: {answer:#?}");
    (answer, asked.recv().unwrap(), url)
}

#[test]
fn environment_then_dotenv_then_doppler() {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    let (url, _asked) = server(http("200 OK", "{\"DB\":\"doppler.db\"}"));
    let doppler = [("DOPPLER_TOKEN", TOKEN), ("DOPPLER_API_HOST", &url)];
    assert_eq!(outbox(&check(&place, &doppler)), "doppler.db");
    place.write(".env", "DB=dotenv.db\n");
    assert_eq!(outbox(&check(&place, &[])), "dotenv.db");
    assert_eq!(outbox(&check(&place, &[("DB", "environment.db")])), "environment.db");
}

#[test]
fn doppler_is_asked_with_the_token_and_the_project() {
    let (answer, asked, _) = with_doppler(http("200 OK", "{\"DB\":\"d.db\",\"OTHER\":\"x\"}"));
    assert_eq!(answer.code, 0, "{answer:#?}");
    assert!(
        asked.starts_with("GET /v3/configs/config/secrets/download?format=json&project=shop HTTP/1.1\r\n"),
        "{asked}"
    );
    assert!(asked.to_lowercase().contains(&format!("authorization: bearer {TOKEN}")), "{asked}");
}

#[test]
fn a_token_in_dotenv_counts_too() {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    let (url, _asked) = server(http("200 OK", "{\"DB\":\"d.db\"}"));
    place.write(".env", format!("DOPPLER_TOKEN={TOKEN}\nDOPPLER_API_HOST={url}\n"));
    assert_eq!(outbox(&check(&place, &[])), "d.db");
}

#[test]
fn a_fetch_that_fails_stops_the_start() {
    let message = |response| {
        let (answer, _, url) = with_doppler(response);
        assert_eq!(answer.code, 1, "{answer:#?}");
        answer.stderr.replace(&url, "URL")
    };
    let hint = "  hint: check DOPPLER_TOKEN and the network, or unset DOPPLER_TOKEN to start without Doppler\n";
    let head = "error: cannot fetch secrets from Doppler at URL (token dp.st.pr***): ";
    assert_eq!(
        message(http("401 Unauthorized", "{\"messages\":[\"no\"]}")),
        format!("{head}the token was rejected (401 Unauthorized): no\n{hint}")
    );
    assert_eq!(message(http("302 Found", "")), format!("{head}the server returned 302 Found\n{hint}"));
    assert_eq!(message(http("200 OK", "")), format!("{head}the response is empty\n{hint}"));
    assert_eq!(message(http("200 OK", "{}")), format!("{head}the response contains no secrets\n{hint}"));
    assert_eq!(
        message(http("200 OK", "{\"DB\":")),
        format!("{head}the response is not a JSON object (line 1, column 6)\n{hint}")
    );
}

#[test]
fn a_variable_that_is_missing_names_file_line_key_and_variable() {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    let stderr = check_text(&place, &[]).stderr;
    assert!(stderr.contains("app.shop.database: the variable DB is not set"), "{stderr}");
    assert!(stderr.contains("[litepost.toml:2:12]"), "{stderr}");
}

#[test]
fn secrets_from_files_commands_and_credentials() {
    let place = Place::new();
    for (written, env) in
        [("${file:secret.txt}", None), ("${cmd:printf 'from-secret.db\\n'}", None), ("${credential:db}", Some("creds"))]
    {
        place.write("secret.txt", "from-secret.db\n");
        place.write("creds/db", "from-secret.db");
        place.write("litepost.toml", CONFIG.replace("'${DB}'", &format!("{written:?}")));
        let folder = place.path("creds").display().to_string();
        let variables: Vec<(&str, &str)> =
            env.map(|_| ("CREDENTIALS_DIRECTORY", folder.as_str())).into_iter().collect();
        assert_eq!(outbox(&check(&place, &variables)), "from-secret.db", "{written}");
    }
}

#[test]
fn no_message_shows_what_a_variable_holds() {
    let place = Place::new();
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'shop.db'\nbatch_size = '${SECRET}'\nordering = '${SECRET}'\nlease = '${SECRET}'\n\
         [app.shop.sink.s]\ntype = 'http'\ntopics = ['${SECRET}', '${SECRET}']\nconnection = { url = '${SECRET}://x' }\n",
    );
    let answer = check_text(&place, &[("SECRET", "hunter2")]);
    assert_eq!(answer.code, 1);
    assert!(!answer.says("hunter2"), "{}", answer.stderr);
    assert!(answer.stderr.matches("error: ").count() >= 4, "{}", answer.stderr);
}

mod system {
    use super::*;

    #[test]
    fn doppler_is_asked_again_after_429_and_5xx() {
        let place = Place::new();
        place.write("litepost.toml", CONFIG);
        let throttled = |seconds| Reply { headers: vec![("retry-after", seconds)], ..Reply::status(429) };
        let secrets = Reply { body: "{\"DB\":\"d.db\"}".into(), ..Reply::status(200) };
        for (replies, code, text) in [
            (vec![throttled("1"), Reply::status(503), secrets], 0, "retrying in 1s"),
            (vec![Reply::status(500); 5], 1, "the server returned 500 Internal Server Error (5 attempts)"),
            (vec![throttled("3600")], 1, "the server returned 429 Too Many Requests; try again in 3600 s"),
        ] {
            let (server, count) = (HttpServer::start(), replies.len() as u64);
            server.answer_next(replies);
            let url = format!("http://127.0.0.1:{}", server.port());
            let answer = check_text(&place, &[("DOPPLER_TOKEN", TOKEN), ("DOPPLER_API_HOST", &url)]);
            assert_eq!((answer.code, server.asked()), (code, count), "{answer:#?}");
            assert!(answer.stderr.contains(text), "{answer:#?}");
        }
    }

    #[test]
    fn doppler_is_asked_again_after_a_timeout() {
        let place = Place::new();
        place.write("litepost.toml", CONFIG);
        let server = HttpServer::start();
        let silence = Reply { after: std::time::Duration::from_secs(3_600), ..Reply::status(200) };
        server.answer_next(vec![silence, Reply { body: "{\"DB\":\"d.db\"}".into(), ..Reply::status(200) }]);

        let url = format!("http://127.0.0.1:{}", server.port());
        let answer = check(&place, &[("DOPPLER_TOKEN", TOKEN), ("DOPPLER_API_HOST", &url)]);

        assert_eq!(outbox(&answer), "d.db");
        assert!(answer.stderr.contains("no response within 15 s; retrying"), "{answer:#?}");
    }
}
