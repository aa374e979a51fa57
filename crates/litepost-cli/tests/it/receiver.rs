//! An HTTP server on a free port that records its requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

pub(crate) struct Receiver {
    /// Host and port.
    pub(crate) address: String,
    /// The head and the body of each request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Receiver {
    /// `answer` gets the request line with the headers and the body, and returns a status and a body.
    pub(crate) fn start(answer: impl Fn(&str) -> (u16, String) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = Arc::clone(&receiver.requests);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (mut reader, mut head) = (BufReader::new(&client), String::new());
                while reader.read_line(&mut head).is_ok_and(|bytes| bytes > 2) {}
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let mut sent = vec![0; length.unwrap_or(0)];
                let _ = reader.read_exact(&mut sent);
                head.push_str(&String::from_utf8_lossy(&sent));
                let (status, body) = answer(&head);
                requests.lock().unwrap().push(head);
                let length = body.len();
                let _ = write!(
                    &client,
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                );
            }
        });
        receiver
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// The number of requests that began with `start`, such as `GET /a`.
    pub(crate) fn count(&self, start: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|head| head.starts_with(start)).count()
    }
}
