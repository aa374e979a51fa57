//! The slower searches, and the plans that need PostgreSQL.

mod regressions;

use crate::plan::Plan;

#[test]
fn search_random_plans() {
    crate::search(Plan::random, 2, Some(&crate::postgres()));
}

#[test]
fn search_edit_plans() {
    crate::search(Plan::with_edits, 2, Some(&crate::postgres()));
}

#[test]
fn search_restore_plans_in_sqlite() {
    crate::search(Plan::with_restores, 2, None);
}

#[test]
fn search_edit_plans_in_sqlite() {
    crate::search(Plan::with_edits, 4, None);
}
