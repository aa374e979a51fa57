//! The conformance suite, with a real Redis.

use litepost_testkit::conformance::{Duplicates, Harness, MIB, Received, Target, Traits, WRONG_PASSWORD, register};
use litepost_testkit::servers::Redis;

litepost_testkit::conformance!(@cases harness;
    delivers acknowledged_means_readable keeps_key_order_with_64_in_flight keeps_bytes_exactly
    hostile_values_arrive_or_are_refused server_restarted server_paused_and_resumed connection_cut_mid_batch
    credentials_wrong acknowledgement_lost shutdown_mid_batch);

struct List(Redis);

fn harness() -> List {
    register(&embedded::TYPE);
    List(Redis::start())
}

impl Harness for List {
    fn traits(&self) -> Traits {
        Traits {
            kind: embedded::TYPE.name,
            in_flight: "batch_size = 100\nconcurrency = 4",
            duplicates: Duplicates::Allowed,
            large: MIB,
            too_large: 3 * MIB,
            headers: false,
        }
    }

    fn port(&self) -> u16 {
        self.0.port()
    }

    fn connection(&self, port: u16, target: Target) -> String {
        let password = if target == Target::WrongCredentials { WRONG_PASSWORD } else { Redis::PASSWORD };
        format!("{{ url = 'redis://:{password}@127.0.0.1:{port}' }}")
    }

    // Redis creates the list, so it is never missing.
    fn make_missing(&mut self) {}

    fn consume(&mut self, _: Target) -> Vec<Received> {
        let mut client = redis::Client::open(self.0.url()).expect("a valid URL");
        let stored: Vec<(String, Vec<u8>, Vec<u8>)> =
            redis::cmd("LRANGE").arg("events").arg(0).arg(-1).query(&mut client).expect("the list can be read");
        let present = |key: Vec<u8>| (!key.is_empty()).then_some(key);
        stored
            .into_iter()
            .map(|(id, key, body)| Received { id, key: present(key), body, headers: Vec::new() })
            .collect()
    }

    fn kill(&mut self) {
        self.0.kill();
    }

    fn start_again(&mut self) {
        self.0.start_again();
    }

    fn pause(&mut self) {
        self.0.pause();
    }

    fn resume(&mut self) {
        self.0.resume();
    }
}

#[test]
fn the_program_delivers_to_both_destinations() {
    let (server, directory) = (Redis::start(), tempfile::tempdir().unwrap());
    let mut program = std::process::Command::new(env!("CARGO_BIN_EXE_embedded"));
    assert!(program.current_dir(&directory).env("REDIS_URL", server.url()).status().unwrap().success());
    assert_eq!(server.cli(&["LRANGE", "events", "1", "-1"]), "501\n{\"total\":4999}");
    assert!(std::fs::read_to_string(directory.path().join("events.jsonl")).unwrap().contains("4999"));
}
