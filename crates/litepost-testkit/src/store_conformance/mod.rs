//! The suite that every store must pass. It uses only the traits of `litepost-store`.
//!
//! A store implements [`Harness`] and calls [`store_conformance!`](crate::store_conformance!) in its tests.

mod bulk;
mod cursors;
mod dead;
mod destinations;
mod fixture;
mod handover;
mod health;
mod leases;
mod log;
mod reads;
mod receipts;
mod reports;
mod retention;
mod routing;
mod scheduled;
mod settlement;

use litepost_store::Store;

/// One outbox, and what the store's traits cannot do to it. Dropping it deletes the outbox.
pub trait Harness {
    /// The store.
    fn store(&self) -> &dyn Store;

    /// Appends events in one transaction. They are in the log when this returns.
    fn enqueue(&self, events: &[Input]);

    /// Deletes events from the log, bypassing its guards.
    fn lose(&self, seqs: &[i64]);

    /// Sets `max_pending_bytes`.
    fn limit_pending_bytes(&self, bytes: i64);

    /// The rows of `litepost_unrouted`, taken or not.
    fn count_unrouted_records(&self) -> i64;

    /// Sets `retain_unrouted`.
    fn retain_unrouted(&self, retention: litepost_store::routing::UnroutedRetention);
}

/// Creates an empty, migrated outbox.
pub type Create = fn() -> Box<dyn Harness>;

/// An event to enqueue.
#[derive(Clone, Debug)]
pub struct Input {
    /// Its id; `None` for a generated one.
    pub id: Option<String>,
    /// Its topic.
    pub topic: String,
    /// Its key.
    pub key: String,
    /// Its payload, as text.
    pub payload: String,
    /// Its deduplication key.
    pub dedup_key: Option<&'static str>,
    /// Its creation time in milliseconds; `None` for now.
    pub created_at: Option<i64>,
}

impl Input {
    fn new(topic: &str, key: &str, payload: &str) -> Self {
        Self {
            id: None,
            topic: topic.into(),
            key: key.into(),
            payload: payload.into(),
            dedup_key: None,
            created_at: None,
        }
    }
}

