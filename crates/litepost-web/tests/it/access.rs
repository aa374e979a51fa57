//! The listener behind a proxy or a tunnel, and its limits.

use litepost_web::{AccessToken, AdminListener};
use reqwest::{Client, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{TOKEN, admin, outbox, served};

#[tokio::test]
async fn with_a_token_a_proxy_is_served_and_another_site_is_not() {
    let folder = tempfile::tempdir().unwrap();
    let path = outbox(folder.path());
    let guarded = served(admin(path.clone(), Some(AccessToken::new(TOKEN).unwrap()), 60_000)).await;
    let open = served(admin(path, None, 60_000)).await;
    let origin = ("origin", "https://outbox.example");
    for (headers, with_token) in [
        (vec![("host", "localhost:9000"), ("origin", "http://localhost:9000")], StatusCode::OK),
        (vec![("host", "outbox.example"), origin], StatusCode::OK),
        (vec![("x-forwarded-host", "outbox.example"), origin], StatusCode::OK),
        (vec![("sec-fetch-site", "same-origin"), origin], StatusCode::OK),
        (vec![("sec-fetch-site", "same-site"), ("x-forwarded-host", "other.example"), origin], StatusCode::FORBIDDEN),
        (vec![("host", "outbox.example"), ("origin", "null")], StatusCode::FORBIDDEN),
    ] {
        for (base, expected) in [(&guarded, with_token), (&open, StatusCode::FORBIDDEN)] {
            let request = Client::new().get(format!("{base}/")).bearer_auth(TOKEN);
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            assert_eq!(request.send().await.unwrap().status(), expected, "{headers:?}");
        }
    }
}

#[tokio::test]
async fn failed_logins_are_limited_and_the_right_token_still_works() {
    let folder = tempfile::tempdir().unwrap();
    let base = served(admin(outbox(folder.path()), Some(AccessToken::new(TOKEN).unwrap()), 60_000)).await;
    let request = || Client::new().get(format!("{base}/api/status"));
    for _ in 0..10 {
        assert_eq!(request().bearer_auth("wrong").send().await.unwrap().status(), StatusCode::UNAUTHORIZED);
    }
    let refused = request().bearer_auth("wrong").send().await.unwrap();
    assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(refused.headers()["retry-after"], "60");
    assert!(refused.text().await.unwrap().contains("admin.max_failed_logins"));
    assert_eq!(request().bearer_auth(TOKEN).send().await.unwrap().status(), StatusCode::OK);
    // A browser must still be asked for the token.
    for request in [request(), request().bearer_auth("wrong").header("sec-fetch-mode", "navigate")] {
        assert_eq!(request.send().await.unwrap().status(), StatusCode::UNAUTHORIZED);
    }
}

#[tokio::test]
async fn an_oversized_request_is_refused_before_its_end() {
    let folder = tempfile::tempdir().unwrap();
    let admin = admin(outbox(folder.path()), None, 60_000);
    let listener = AdminListener::bind("127.0.0.1:0".parse().unwrap(), admin).await.unwrap().max_request_bytes(3 << 20);
    let address = listener.address();
    tokio::spawn(listener.serve(std::future::pending()));
    let chunked = format!("Transfer-Encoding: chunked\r\n\r\n400000\r\n{}", " ".repeat((3 << 20) + 1));
    for unfinished in ["Content-Length: 99999999999\r\n\r\n", &chunked] {
        let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
        let request = format!("POST /api/dead/replay HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{unfinished}");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 413") && response.contains("admin.max_request_bytes"), "{response}");
    }
    let body = format!("{{\"all\": true, \"dry_run\": true{}}}", " ".repeat(5 << 19));
    let request = Client::new().post(format!("http://{address}/api/dead/replay")).body(body);
    assert_eq!(request.header("content-type", "application/json").send().await.unwrap().status(), StatusCode::OK);
}
