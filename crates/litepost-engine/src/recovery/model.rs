//! Runs seeded histories of an outbox, two lanes and a ledger through [`super::decide`], with kills, backups and restores.
//!
//! No statement may be applied twice. Each one that survives must be applied in the order of its key, or be in doubt where the scenario
//! allows that. The stores are fakes. Not modelled: replays, changes of lanes, PostgreSQL's intake and restored destinations.

mod tables;
mod world;

use self::world::{DAY, HOUR, Outcome, World};

const HISTORIES: u64 = 400;
const SLOW: &[i64] = &[HOUR, DAY, 3 * DAY];

/// What happens between a backup and its restore.
#[derive(Clone, Copy)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
struct Scenario {
    /// The pauses that may occur, each after the backlog has drained.
    pauses: &'static [i64],
    /// From the crash to the restore.
    downtime: i64,
    is_in_place: bool,
    /// Whether a backup may be older than the last adoption.
    loses_adoptions: bool,
    /// Whether some relays keep no records, like earlier releases.
    breaks_records: bool,
    may_doubt: bool,
}

const LAGGING: Scenario = Scenario {
    pauses: &[0],
    downtime: 0,
    is_in_place: false,
    loses_adoptions: false,
    breaks_records: false,
    may_doubt: false,
};

fn history(scenario: Scenario, seed: u64) -> Outcome {
    let (mut world, mut since) = (World::new(seed), 0);
    for turn in 0..=world.below(4) {
        if turn == 0 || !scenario.loses_adoptions {
            world.drain();
            let steps = world.below(40);
            world.live(steps, SLOW);
            since = world.back_up();
        }
        for _ in 0..3 {
            if scenario.breaks_records {
                world.restart_with_or_without_records();
            }
            let steps = world.below(20);
            world.live(steps, scenario.pauses);
        }
        world.restore(since, scenario.downtime, scenario.is_in_place);
    }
    world.outcome()
}

/// Returns how many histories left an event in doubt.
fn check(scenario: Scenario) -> usize {
    let in_doubt = |seed: &u64| match history(scenario, *seed) {
        Outcome::Exact => false,
        Outcome::InDoubt if scenario.may_doubt => true,
        wrong => panic!("seed {seed}: {wrong:?}"),
    };
    (0..HISTORIES).filter(in_doubt).count()
}

#[test]
fn last_nights_backup_recovers_exactly() {
    check(Scenario { pauses: &[HOUR, 3 * HOUR], ..LAGGING });
}

mod system {
    use super::*;

    #[test]
    fn a_lagging_backup_recovers_exactly() {
        check(LAGGING);
    }

    #[test]
    fn a_restore_in_place_recovers_exactly() {
        check(Scenario { is_in_place: true, ..LAGGING });
    }

    #[test]
    fn a_restore_after_three_days_down_recovers_exactly() {
        check(Scenario { downtime: 3 * DAY, ..LAGGING });
    }

    #[test]
    fn a_backup_that_lacks_adoptions_recovers_exactly() {
        check(Scenario { loses_adoptions: true, ..LAGGING });
    }

    #[test]
    fn broken_records_leave_doubts_and_repeat_nothing() {
        assert!(check(Scenario { pauses: &[0, DAY], breaks_records: true, may_doubt: true, ..LAGGING }) > 0);
    }

    #[test]
    fn an_old_backup_leaves_doubts_and_repeats_nothing() {
        assert!(check(Scenario { pauses: SLOW, may_doubt: true, ..LAGGING }) > 0);
    }

    #[test]
    fn an_old_backup_in_place_leaves_doubts_and_repeats_nothing() {
        assert!(check(Scenario { pauses: SLOW, is_in_place: true, may_doubt: true, ..LAGGING }) > 0);
    }

    #[test]
    fn any_backup_repeats_nothing() {
        check(Scenario { pauses: SLOW, loses_adoptions: true, breaks_records: true, may_doubt: true, ..LAGGING });
    }
}
