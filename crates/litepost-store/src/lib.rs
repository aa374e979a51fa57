//! The interface between litepost and the database that holds an outbox: types, traits and the operator rules over them.
//!
//! This crate uses no database driver. Applications use `litepost`, which re-exports the stable types. The traits and their
//! row types are outside semantic versioning: any release may change them.

pub mod admin;
pub mod aside;
pub mod breaker;
pub mod browse;
mod cancellation;
#[doc(hidden)]
pub mod clock;
pub mod dead;
mod delivery;
pub mod digest;
pub mod earlier;
mod error;
#[doc(hidden)]
pub mod failpoint;
pub mod future_start;
pub mod health;
mod holder;
#[doc(hidden)]
pub mod horizon;
pub mod jobs;
pub mod lanes;
pub mod lease;
pub mod ledger;
pub mod left_out;
pub mod lineage;
pub mod locate;
#[doc(hidden)]
pub mod loss;
pub mod meta;
pub mod operations;
#[doc(hidden)]
pub mod out_of_order;
mod overtaken;
#[doc(hidden)]
pub mod platform;
#[doc(hidden)]
pub mod postgres_settings;
pub mod quote;
pub mod receipts;
pub mod relays;
#[doc(hidden)]
pub mod retention;
pub mod routing;
pub mod search;
pub mod snapshot;
mod state;
pub mod status;
mod store;
pub mod stored_error;
#[doc(hidden)]
pub mod text;
pub mod transfer;
mod value;
pub mod verify;

pub use cancellation::Cancellation;
pub use delivery::{FETCH_BYTES_MAX, LaneWrite, LoadedLane, LogRead};
pub use error::StoreError;
pub use snapshot::{Snapshot, StoreReader};
pub use state::StoredState;
pub use store::Store;
pub use stored_error::LaneError;
pub use value::StoredValue;
