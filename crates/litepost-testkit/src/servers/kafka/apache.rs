//! One node of an installed Apache Kafka in KRaft mode.
//!
//! Called by the Kafka server when `LITEPOST_TEST_KAFKA_HOME` is set. Invariant: it listens on loopback only, and has Kafka's
//! default settings apart from its addresses and a single replica of the consumer offsets.

use std::path::{Path, PathBuf};

use crate::servers::{Supervised, free_port, new_folder};

const CLUSTER_ID: &str = "bGl0ZXBvc3QtdGVzdC1pZA";

/// How the node is started.
pub(super) struct Apache<'a> {
    /// The unpacked distribution.
    pub(super) home: PathBuf,
    /// Whether its data survives a restart. Otherwise it restarts empty, as tansu does.
    pub(super) durable: bool,
    /// The name and password of the only SCRAM user. Without one, clients do not log in.
    pub(super) user: Option<(&'a str, &'a str)>,
}

impl Apache<'_> {
    pub(super) fn installed() -> Option<Self> {
        let home = std::env::var_os("LITEPOST_TEST_KAFKA_HOME")?.into();
        Some(Self { home, durable: false, user: None })
    }

    pub(super) fn start(&self, port: u16, advertised: u16) -> Supervised {
        let folder = new_folder("litepost-kafka-");
        std::fs::write(folder.join("server.properties"), self.properties(&folder, port, advertised))
            .expect("a writable temporary folder");
        let empty = if self.durable { "" } else { "rm -rf data &&" };
        // The scripts' default JMX options open a port on every interface, and an empty value selects them.
        let script = format!(
            r#"home=$(realpath "$1") && cd "$2" && shift 2 && {empty}
            export LOG_DIR="$PWD" KAFKA_JMX_OPTS=-Dlitepost.jmx=off JMX_PORT= &&
            {{ [ -d data ] || "$home/bin/kafka-storage.sh" format -t {CLUSTER_ID} -c server.properties "$@"; }} &&
            exec "$home/bin/kafka-server-start.sh" server.properties"#
        );
        let mut command = vec!["sh".into(), "-c".into(), script, "sh".into()];
        command.extend([&self.home, &folder].map(|path| path.display().to_string()));
        if let Some((name, password)) = self.user {
            for bits in [256, 512] {
                command.extend(["--add-scram".into(), format!("SCRAM-SHA-{bits}=[name={name},password={password}]")]);
            }
        }
        Supervised::start("TERM", &folder, &command)
    }

    fn properties(&self, folder: &Path, port: u16, advertised: u16) -> String {
        let (internal, controller, folder) = (free_port(), free_port(), folder.display());
        let protocol = if self.user.is_some() { "SASL_PLAINTEXT" } else { "PLAINTEXT" };
        let scram = "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;";
        format!(
            "process.roles=broker,controller
            node.id=1
            log.dirs={folder}/data
            offsets.topic.replication.factor=1
            controller.quorum.voters=1@127.0.0.1:{controller}
            controller.listener.names=CONTROLLER
            inter.broker.listener.name=INTERNAL
            listeners=CLIENT://127.0.0.1:{port},INTERNAL://127.0.0.1:{internal},CONTROLLER://127.0.0.1:{controller}
            advertised.listeners=CLIENT://127.0.0.1:{advertised},INTERNAL://127.0.0.1:{internal}
            listener.security.protocol.map=CLIENT:{protocol},INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT
            listener.name.client.sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512
            listener.name.client.scram-sha-256.{scram}
            listener.name.client.scram-sha-512.{scram}
            "
        )
    }
}
