//! Every sink that delivers events to a broker, through one suite: a line each.

use litepost_relay::sinks;
use litepost_testkit::conformance;

#[test]
fn every_sink_of_events_is_in_the_suite() {
    // These have no server that could be killed or away.
    // The client packages test `handler`.
    const OUTSIDE: [&str; 4] = ["stdout", "file", "blackhole", "handler"];
    let lines = concat!(include_str!("conformance.rs"), include_str!("../extended/conformance.rs"));
    for kind in sinks::registry().iter().filter(|kind| !kind.statements && !OUTSIDE.contains(&kind.name)) {
        let harnesses = if kind.name == "webhook" { "http" } else { kind.name };
        assert!(lines.contains(&format!("::{harnesses}::")), "{} has no line", kind.name);
    }
}

conformance!(http, crate::brokers::http::harness);
mod exec {
    // All but `compresses_large_bodies`: a program is handed payloads as they are, and what it compresses is its own.
    litepost_testkit::conformance!(@cases crate::system::brokers::exec::harness;
        delivers keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
        hostile_values_arrive_or_are_refused encrypts_payloads_and_puts_large_ones_into_a_store
        server_restarted connection_cut_mid_batch server_paused_and_resumed slow_server credentials_wrong topic_missing
        message_too_large acknowledgement_lost shutdown_mid_batch slow_link_that_drops);
}
#[cfg(feature = "nats")]
conformance!(nats, crate::system::brokers::nats::harness);
#[cfg(feature = "redis")]
conformance!(redis, crate::system::brokers::redis::harness);
#[cfg(all(feature = "redis", feature = "postgres"))]
mod redis_from_postgres {
    // The cases in which the store matters most. `LITEPOST_TEST_OUTBOX=postgres` runs the whole suite from PostgreSQL.
    litepost_testkit::conformance!(@cases litepost_testkit::conformance::from_postgres(crate::system::brokers::redis::harness);
        keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly hostile_values_arrive_or_are_refused
        message_too_large acknowledgement_lost shutdown_mid_batch);
}
#[cfg(feature = "postgres")]
mod http_from_postgres {
    // A destination without a ledger, which gets its events one by one.
    litepost_testkit::conformance!(@cases litepost_testkit::conformance::from_postgres(crate::brokers::http::harness);
        keeps_key_order_with_64_in_flight encrypts_payloads_and_puts_large_ones_into_a_store connection_cut_mid_batch
        credentials_wrong topic_missing shutdown_mid_batch);
}
#[cfg(feature = "amqp")]
mod rabbitmq {
    litepost_testkit::conformance!(@cases crate::system::brokers::rabbitmq::harness_with_own_server;
        server_restarted server_paused_and_resumed);
    litepost_testkit::conformance!(@cases crate::system::brokers::rabbitmq::harness;
        delivers acknowledged_means_readable keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
        hostile_values_arrive_or_are_refused compresses_large_bodies encrypts_payloads_and_puts_large_ones_into_a_store
        connection_cut_mid_batch slow_server credentials_wrong topic_missing message_too_large acknowledgement_lost
        shutdown_mid_batch slow_link_that_drops);
}
#[cfg(feature = "mqtt")]
conformance!(mqtt, crate::system::brokers::mqtt::at_least_once);
/// The other modes of MQTT.
#[cfg(feature = "mqtt")]
mod extended {
    mod mqtt_qos_2 {
        // All but `topic_missing`: with QoS 2, Mosquitto does not say that a message had no subscriber.
        litepost_testkit::conformance!(@cases crate::system::brokers::mqtt::exactly_once;
            delivers keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
            hostile_values_arrive_or_are_refused compresses_large_bodies
            encrypts_payloads_and_puts_large_ones_into_a_store server_restarted connection_cut_mid_batch server_paused_and_resumed slow_server credentials_wrong
            message_too_large acknowledgement_lost shutdown_mid_batch);
    }
    mod mqtt_3_1_1 {
        // Neither `topic_missing` (no broker says that a message had no subscriber) nor `compresses_large_bodies` (nothing could
        // tell of it).
        litepost_testkit::conformance!(@cases crate::system::brokers::mqtt::version_3_1_1;
            delivers acknowledged_means_readable keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
            hostile_values_arrive_or_are_refused encrypts_payloads_and_puts_large_ones_into_a_store server_restarted
            connection_cut_mid_batch server_paused_and_resumed slow_server credentials_wrong message_too_large
            acknowledgement_lost shutdown_mid_batch slow_link_that_drops);
    }
    mod mqtt_3_1_1_qos_2 {
        // As with QoS 1.
        litepost_testkit::conformance!(@cases crate::system::brokers::mqtt::version_3_1_1_exactly_once;
            delivers keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
            hostile_values_arrive_or_are_refused encrypts_payloads_and_puts_large_ones_into_a_store server_restarted
            connection_cut_mid_batch server_paused_and_resumed slow_server credentials_wrong message_too_large
            acknowledgement_lost shutdown_mid_batch);
    }
}
#[cfg(feature = "kafka")]
mod kafka {
    // All but `compresses_large_bodies`: Kafka compresses batches, in a way of its own. (What becomes of a broker that comes
    // back empty stands in `brokers/kafka.rs`.)
    litepost_testkit::conformance!(@cases crate::system::brokers::kafka::durable; server_restarted);
    litepost_testkit::conformance!(@cases crate::system::brokers::kafka::harness;
        delivers acknowledged_means_readable keeps_key_order_with_64_in_flight keeps_bytes_exactly keeps_headers_exactly
        hostile_values_arrive_or_are_refused encrypts_payloads_and_puts_large_ones_into_a_store
        connection_cut_mid_batch server_paused_and_resumed slow_server credentials_wrong topic_missing message_too_large acknowledgement_lost
        shutdown_mid_batch slow_link_that_drops);
}
