//! The types of the internal crates keep the paths that they had in 0.1.4. `cargo xtask semver` skips those crates.

#![expect(unused_imports, reason = "the test is that the imports compile")]

use litepost_connect::hidden::Hidden as _;
use litepost_connect::mask::Secrets as _;
use litepost_engine::extra::Program as _;
use litepost_engine::out_of_order::{Applied as _, Record as _, Stamp as _, Unrecorded as _};
use litepost_engine::recovery::{
    Change as _, Cleanup as _, Conflict as _, Entry as _, Gap as _, Lane as _, Log as _, Mark as _, Outbox as _,
    Progress as _, Record as _, Records as _, Retried as _, Row as _, Scope as _, Stray as _, Verdict as _,
    Wanted as _,
};
use litepost_engine::saved::Saved as _;
use litepost_engine::sink::{PerEvent as _, Sharing as _, Uncertain as _};
use litepost_engine::transform::Transform as _;
use litepost_engine::{
    Coverage as _, Hint as _, Order as _, Orders as _, Reader as _, Recheck as _, Settings as _, Share as _,
    Shares as _, Subscription as _, Unpruned as _, Writer as _,
};
use litepost_replicate::catalog::Skipped as _;
use litepost_replicate::changes::snapshot::Step as _;
use litepost_replicate::changes::{
    Captured as _, Declaration as _, Follower as _, Format as _, Lack as _, Report as _,
};
use litepost_replicate::destination::{
    Address as _, Cutover as _, Difference as _, History as _, Owner as _, Plan as _, Position as _, Problem as _,
    Schema as _, Target as _,
};
use litepost_replicate::table::{Identity as _, Key as _, Row as _, Value as _};
use litepost_replicate::target::{
    Address as _, Cutover as _, Difference as _, History as _, Owner as _, Plan as _, Position as _, Problem as _,
    Schema as _, Target as _,
};
use litepost_replicate::{
    Backlogs as _, Capture as _, Comparison as _, Member as _, Plan as _, Selection as _, Uninstalled as _,
};
use litepost_sql::Fault as _;
use litepost_sql::dialect::lexer::Kind as _;
use litepost_sql::dialect::{Class as _, Injected as _, Store as _, Table as _, Writes as _};
#[cfg(feature = "postgres")]
use litepost_sql::dialect::{Outline as _, Verb as _};
use litepost_sql::ledger::records::{Gauge as _, Kept as _, Reading as _};
use litepost_sql::ledger::{Claim as _, Guard as _, State as _, Statements as _};
use litepost_sql::libsql::client::{Client as _, Refusal as _, Stream as _};
use litepost_sql::libsql::wire::{
    Answer as _, Batch as _, Condition as _, Error as _, Outcome as _, Pipeline as _, Request as _, Response as _,
    Step as _, Wire as _,
};
#[cfg(feature = "postgres")]
use litepost_sql::postgres::{Connected as _, Sharing as _};
use litepost_store::admin::{Admin as _, Blocked as _, Commit as _, Field as _, OwnEvent as _, Selection as _};
use litepost_store::aside::Summary as _;
use litepost_store::browse::{Page as _, Position as _, Preview as _, Unrouted as _, Wait as _, Waiting as _};
use litepost_store::health::{Finding as _, Holders as _, Problem as _};
use litepost_store::horizon::{Horizon as _, Settled as _};
use litepost_store::lease::{Asks as _, Holding as _, Shown as _, Silence as _};
use litepost_store::ledger::CarriedOver as _;
use litepost_store::left_out::Verdict as _;
use litepost_store::lineage::{Fork as _, Lineage as _, Repair as _, Signature as _, Takeover as _, Watermark as _};
use litepost_store::meta::{Family as _, OnMove as _, Scope as _};
use litepost_store::operations::{
    Backlog as _, Edited as _, Hold as _, Outcome as _, Outlook as _, Recopy as _, Retried as _, Selector as _,
};
use litepost_store::out_of_order::{Applied as _, Comparison as _, Record as _, Stamp as _};
use litepost_store::receipts::{Change as _, Range as _, Written as _};
use litepost_store::relays::{Registration as _, Sleep as _};
use litepost_store::routing::undelivered::Undelivered as _;
use litepost_store::routing::{
    Checked as _, Configured as _, Differences as _, Envelope as _, Era as _, FinalState as _, Kinds as _,
    Profile as _, Removed as _, Rename as _, Routed as _, Transaction as _, Unsettled as _,
};
use litepost_store::search::Body as _;
use litepost_store::snapshot::{Direction as _, Identity as _, Inspect as _, Reader as _, Tally as _, Visitor as _};
use litepost_store::status::{Condition as _, Holders as _, Recorded as _};
use litepost_store::{Loaded as _, Reader as _, Value as _};
