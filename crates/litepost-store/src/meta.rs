//! Every family of rows in `litepost_meta`: its name, its scope, whether it moves to PostgreSQL, and its value.
//!
//! Invariants: a spelling is a stored format, and never changes. Rust code builds these names only here. The stores' SQL and the
//! Python and Node.js packages spell out the few that they read themselves. Numbers and positions are stored in decimal.

/// The subject that a row describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaRowScope {
    /// The whole file or schema.
    Outbox,
    /// One destination. A row under its `state_name` needs no change when the destination is renamed.
    Destination,
    /// One lane of a destination.
    Lane,
}

/// How a row is treated when its outbox is moved from SQLite to PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaMovePolicy {
    /// It is copied.
    Moves,
    /// It describes only the file.
    Stays,
}

/// The rows with one form of name.
#[derive(Debug)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct MetaRowFamily {
    /// Its variable parts are in braces, as in a format string.
    pub name: &'static str,
    pub scope: MetaRowScope,
    pub on_move: MetaMovePolicy,
    /// The meaning and encoding of the value.
    pub value: &'static str,
}

impl MetaRowFamily {
    /// A GLOB pattern that matches the names of the family's rows: `*` replaces everything from the first placeholder.
    #[must_use]
    pub fn pattern(&self) -> String {
        self.name.split_once('{').map_or_else(|| self.name.to_owned(), |(prefix, _)| format!("{prefix}*"))
    }
}

