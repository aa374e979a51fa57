//! What an MQTT broker confirms, and how it could lose events.

use litepost_core::Unavailable;

use super::connection::{negotiate, reach};
use super::{NoSubscriber, Settings, Version, v3};
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// Connects, and reports the broker's guarantees. Topics need not exist, because an MQTT broker creates them on demand.
pub(super) async fn findings(
    settings: &Settings,
    context: &SinkContext,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let uses_mqtt_3 = if settings.exact_client_id.is_some() {
        // Any login could end the relay's connection, because some brokers derive the client ID from the credentials.
        // So this only opens a connection, without logging in.
        reach(settings).await?;
        settings.version == Version::V3
    } else if let Some(v5_connection) = negotiate(settings, context).await? {
        let _ = v5_connection.client.disconnect().await;
        false
    } else {
        v3::open(settings, context).await?.close().await;
        true
    };

    let ack_packet = if settings.exactly_once { "PUBCOMP (qos 2)" } else { "PUBACK (qos 1)" };
    let mut findings =
        vec![InspectionFinding::found(format!("acknowledged by {ack_packet}; topics need not be created"))];
    if settings.exact_client_id.is_some() {
        findings.push(InspectionFinding::found(
            "the login was not tested, because with exact_client_id it would disconnect a running relay",
        ));
    }

    match (settings.no_subscriber, settings.exactly_once) {
        (NoSubscriber::Accept, _) => findings.push(InspectionFinding::weaker(
            "no_subscriber = \"accept\": an event with no current subscriber counts as delivered",
            "set no_subscriber = \"hold\" with version 5 and qos 1, or give every consumer a persistent session",
        )),
        (NoSubscriber::Hold, true) => findings.push(InspectionFinding::weaker(
            "no_subscriber = \"hold\" with qos 2: some brokers, such as Mosquitto, drop the event without reporting \
             that it has no subscriber",
            "set qos = 1 and deduplicate by litepost-id",
        )),
        (NoSubscriber::Hold, false) => {}
    }

    // `width.depth` is the setting `per_key_in_flight`.
    if settings.width.depth > 1 {
        findings.push(InspectionFinding::weaker(
            format!(
                "per_key_in_flight = {}: if the broker rejects a message, later messages with the same key may \
                arrive first",
                settings.width.depth
            ),
            "set per_key_in_flight = 1",
        ));
    }

    if uses_mqtt_3 {
        findings.push(InspectionFinding::weaker(
            "over MQTT 3.1.1, a broker may acknowledge and drop a message that is too large or not authorised",
            "use version = \"5\", or check packet_bytes_max and the user's permissions against the broker's settings",
        ));
    }

    findings.push(InspectionFinding {
        hint: "for Mosquitto, set max_queued_messages 0 and persistence true; see docs/deliver-events/mqtt.md".into(),
        ..InspectionFinding::found(
            "a broker acknowledges and drops messages when a subscriber's queue is full (Mosquitto: 1,000 by default), and \
             MQTT does not show that limit",
        )
    });
    Ok(findings)
}
