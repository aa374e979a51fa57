//! Why delivery to a destination has stopped.

/// The kinds of stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// The destination's ledger is ahead of the outbox, which was restored or failed over.
    OutboxBehind,
    /// Another copy was adopted later than this one, and may have applied its pending events.
    LaterCopy,
    /// This copy was adopted last, but as an epoch that another one had used.
    EpochInUse,
    /// The ledger has a newer lane assignment than the outbox.
    NewerLanes,
    /// The ledger has another number of lanes.
    OtherLanes,
    /// The destination lacks events that it had confirmed.
    DestinationBehind,
    /// The ledger's rows are those of an earlier destination with the same name.
    ForeignLedger,
    /// The destination seems to be another one under a new name.
    Renamed,
    /// A file destination has lost lines.
    FileTruncated,
    /// A file destination was rotated during a write.
    FileRotated,
    /// A reason that this version does not know.
    Other,
}

impl StopReason {
    /// Whether delivery resumes once an operator adopts this copy of the outbox (`litepost adopt`).
    #[must_use]
    pub const fn ends_with_adoption(self) -> bool {
        matches!(self, Self::OutboxBehind | Self::LaterCopy | Self::EpochInUse | Self::NewerLanes)
    }
}
