//! The choices and facts that decide a layout, beside the two schemas.

use crate::TimeZones;
use crate::destination::shared::SharedTableAccess;
use crate::destination::{CopiedColumns, CutoverPolicy};

/// What the user has chosen beside the schema. See the setters of [`crate::destination::ReplicaTarget`].
#[derive(Default)]
pub(in crate::destination) struct LayoutOptions {
    pub(in crate::destination) time_zones: TimeZones,
    pub(in crate::destination) allows_rounding: bool,
    pub(in crate::destination) cutover: CutoverPolicy,
    /// See [`crate::destination::ReplicaTarget::set_copied_columns`].
    pub(in crate::destination) copied_columns: CopiedColumns,
    /// Whether `overwrite` no longer takes a table from another source.
    pub(in crate::destination) spares_other_sources: bool,
    /// Whether this epoch of the source has committed a position in the target.
    pub(in crate::destination) has_position: bool,
    /// Set if the source is one of many.
    pub(in crate::destination) sharing: Option<SharedTableAccess>,
}
