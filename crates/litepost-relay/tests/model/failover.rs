//! Replaces the outbox's server. A PostgreSQL outbox resumes by itself; a SQLite one is adopted, as after a restore.

use litepost_relay::relay::{DrainOutcome, RunReport};

use crate::plan::Step;
use crate::world::World;

/// With `lags`, the new server has every event, but knows nothing of one more drain on the old one.
pub(crate) fn fail_over(world: &mut World<'_>, lags: bool) {
    world.take(Step::Kill);
    // The model cannot take back a change of the configuration.
    if lags && world.is_confirmed {
        world.outbox.save_standby();
        world.take(Step::Drain);
        world.outbox.promote_standby();
        (world.oracle.may_repeat, world.oracle.may_stop) = (true, true);
    }
    if !world.outbox.change_server() {
        adopt(world);
    }
}

/// Adopts the outbox if a destination has stopped because a failover lost the record of a failed event.
pub(crate) fn adopt_if_stopped(world: &mut World<'_>, report: &RunReport) {
    let is_stop = |error: &str| error.contains("missing from the outbox");
    if report
        .lanes
        .iter()
        .any(|lane| matches!(&lane.drained, DrainOutcome::Unavailable { error } if is_stop(&error.encode())))
    {
        assert!(world.oracle.may_stop, "stopped although nothing was lost: {report:?}");
        adopt(world);
    }
}

/// No relay may be running.
pub(crate) fn adopt(world: &mut World<'_>) {
    world.operator.borrow_mut().adopt().unwrap();
    world.oracle.has_new_epoch = true;
}
