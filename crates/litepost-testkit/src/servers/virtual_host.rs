//! One RabbitMQ for the tests that neither stop nor configure it, because a start costs seconds of CPU time.
//!
//! Invariant: each test gets a virtual host that no other test has used.

use std::path::Path;

use super::RabbitMq;

/// Creating one later would need the management plugin or another Erlang VM.
const HOSTS: u32 = 40;
/// The server's default is 128 MiB.
const LIMIT: &str = "max_message_size = 2097152";
const USER: &str = r#"{"name": "guest", "password": "guest", "tags": "administrator"}"#;

/// A server with empty virtual hosts, which other processes find through [`SharedRabbitMq::VARIABLE`].
#[derive(Debug)]
pub struct SharedRabbitMq {
    server: RabbitMq,
    /// Has a file for each host that is taken.
    folder: tempfile::TempDir,
}

impl SharedRabbitMq {
    /// The environment variable for [`SharedRabbitMq::address`].
    pub const VARIABLE: &str = "LITEPOST_TEST_SHARED_RABBITMQ";

    /// Starts the server.
    ///
    /// # Panics
    /// As [`RabbitMq::start`].
    pub fn start() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        // The adapters' tests include this module, and have no JSON library.
        let each_host = |object: &str| -> String {
            (0..HOSTS).map(|number| object.replace("HOST", &format!("test{number}"))).collect::<Vec<_>>().join(",")
        };
        let definitions = format!(
            r#"{{"users": [{USER}], "vhosts": [{}], "permissions": [{}]}}"#,
            each_host(r#"{"name": "HOST"}"#),
            each_host(r#"{"user": "guest", "vhost": "HOST", "configure": ".*", "write": ".*", "read": ".*"}"#),
        );
        let file = folder.path().join("definitions.json");
        std::fs::write(&file, definitions).expect("a writable folder");
        Self { server: RabbitMq::start_with(&format!("{LIMIT}\nload_definitions = {}", file.display())), folder }
    }

    /// The port and the folder.
    pub fn address(&self) -> String {
        format!("{}:{}", self.server.port(), self.folder.path().display())
    }
}

/// An empty virtual host for the user `guest`, on a server that accepts messages of up to 2 MiB.
#[derive(Debug)]
pub struct VirtualHost {
    port: u16,
    name: String,
    own: Option<RabbitMq>,
}

impl VirtualHost {
    /// A host on the shared server, or on a new one if none is shared or free.
    pub fn shared() -> Self {
        let take = |address: String| {
            let (port, folder) = address.split_once(':')?;
            let is_taken_now = |name: &String| std::fs::File::create_new(Path::new(folder).join(name)).is_ok();
            let name = (0..HOSTS).map(|number| format!("test{number}")).find(is_taken_now)?;
            Some(Self { port: port.parse().ok()?, name, own: None })
        };
        std::env::var(SharedRabbitMq::VARIABLE).ok().and_then(take).unwrap_or_else(Self::own)
    }

    /// The default host of a new server.
    pub fn own() -> Self {
        RabbitMq::start_with(LIMIT).into()
    }

    /// The server's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The host's name, as a URL's path has it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A URL of the host, user and password included.
    pub fn url(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}/{}", self.port, self.name)
    }

    /// The server, to stop or freeze it.
    ///
    /// # Panics
    /// When it is shared.
    pub fn server(&mut self) -> &mut RabbitMq {
        self.own.as_mut().expect("a test that stops its server needs VirtualHost::own")
    }
}

impl From<RabbitMq> for VirtualHost {
    fn from(server: RabbitMq) -> Self {
        Self { port: server.port(), name: "%2f".into(), own: Some(server) }
    }
}
