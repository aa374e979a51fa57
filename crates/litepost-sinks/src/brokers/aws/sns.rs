//! `sns`: publishes events to a topic of AWS SNS, ten by ten.
//!
//! In a topic that keeps order (`.fifo`) the key is the message group and the event's id the deduplication id, so that the
//! topic itself drops what is sent again within five minutes. A standard topic keeps no order and drops nothing.

use std::sync::Arc;

use super::keys::{self, ServiceKind};
use crate::shared::template::{EscapePolicy, NameRules};
use crate::sink::{SinkConfigError, SinkFactory, SinkSettings, SinkType};

pub(crate) const TYPE: SinkType = SinkType {
    name: "sns",
    summary: "publishes to an AWS SNS topic (requires the `aws` build feature)",
    acknowledged: "SNS has accepted the message. Delivery to subscribers follows each subscription's retry policy; a \
        topic without subscriptions discards it",
    duplicates: "a `.fifo` topic drops repeated event IDs for five minutes. A standard topic may duplicate and \
        reorder messages. Deduplicate by the attribute `litepost-id`",
    statements: false,
    connection_schema: || keys::schema(&KIND),
    build,
};

pub(super) static KIND: ServiceKind = ServiceKind {
    key: "topic_arn",
    description: "Topic ARN template, such as `arn:aws:sns:eu-west-1:123456789012:{topic}.fifo`. Substituted values \
        may contain letters, digits, `-` and `_`. A `.fifo` topic preserves order per key.",
    rules: &TOPIC,
    shown: "sns",
    what: "topic",
    region,
};

static TOPIC: NameRules = NameRules {
    what: "topic's ARN",
    bytes_max: 512,
    plain: |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'),
    otherwise: EscapePolicy::Reject,
    check: |arn| {
        let parts: Vec<&str> = arn.split(':').collect();
        match parts[..] {
            _ if arn.contains(|c: char| c.is_whitespace() || c.is_control()) => Err("spaces are not allowed"),
            ["arn", _, "sns", _, _, _] if parts.iter().all(|part| !part.is_empty()) => Ok(()),
            _ => Err("it must be an ARN such as arn:aws:sns:eu-west-1:123456789012:orders.fifo"),
        }
    },
};

/// `arn:aws:sns:REGION:account:name`.
fn region(arn: &str) -> Option<&str> {
    arn.split(':').nth(3).filter(|region| region.contains('-'))
}

#[cfg(not(feature = "aws"))]
fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    Err(super::without_a_client(settings, &KIND))
}

#[cfg(feature = "aws")]
fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let settings = keys::read(settings, &KIND)?;
    Ok(Arc::new(super::deliver::Factory::new(settings, |sdk| {
        Box::new(live::SnsService(aws_sdk_sns::Client::new(sdk)))
    })))
}

#[cfg(feature = "aws")]
mod live {
    //! What needs the SDK.
    //!
    //! Made by `build`. Invariant: every entry of a request has exactly one answer.

    use aws_sdk_sns::Client;
    use aws_sdk_sns::error::BuildError;
    use aws_sdk_sns::types::{MessageAttributeValue, PublishBatchRequestEntry};
    use futures_util::future::BoxFuture;
    use litepost_core::UnavailableKind;

    use crate::brokers::aws::connection;
    use crate::brokers::aws::deliver::{BatchService, EntryResults, by_place};
    use crate::brokers::aws::errors::AwsFailure;
    use crate::brokers::aws::keys::keeps_order;
    use crate::brokers::aws::message::BatchEntry;
    use crate::inspect::InspectionFinding;

    pub(super) struct SnsService(pub(super) Client);

    impl BatchService for SnsService {
        fn send<'a>(
            &'a self,
            target: &'a str,
            entries: &'a [BatchEntry],
        ) -> BoxFuture<'a, Result<EntryResults, AwsFailure>> {
            Box::pin(async move {
                let made: Result<Vec<_>, _> =
                    entries.iter().enumerate().map(|(at, entry)| request(at, entry)).collect();
                let made = made.map_err(|e| AwsFailure::unanswered(UnavailableKind::Server, e.to_string()))?;
                let request = self.0.publish_batch().topic_arn(target).set_publish_batch_request_entries(Some(made));
                let answer = request.send().await.map_err(|error| connection::failure(&error))?;
                let taken = answer.successful().iter().filter_map(|taken| Some((taken.id()?, Ok(()))));
                let failed = answer.failed().iter();
                let failed = failed.map(|e| (e.id(), Err(AwsFailure::entry(e.code(), e.message(), e.sender_fault()))));
                Ok(by_place(entries.len(), taken.chain(failed)))
            })
        }

        fn look<'a>(&'a self, arn: &'a str) -> BoxFuture<'a, Result<Vec<InspectionFinding>, AwsFailure>> {
            Box::pin(async move {
                let asked = self.0.get_topic_attributes().topic_arn(arn).send().await;
                let answer = asked.map_err(|error| connection::failure(&error))?;
                let mut found = vec![if keeps_order(arn) {
                    InspectionFinding::found(format!("the topic {arn}"))
                } else {
                    InspectionFinding::weaker(
                        format!("the topic {arn} is a standard topic: it may reorder and duplicate messages"),
                        "use a topic whose name ends in .fifo if order matters",
                    )
                }];
                let subscriptions = answer.attributes().and_then(|known| known.get("SubscriptionsConfirmed"));
                if subscriptions.is_some_and(|count| count == "0") {
                    found.push(InspectionFinding::weaker(
                        format!("the topic {arn} has no subscriptions: its messages are discarded"),
                        "subscribe a queue to it before starting the relay",
                    ));
                }
                Ok(found)
            })
        }
    }

    fn request(at: usize, entry: &BatchEntry) -> Result<PublishBatchRequestEntry, BuildError> {
        let mut request = PublishBatchRequestEntry::builder().id(at.to_string()).message(&entry.body);
        for (name, value) in &entry.attributes {
            let value = MessageAttributeValue::builder().data_type("String").string_value(value).build()?;
            request = request.message_attributes(name, value);
        }
        if let Some((group, deduplication)) = &entry.fifo {
            request = request.message_group_id(group).message_deduplication_id(deduplication);
        }
        request.build()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arn_tells_the_region() {
        assert_eq!(region("arn:aws:sns:eu-west-1:123456789012:orders.fifo"), Some("eu-west-1"));
        assert_eq!(region("arn:aws-cn:sns:cn-north-1:1:orders"), Some("cn-north-1"));
        assert_eq!(region("orders"), None);
    }
}
