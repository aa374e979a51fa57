//! The HTTP API, whose fields are read from the OpenAPI document.
//!
//! Each request has a listener of its own and no relay, so nothing else changes the fixture or keeps it open.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::RelayConfig;
use litepost_testkit::cli::Project;
use litepost_web::{AdminListener, AdminState, ConfigView, MetricsRecorder, ServedOutbox};
use serde_json::{Map, Value};

use super::walk::{Interface, KnownOptions, Response};

const DOCUMENT_ROUTE: &str = "GET /api/openapi.json";

pub(super) struct HttpApi {
    relay: RelayConfig,
    recorder: MetricsRecorder,
}

impl HttpApi {
    /// Serves the outbox of each of `folders`, whose index is its `file`.
    pub(super) fn serving(project: &Project, folders: &[&str]) -> Self {
        let load =
            |folder: &&str| Config::load(&project.path(folder).join("litepost.toml"), LoadPurpose::Deliver).unwrap();
        let sources = folders.iter().flat_map(|folder| load(folder).relay().sources).collect();
        Self { relay: RelayConfig { sources }, recorder: MetricsRecorder::install(None).unwrap() }
    }

    fn admin_state(&self) -> AdminState {
        let shown = ConfigView::new(self.relay.sources.iter().map(ServedOutbox::of).collect(), "");
        AdminState { shown, token: None, freshness_ms: 60_000, version: String::new(), recorder: self.recorder.clone() }
    }
}

impl Interface for HttpApi {
    const DRY_RUN: &str = "dry_run=true";
    const NO_WAIT: &str = "wait_ms=0";
    const FORCE: &str = "force=true";

    fn list_options(&self, project: &Project) -> KnownOptions {
        let document: Value = serde_json::from_str(&self.call(project, DOCUMENT_ROUTE, "").output).unwrap();
        let mut known_options = KnownOptions::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap().iter();
                let parameter_names = parameters.map(|parameter| parameter["name"].as_str().unwrap().to_owned());
                let body = &operation["requestBody"]["content"]["application/json"]["schema"]["properties"];
                let field_names = body.as_object().into_iter().flat_map(Map::keys).cloned();
                known_options
                    .insert(format!("{} {path}", method.to_uppercase()), parameter_names.chain(field_names).collect());
            }
        }
        known_options
    }

    /// Names the first file, unless `fields` name another.
    fn call(&self, _: &Project, route: &str, fields: &str) -> Response {
        let file = if route == DOCUMENT_ROUTE || fields.contains("file=") { "" } else { "file=0" };
        let (request_line, body) = build_request(route, &format!("{file} {fields}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = AdminListener::bind("127.0.0.1:0".parse().unwrap(), self.admin_state()).await.unwrap();
            let address = listener.address();
            tokio::spawn(listener.serve(std::future::pending()));
            tokio::task::spawn_blocking(move || send(address, &request_line, &body)).await.unwrap()
        })
    }
}

/// The method with its target, and the body. A value that is not JSON is a string.
fn build_request(route: &str, fields: &str) -> (String, String) {
    let mut request_line = route.to_owned();
    let mut query = Vec::new();
    let mut body = Map::new();
    for field in fields.split_whitespace() {
        let (name, value) = field.split_once('=').unwrap();
        let placeholder = format!("{{{name}}}");
        if route.contains(&placeholder) {
            request_line = request_line.replace(&placeholder, value);
        } else if route.starts_with("GET") {
            query.push(field);
        } else {
            body.insert(name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into()));
        }
    }
    (format!("{request_line}?{}", query.join("&")), Value::Object(body).to_string())
}

fn send(address: SocketAddr, request_line: &str, body: &str) -> Response {
    let headers = format!("Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    let mut socket = TcpStream::connect(address).unwrap();
    socket.write_all(format!("{request_line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();

    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    if head.split(' ').nth(1) == Some("200") {
        Response { has_succeeded: true, output: body.to_owned(), messages: String::new() }
    } else {
        Response { has_succeeded: false, output: String::new(), messages: body.to_owned() }
    }
}
