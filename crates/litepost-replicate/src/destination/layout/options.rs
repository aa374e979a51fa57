//! The choices and facts that decide a layout, beside the two schemas.

use crate::TimeZones;
use crate::destination::CopiedColumns;
use crate::destination::shared::SharedTableAccess;

/// What the user has chosen beside the schema. See the setters of [`crate::destination::ReplicaTarget`].
#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(in crate::destination) struct LayoutOptions {
    pub(in crate::destination) time_zones: TimeZones,
    pub(in crate::destination) allows_rounding: bool,
    pub(in crate::destination) allows_discarding: bool,
    /// Whether this replica has no fence, so that a new column or type is no correction of its own cutover.
    pub(in crate::destination) keeps_cut_over_tables: bool,
    /// See [`crate::destination::ReplicaTarget::set_copied_columns`].
    pub(in crate::destination) copied_columns: CopiedColumns,
    /// Whether the source is fenced, so that rows without a record may be the application's live data.
    pub(in crate::destination) protects_cut_over_rows: bool,
    /// Whether `overwrite` no longer takes a table from another source.
    pub(in crate::destination) spares_other_sources: bool,
    /// Whether this epoch of the source has committed a position in the target.
    pub(in crate::destination) has_position: bool,
    /// Set if the source is one of many.
    pub(in crate::destination) sharing: Option<SharedTableAccess>,
}