/// Defines a `#[test]` for every case of the suite, given a [`Create`].
#[macro_export]
macro_rules! store_conformance {
    (@tests [$create:expr] $($module:ident::$case:ident,)*) => {
        $(#[test]
        fn $case() {
            $crate::store_conformance::run(stringify!($case), $create);
        })*
    };
    (@table [] $($module:ident::$case:ident,)*) => {
        const CASES: &[(&str, fn(Create))] = &[$((stringify!($case), $module::$case),)*];
    };
    (@cases $output:ident $arguments:tt) => {
        $crate::store_conformance! { @$output $arguments
            bulk::a_key_stays_held_until_its_oldest_dead_letter_is_put_back,
            bulk::an_interrupted_replay_in_order_continues_in_order,
            bulk::a_replay_in_order_is_refused_before_its_first_chunk,
            bulk::named_dead_letters_are_checked_first_and_changed_in_chunks,
            bulk::a_dry_run_predicts_the_limit_on_pending_bytes,
            cursors::only_pending_events_are_skipped_and_each_once,
            cursors::an_event_is_pending_only_in_its_own_lane,
            cursors::gaps_ahead_of_the_cursor_are_accepted,
            cursors::a_rewind_stays_within_the_log_and_keeps_the_counters_balanced,
            cursors::rewinding_a_ledger_needs_confirmation_and_starts_a_generation,
            cursors::fast_forward_counts_pending_events_as_delivered,
            cursors::a_new_epoch_leaves_no_cursor_beyond_the_log,
            cursors::lanes_change_within_limits_and_a_ledger_keeps_the_former_split,
            cursors::fast_forward_keeps_the_counts_of_dead_letters,
            cursors::a_rewind_delivers_a_replayed_event_once,
            cursors::accepting_a_loss_clears_the_confirmed_positions,
            dead::an_edit_changes_the_replay_and_not_the_dead_letter,
            dead::a_replay_repeats_the_event_for_one_destination,
            dead::only_resolved_dead_letters_are_purged_and_counted,
            dead::dead_letters_go_back_in_front_of_their_held_key,
            dead::a_dead_letter_that_holds_nothing_goes_ahead_of_blocked_events,
            dead::an_event_that_was_skipped_before_a_hold_stays_a_dead_letter,
            dead::dead_letters_are_put_back_after_pruning,
            dead::held_events_are_appended_again_when_a_settled_event_is_between,
            dead::priority_topics_are_put_back_in_their_own_lane,
            destinations::a_retry_makes_failed_keys_due_and_leaves_held_ones,
            destinations::a_rewind_keeps_a_key_held_only_behind_an_earlier_dead_letter,
            destinations::only_lost_events_are_applied_again,
            destinations::a_rename_moves_all_state_and_keeps_the_state_name,
            destinations::a_destination_is_forgotten_once_its_dead_letters_are_resolved,
            destinations::the_outlook_names_gaps_and_pauses,
            destinations::selectors_are_checked_against_the_stored_values,
            handover::a_held_lane_is_taken_only_by_force,
            handover::a_dead_holders_lease_can_be_outlasted_and_given_up_on,
            handover::a_silent_holder_is_replaced_and_a_live_one_is_waited_for,
            handover::a_lease_that_is_renewed_is_never_taken,
            handover::other_requests_stay_and_a_dry_run_requests_nothing,
            health::a_full_outbox_is_reported_for_its_slowest_destination,
            health::a_request_is_reported_while_its_lane_is_held,
            health::a_lane_without_an_owner_is_reported_after_a_lease_time,
            leases::registering_is_idempotent_and_another_number_of_lanes_is_refused,
            leases::a_lease_is_taken_over_only_when_its_heartbeat_has_stopped,
            leases::a_holder_reacquires_its_own_lane_at_once,
            leases::one_of_several_simultaneous_takeovers_wins,
            leases::released_and_superseded_leases_write_nothing,
            leases::acquiring_respects_heartbeats_requests_and_pauses,
            leases::a_report_that_the_handler_cannot_start_allows_a_request_under_that_lease_only,
            leases::relays_request_one_lane_at_a_time_until_their_shares_are_equal,
            log::reads_end_at_the_limits_and_leave_nothing_out,
            log::another_connections_commit_changes_the_data_version,
            log::pruning_keeps_pending_and_retained_events_and_the_newest,
            log::blocked_events_stay_readable_after_pruning,
            log::pruning_does_not_end_a_deduplication_window,
            reads::status_counts_events_in_every_state,
            reads::a_snapshot_ignores_later_commits,
            reads::locate_reports_every_state,
            reads::locate_scans_for_ids_without_a_time,
            reads::locate_finds_a_pruned_event_among_the_dead_letters,
            reads::verify_passes_before_and_after_pruning,
            reads::verify_reports_counters_that_do_not_reconcile,
            reads::search_pages_backwards,
            reads::a_truncated_payload_ends_at_a_character,
            reads::blocked_and_scheduled_events_are_paged,
            reads::dead_letters_are_filtered_and_grouped,
            reads::unrouted_events_are_counted_and_paged,
            reads::verify_reports_lost_events,
            receipts::receipts_grow_for_an_hour_limit_pruning_and_expire_except_the_last,
            reports::a_pause_lasts_until_the_same_scope_is_resumed,
            reports::progress_separates_retries_from_held_and_scheduled_events,
            reports::a_journey_follows_from_the_stored_state,
            reports::an_external_action_is_recorded,
            reports::registrations_are_replaced_and_bounded_and_exited_relays_removed,
            retention::retention_counts_from_the_last_destination_while_events_keep_coming,
            retention::retention_starts_again_after_a_rewind,
            retention::blocked_events_are_retained_from_their_own_settlement,
            routing::a_wider_filter_queues_unrouted_events_before_the_settled_ones,
            routing::unrouted_events_are_deleted_when_their_retention_ends,
            routing::by_default_only_taken_events_expire,
            routing::what_a_ledger_applied_under_the_old_filter_is_remembered,
            routing::pruning_sets_aside_exactly_the_events_of_blocked_lines,
            routing::pruning_stops_at_a_blocked_line_while_a_gap_follows,
            routing::closed_routes_still_show_what_a_destination_has_taken,
            routing::a_destination_starts_where_it_is_told,
            scheduled::a_lane_loads_scheduled_events_by_due_time_and_by_position,
            scheduled::forgetting_many_scheduled_events_takes_several_transactions,
            scheduled::an_interrupted_change_of_lanes_is_finished_or_undone,
            settlement::a_settlement_is_refused_if_its_witness_is_not_in_the_log,
            settlement::a_lost_lease_writes_nothing_and_harms_no_other,
            settlement::what_was_settled_is_loaded_again,
            settlement::a_scheduled_event_ages_only_from_its_due_time,
            settlement::only_the_named_key_is_released,
            settlement::a_settlement_updates_all_counters_and_removes_used_skip_marks,
            settlement::a_lane_is_loaded_with_operator_decisions_and_former_splits,
            settlement::adding_a_ledger_clears_the_confirmed_positions_of_that_destination,
        }
    };
    ($create:expr) => {
        $crate::store_conformance!(@cases tests [$create]);
    };
}

// A case that is missing from the list is reported as dead code.
store_conformance!(@cases table []);

/// Runs one case.
#[doc(hidden)]
pub fn run(name: &str, create: Create) {
    CASES.iter().find(|case| case.0 == name).unwrap().1(create);
}
