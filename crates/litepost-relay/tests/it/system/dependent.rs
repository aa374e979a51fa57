//! A foreign key violation costs no attempt while an earlier event is held, in every SQL destination.

use crate::desk::Desk;
use crate::targets::Target;

async fn children_wait_for_a_held_parent(target: Target, lanes: u32) {
    target.sql("CREATE TABLE parent (id int PRIMARY KEY)");
    target.sql("CREATE TABLE stock (id int PRIMARY KEY, parent int, FOREIGN KEY (parent) REFERENCES parent (id))");
    let mut desk = Desk::new();
    target.config(&desk, &format!("lanes = {lanes}\nretry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}"));
    desk.statement("early", "INSERT INTO stock VALUES (0, 99)", &[]);
    desk.statement("parent", "INSERT INTO parent (id, added) VALUES (1, 1)", &[]);
    for id in 1..=6 {
        desk.statement(&format!("child {id}"), "INSERT INTO stock VALUES (?, 1)", &[id]);
    }
    desk.statement("late", "INSERT INTO stock VALUES (7, 99)", &[]);
    let relay = desk.start();
    let (held, dead) = (
        "SELECT count(*) FROM litepost_blocked WHERE attempts = 0 AND first_seq > 1",
        "SELECT coalesce(group_concat(seq, ' ' ORDER BY seq), '') FROM litepost_dead",
    );
    desk.until("all behind the parent are held", |d| d.number(held) == 8 && d.text(dead) == "1").await;
    target.sql("ALTER TABLE parent ADD COLUMN added int");
    desk.until("nothing waits", |d| d.number("SELECT total(waiting) > 0 FROM litepost_blocked") == 0).await;
    relay.stop().await;
    let letters = desk.text("SELECT coalesce(group_concat(seq || ': ' || error, char(10)), '') FROM litepost_dead");
    assert_eq!(target.rows("SELECT id FROM stock ORDER BY id"), "1 2 3 4 5 6", "dead letters:\n{letters}");
    assert_eq!(desk.text(dead), "1 9", "a wrong foreign key is still a dead letter");
    desk.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_depends_on_a_held_one_costs_no_attempt() {
    for target in Target::all() {
        children_wait_for_a_held_parent(target, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_held_row_may_be_in_another_lane() {
    children_wait_for_a_held_parent(Target::sqlite(), 3).await;
}