macro_rules! families {
    (
        $(const $constant:ident = $name:literal, $scope:ident, $on_move:ident, $value:literal;)+
        ---
        $(fn $function:ident($($part:ident: $kind:ty),+) = $form:literal, $of:ident, $moves:ident, $holds:literal;)+
    ) => {
        $(#[doc = $value] pub const $constant: &str = $name;)+
        $(#[doc = $holds] #[must_use] pub fn $function($($part: $kind),+) -> String { format!($form, $($part = $part),+) })+

        /// All families.
        pub const FAMILIES: &[MetaRowFamily] = &[
            $(MetaRowFamily { name: $name, scope: MetaRowScope::$scope, on_move: MetaMovePolicy::$on_move, value: $value },)+
            $(MetaRowFamily { name: $form, scope: MetaRowScope::$of, on_move: MetaMovePolicy::$moves, value: $holds },)+
        ];
    };
}

families! {
    const ORIGIN = "origin", Outbox, Moves, "The outbox's random id, as hexadecimal digits";
    const EPOCH = "epoch", Outbox, Moves, "A number that grows with each adoption";
    const INCARNATION = "incarnation", Outbox, Moves, "Hexadecimal digits that change with the epoch";
    const FILE_MARK = "file_mark", Outbox, Stays, "Text that identifies the file or server that was delivered from";
    const FIRST_MARK = "first_mark", Outbox, Moves, "In PostgreSQL, text that identifies the server on which the outbox was created";
    const ADDRESSES = "addresses", Outbox, Moves, "In PostgreSQL, the server's known addresses, one in each line";
    const FIRST_TOKEN = "first_token", Outbox, Moves, "The first fencing token of the current term";
    const FIRST_ORIGIN = "first_origin", Outbox, Moves,
        "JSON: the origin that a copy of a template had, with the log's head and the time of the change";
    const ADOPTIONS = "adoptions", Outbox, Moves, "JSON: where each earlier epoch ended";
    const FORKS = "forks", Outbox, Moves, "JSON: the latest restarts and failovers of the server";
    const DISPUTED_EPOCH = "disputed_epoch", Outbox, Moves, "The epoch that the next adoption must pass";
    const DETACHED_AT = "detached_at", Outbox, Moves, "The log's head when a copy became an independent outbox";
    const REPAIR = "repair", Outbox, Moves, "JSON: the log's head, the time and the cursors at a repair of the schema";
    const IDLE_BEFORE_UPGRADE = "idle_before_upgrade", Outbox, Moves, "JSON: evidence that the lanes of an older relay were idle";
    const DEDUP_WINDOW_MS = "dedup_window_ms", Outbox, Moves, "How long a dedup key lasts, in milliseconds";
    const MAX_PENDING = "max_pending", Outbox, Moves, "The limit on pending events";
    const MAX_PENDING_COUNTS_BLOCKED = "max_pending_counts_blocked", Outbox, Moves, "Present if blocked events count towards `max_pending`";
    const MAX_PENDING_BYTES = "max_pending_bytes", Outbox, Moves, "In PostgreSQL, the limit on pending bytes";
    const MAX_PAYLOAD_BYTES = "max_payload_bytes", Outbox, Moves, "The limit on a payload, in bytes";
    const MAX_HEADER_BYTES = "max_header_bytes", Outbox, Moves, "The limit on an event's headers, in bytes";
    const PARTITION_EVENTS = "partition_events", Outbox, Moves, "In PostgreSQL format 1, the least number of events per partition";
    const RECLAIM_BYTES = "reclaim_bytes", Outbox, Moves,
        "In PostgreSQL format 1, the pruned bytes from which rows of a partition are deleted";
    const LITERAL_UPTO = "literal_upto", Outbox, Stays, "The last position whose empty key or non-positive time is read as it is stored";
    const WAL_BEGUN = "wal_begun", Outbox, Stays, "A number that is written only to restart the WAL";
    const ASIDE_UPTO = "aside_upto", Outbox, Moves, "The position up to which every needed event is set aside";
    const ROUTED_UPTO = "routed_upto", Outbox, Moves, "The position up to which unrouted events are recorded";
    const ROUTES_VERSION = "routes_version", Outbox, Moves, "A number that grows with each change of a filter";
    const RETAIN_UNROUTED_MS = "retain_unrouted_ms", Outbox, Moves, "How long unrouted events are kept: milliseconds, or `never`";
    const UNTAKEN_THROUGH = "untaken_through", Outbox, Stays, "The time up to which no recorded unrouted event is taken";
    const UNROUTED_SUSPENDED = "unrouted_suspended", Outbox, Moves,
        "Present while unrouted events do not expire, because the outbox has only replicas";
    const CANCELLED_PRUNED = "cancelled_pruned", Outbox, Moves, "The number of cancelled events that were pruned";
    const RETENTION = "retention", Outbox, Moves, "JSON: the retention of the relay that has started last, for a `prune` without its configuration";
    const RETAIN_CURSORS = "retain:cursors", Outbox, Moves, "JSON: pairs of a position and the time by which every lane had passed it";
    const RETAIN_CURRENT = "retain:current", Outbox, Moves, "The prefix of the `retain:line:` rows that settlements write now";
    const RETAIN_FORMER = "retain:former", Outbox, Moves,
        "The prefix of the `retain:line:` rows that settlements wrote before the current one";
    const SCHEMA_SEEN = "schema_seen", Outbox, Stays, "The `schema_version` up to which capture has examined the application's migrations";
    const SCHEMA_SEEN_OBJECTS = "schema_seen_objects", Outbox, Stays, "JSON: the schema at the version in `schema_seen`";
    const SCHEMA_UNSEEN_PRUNED = "schema_unseen_pruned", Outbox, Moves,
        "Present if events were pruned after a migration that capture has not examined";
    const REPLICA_CAPTURE = "replica_capture", Outbox, Stays, "JSON: the tables that have replication's triggers";
    const REPLICA_CREATED_OUTBOX = "replica_created_outbox", Outbox, Stays, "Present if litepost's tables were created for a replica";
    const REPLICA_FILE_ID = "replica_file_id", Outbox, Stays,
        "JSON: a random id of this source, because clones of a template can share an origin";
    const MOVED_FROM_SQLITE = "moved_from_sqlite", Outbox, Stays,
        "In PostgreSQL, present if a cutover has brought the log, with the events of replicas that stayed behind";
    const IMPORT_FIRST = "import:first", Outbox, Moves, "The name of the first status-column table that was imported";
    const COMPAT_CONSUMER = "compat_consumer", Outbox, Moves, "Present if an application consumes the log through `litepost.compat`";
    ---
    fn min_producer_version(format: u32) = "min_producer_version_{format}", Outbox, Stays,
        "The oldest format whose libraries can write to this format";
    fn bytes(seq: i64) = "bytes:{seq:020}", Outbox, Stays,
        "In SQLite, the total bytes of the events up to a position, for `max_pending_bytes`";
    fn retain_line(time: i64, line: &str) = "retain:line:{time:020}:{line}", Outbox, Moves,
        "The first position of a blocked key that was settled after the time in the name, as 20 digits";
    fn only_for(seq: i64) = "only_for:{seq}", Outbox, Moves, "The new name of the destination of a replayed event";
    fn relay(id: &str) = "relay:{id}", Outbox, Moves, "JSON: the process of a registered relay";
    fn recurring(name: &str) = "recurring:{name}", Outbox, Moves,
        "JSON: `cron`, `time_zone`, and the `time` up to which no occurrence is enqueued any more. The time never decreases. Optionally, the time `last_at` and the position `last_seq` of the last occurrence";
    fn changes(table: &str) = "changes:{table}", Outbox, Stays, "JSON: the capture triggers of a table";
    fn snapshot(table: &str) = "snapshot:{table}", Outbox, Moves, "JSON: the position of an unfinished snapshot";
    fn import_flags(table: &str) = "import:litepost_import_{table}_fence", Outbox, Moves,
        "JSON: the flags of an import into the table's own file";
    fn import_from(file: &str, table: &str) = "import:from:{file}:{table}", Outbox, Moves, "JSON: the flags of an import from another file";
    fn import_journal(file: &str, table: &str) = "import:{file}:{table}", Outbox, Moves,
        "JSON: rows that are copied from another file and not yet marked there";
    fn import_full(table: &str) = "import:full:{table}", Outbox, Moves, "Present while a full outbox has stopped the forwarding of a table";
    fn outbox_seq_base(table: &str) = "outbox_seq_base:{table}", Outbox, Moves, "The number from which a destination counts `outbox_seq`";
    fn sqloutbox_hwm(table: &str) = "sqloutbox_hwm:{table}", Outbox, Stays, "sqloutbox's high-water mark, a number";
    fn sqloutbox_reached(table: &str) = "sqloutbox_reached:{table}", Outbox, Stays,
        "The last row of sqloutbox's queue that was imported, a number";
    fn sqloutbox_kept(seq: i64) = "sqloutbox_kept:{seq}", Outbox, Stays,
        "The table of a row that was imported, although sqloutbox's sync log lists it";
    fn compat_namespace(name: &str) = "compat_namespace:{name}", Outbox, Moves,
        "Present for each namespace that `litepost.compat` has opened";
    fn tested(seq: i64) = "tested:{seq}", Outbox, Moves, "The position of an event that a test helper's `deliver` has handled";
    fn tested_hook(seq: i64) = "tested_hook:{seq}", Outbox, Moves,
        "JSON: the death of a job whose hook a test helper's `deliver` has yet to call";
    fn state_name(destination: &str) = "state_name:{destination}", Destination, Moves,
        "The name under which a renamed destination keeps its own state";
    fn renaming(destination: &str) = "renaming:{destination}", Destination, Moves, "The new name, during a rename";
    fn renamed_by_relay(destination: &str) = "renamed_by_relay:{destination}", Destination, Moves, "The new name that a relay gave a sink";
    fn restarts(destination: &str) = "restarts:{destination}", Destination, Moves,
        "The number of times that the destination's position was reset";
    fn registered_at(state_name: &str) = "registered_at:{state_name}", Destination, Moves,
        "When the destination was registered, in milliseconds";
    fn future_start(state_name: &str) = "future_start:{state_name}", Destination, Moves,
        "The destination's `start` in milliseconds, if that was in the future at its registration";
    fn shared_pauses(state_name: &str) = "shared_pauses:{state_name}", Destination, Stays,
        "JSON: the `kind`, `name` and `paused_at` of the pauses that were set for all of the destination's files";
    fn jobs(state_name: &str) = "jobs:{state_name}", Destination, Moves,
        "JSON: the names of the jobs that have a hook, if the sink's last process ran jobs";
    fn former_names(state_name: &str) = "former_names:{state_name}", Destination, Moves, "JSON: the destination's earlier names";
    fn name_takeover(state_name: &str) = "name_takeover:{state_name}", Destination, Moves,
        "JSON: the destination's rename to a name that was in use before";
    fn carried_over(state_name: &str) = "carried_over:{state_name}", Destination, Moves,
        "JSON: what the destination's ledger had confirmed before an adoption";
    fn recoveries(state_name: &str) = "recoveries:{state_name}", Destination, Moves, "JSON: the times of the destination's recoveries";
    fn lost_data(state_name: &str) = "lost_data:{state_name}", Destination, Moves,
        "JSON: the lanes that are stopped because the destination has lost data";
    fn interrupted_without_ledger(state_name: &str) = "interrupted_without_ledger:{state_name}", Destination, Moves,
        "The destination's cursor, if the destination was interrupted before it kept a ledger";
    fn out_of_order(state_name: &str) = "out_of_order:{state_name}", Destination, Moves,
        "JSON: the index of the transactions that the destination has applied out of log order";
    fn out_of_order_page(state_name: &str, page: u64) = "out_of_order_page:{state_name}:{page:016}", Destination, Moves,
        "JSON: a page of the transactions that `out_of_order:` indexes";
    fn left_out(state_name: &str, page: i64) = "left_out:{state_name}:{page:016}", Destination, Moves,
        "A page of the bitmap of left-out events, as hexadecimal digits";
    fn left_out_from(state_name: &str) = "left_out_from:{state_name}", Destination, Moves, "The first page of `left_out:` that is kept";
    fn left_out_total(state_name: &str) = "left_out_total:{state_name}", Destination, Moves, "The number of left-out events";
    fn purged(state_name: &str, page: i64) = "purged:{state_name}:{page:016}", Destination, Moves,
        "Ranges of positions whose dead letters were deleted";
    fn overtaken(state_name: &str, key_hash: u64) = "overtaken:{state_name}:{key_hash:016x}", Destination, Moves,
        "The position of the newest event of a key that was delivered while the key had an open dead letter";
    fn dead_rows_from(state_name: &str, table: &str) = "dead_rows_from:{state_name}:{table}", Destination, Moves,
        "The position from which a table's dead statements without a key are joined by the later ones for their rows";
    fn fast_forwarded(state_name: &str) = "fast_forwarded:{state_name}", Destination, Moves,
        "Ranges of positions that `fast-forward` has settled";
    fn possibly_lost(state_name: &str) = "possibly_lost:{state_name}", Destination, Moves,
        "Ranges of positions that the destination may have lost";
    fn replica(destination: &str) = "replica:{destination}", Destination, Stays, "JSON: a replica's options";
    fn replica_progress(destination: &str) = "replica_progress:{destination}", Destination, Stays, "JSON: the progress of a replica's copy";
    fn replica_fence(destination: &str) = "replica_fence:{destination}", Destination, Stays,
        "Present once a replica's cutover has made the source's tables read-only: `\"unfinished\"`, and after its last step `true`";
    fn replica_max_backlog(destination: &str) = "replica_max_backlog:{destination}", Destination, Stays, "JSON: a replica's `max_backlog`";
    fn replica_recopy(destination: &str) = "replica_recopy:{destination}", Destination, Stays,
        "JSON: why a replica must copy its tables again";
    fn replica_round(destination: &str) = "replica_round:{destination}", Destination, Stays, "Present if a replica may round values";
    fn replica_time_zones(destination: &str) = "replica_time_zones:{destination}", Destination, Stays, "JSON: a replica's time zones";
    fn replica_member(destination: &str) = "replica_member:{destination}", Destination, Stays,
        "JSON: the file's name among the sources of shared tables";
    fn routes(destination: &str, lane: u32) = "routes:{destination}:{lane}", Lane, Moves,
        "JSON: the lane's filters, each with the positions that were settled under it";
    fn loss_check(destination: &str, lane: u32) = "loss_check:{destination}:{lane}", Lane, Stays,
        "The id of a command that waits for a relay to compare the lane with the destination's ledger";
    fn ledger_horizon(state_name: &str, lane: u32) = "ledger_horizon:{state_name}:{lane}", Lane, Moves,
        "JSON: how far the lane's records in the ledger may have been deleted";
}

/// The prefix of [`recurring`].
pub const RECURRING: &str = "recurring:";
/// The prefix of [`routes`].
pub const ROUTES: &str = "routes:";
/// The prefix of all rows that record when events were settled.
pub const RETAIN: &str = "retain:";
/// The prefix of [`retain_line`].
pub const RETAIN_LINES: &str = "retain:line:";
/// The prefix of all rows of imports.
pub const IMPORTS: &str = "import:";

/// The exclusive upper bound of the names that begin with `prefix`, which ends with a colon. In ASCII, `;` follows `:`.
#[must_use]
pub fn after(prefix: &str) -> String {
    format!("{};", prefix.trim_end_matches(':'))
}

/// The exclusive upper bound of the names of one destination's [`purged`] rows.
#[must_use]
pub fn after_purged(state_name: &str) -> String {
    after(&format!("purged:{state_name}:"))
}

/// Parses the destination and lane from the name of a [`routes`] row, given without its prefix.
#[must_use]
pub fn lane_of_routes(name_suffix: &str) -> Option<(&str, u32)> {
    let (destination, lane) = name_suffix.rsplit_once(':')?;
    Some((destination, lane.parse().ok()?))
}

/// Extracts the table from the name of an [`import_flags`] row.
#[must_use]
pub fn table_of_import_flags(name: &str) -> Option<&str> {
    name.strip_prefix("import:litepost_import_")?.strip_suffix("_fence")
}

/// Whether this is the name of an [`import_from`] row.
#[must_use]
pub fn is_import_from(name: &str) -> bool {
    name.starts_with("import:from:")
}
