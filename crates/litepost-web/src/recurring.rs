//! Reads the state of this relay's recurring events.

use litepost_relay::recurring::Outlook;
use litepost_store::clock::wall;

use crate::error::Refusal;
use crate::shown::Shown;

/// The recurring events of one outbox, in the order of the configuration. An outbox without any is not opened.
pub(crate) async fn outlooks(shown: &Shown, file: usize) -> Result<Vec<Outlook>, Refusal> {
    let details = shown.details(file);
    if details.recurring.is_empty() {
        return Ok(Vec::new());
    }
    crate::state::read(shown, file, move |state| {
        details.recurring.iter().map(|one| one.outlook(Some(state), wall())).collect()
    })
    .await
}
