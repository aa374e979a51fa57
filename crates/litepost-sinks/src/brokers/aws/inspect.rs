//! Checks the endpoint, the credentials, and each queue or topic that the configuration names.

use litepost_core::{Outcome, Unavailable};

use super::deliver::BatchService;
use super::keys::Settings;
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

pub(super) async fn look(
    settings: &Settings,
    service: &dyn BatchService,
    context: &SinkContext,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let Settings { what, shown, .. } = *settings;
    let targets = settings.target.names(&context.topics);
    // Only events name the targets. Asking for a made-up one still checks the endpoint and the login.
    if targets.is_empty()
        && let Err(failure) = service.look(&settings.target.with_every_value("litepost-check")).await
        && !failure.is_missing_permission()
        && let Outcome::Unavailable(trouble) = failure.outcome(shown)
    {
        return Err(trouble);
    }
    let mut all = Vec::new();
    for target in targets {
        match service.look(&target).await {
            Ok(found) => all.extend(found),
            Err(failure) => match failure.outcome(shown) {
                Outcome::Unavailable(trouble) => return Err(trouble),
                Outcome::Rejected(why) => all.push(InspectionFinding::broken(
                    format!("the {what} {target}: {}", why.message),
                    "create it; its events stay pending until it exists",
                )),
                Outcome::Delivered | Outcome::Deferred => {}
            },
        }
    }
    Ok(all)
}
