//! Checks the endpoint, the credentials, and each queue or topic that the configuration names.

use litepost_core::{Outcome, Unavailable};

use super::deliver::BatchService;
use super::keys::Settings;
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// Looks up each target, which is a queue or a topic. Fails if the service is unavailable.
pub(super) async fn inspect_targets(
    settings: &Settings,
    service: &dyn BatchService,
    context: &SinkContext,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let Settings { what: target_kind, shown: display_name, .. } = *settings;
    let targets = settings.target.names(&context.topics);

    // There are no names if they depend on the events. Looking up a made-up one, which changes nothing, still checks
    // the endpoint and the login.
    if targets.is_empty()
        && let Err(failure) = service.look(&settings.target.with_every_value("litepost-check")).await
        && !failure.is_missing_permission()
        && let Outcome::Unavailable(outage) = failure.outcome(display_name)
    {
        return Err(outage);
    }

    let mut findings = Vec::new();
    for target in targets {
        match service.look(&target).await {
            Ok(target_findings) => findings.extend(target_findings),
            Err(failure) => match failure.outcome(display_name) {
                Outcome::Unavailable(outage) => return Err(outage),
                Outcome::Rejected(rejection) => findings.push(InspectionFinding::broken(
                    format!("the {target_kind} {target}: {}", rejection.message),
                    "create it; its events stay pending until it exists",
                )),
                Outcome::Delivered | Outcome::Deferred => {}
            },
        }
    }
    Ok(findings)
}
