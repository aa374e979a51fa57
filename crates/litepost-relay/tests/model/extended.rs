//! The long searches. `cargo xtask model` runs them with other seeds.

use crate::plan::Kind::Later;
use crate::plan::Plan;
use crate::plan::Step::{Add, Crash, Drain, Forget, Lanes, Prune, Replace, Write};
use crate::search;
use crate::statements::StatementPlan;

#[test]
fn search_random_plans_in_sqlite() {
    search(Plan::random, 60, None);
}

#[test]
fn search_restore_plans_in_sqlite() {
    search(Plan::with_restores, 8, None);
}

#[test]
#[cfg(feature = "postgres")]
fn search_random_plans_in_postgres() {
    search(Plan::random, 8, Some(&crate::postgres()));
}

#[test]
#[cfg(feature = "postgres")]
fn search_restore_plans_in_postgres() {
    search(Plan::with_restores, 2, Some(&crate::postgres()));
}

#[test]
fn search_edit_plans_in_sqlite() {
    search(Plan::with_edits, 16, None);
}

#[test]
#[cfg(feature = "postgres")]
fn search_edit_plans_in_postgres() {
    search(Plan::with_edits, 4, Some(&crate::postgres()));
}

#[test]
fn search_successor_plans_in_sqlite() {
    search(Plan::with_successors, 16, None);
}

#[test]
#[cfg(feature = "postgres")]
fn search_successor_plans_in_postgres() {
    search(Plan::with_successors, 4, Some(&crate::postgres()));
}

#[test]
fn search_regain_plans_in_sqlite() {
    search(Plan::with_regained_table, 8, None);
}

#[test]
#[cfg(feature = "postgres")]
fn search_regain_plans_in_postgres() {
    search(Plan::with_regained_table, 4, Some(&crate::postgres()));
}

#[test]
fn search_statement_plans_in_sqlite() {
    search(StatementPlan::random, 40, None);
}

#[test]
#[cfg(feature = "postgres")]
fn search_statement_plans_in_postgres() {
    search(StatementPlan::random, 8, Some(&crate::postgres()));
}

/// With over 1,000 scheduled events, lanes change and a destination is forgotten in several transactions.
#[test]
fn many_scheduled_events_survive_a_kill_during_a_change_of_lanes_and_a_replacement() {
    let changes = [Drain, Prune, Lanes(0, 3), Crash, Drain, Replace(0, 1), Forget(0), Prune];
    crate::run(&Plan::of(&[&[Add(0, 0)][..], &vec![Write(0, 0, Later); 1_100], &changes].concat()), None);
}
