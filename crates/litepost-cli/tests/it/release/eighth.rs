//! What 0.1.7 first stored: whether a cutover has finished.
//!
//! `tests/release/record-0.1.7.sh` shows what each installation holds.

use litepost_testkit::cli::Project;

use super::installation;

fn is_finished(project: &Project) -> bool {
    let status = project.json(&["status", "--database", "shop.db"]);
    let replica = &status["destinations"][0];
    assert_ne!(replica["cut_over"], replica["cutover_unfinished"], "{status}");
    replica["cut_over"] == true
}

#[test]
fn a_finished_cutover_stays_finished() {
    assert!(is_finished(&installation("0.1.7/finished-cutover")));
}

#[test]
fn an_unfinished_cutover_keeps_the_source_read_only_and_can_be_finished() {
    let project = installation("0.1.7/unfinished-cutover");
    assert!(!is_finished(&project));
    assert!(project.database("shop.db").execute_batch("INSERT INTO orders VALUES (3, 30)").is_err());

    project.good(&["replicate", "shop.db", "copy.db", "--name", "copy", "--cutover"]);

    assert!(is_finished(&project));
    assert_eq!(project.column::<i64>("copy.db", "SELECT total FROM orders ORDER BY id"), [10, 20]);
}
