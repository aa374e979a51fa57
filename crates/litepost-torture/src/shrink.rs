//! Finds a shorter plan that still fails (delta debugging).
//!
//! Called after a failure. Invariant: what is returned has failed itself; the search ends when its tries are used up.

use crate::plan::TorturePlan;

/// The shortest plan found that `fails`, with at most `tries` attempts. A plan without the faults that matter not.
pub fn shortest<E>(
    plan: &TorturePlan,
    tries: usize,
    mut fails: impl FnMut(&TorturePlan) -> Result<bool, E>,
) -> Result<TorturePlan, E> {
    let faults =
        shortest_list(&plan.faults, tries, |faults| fails(&TorturePlan { faults: faults.to_vec(), ..plan.clone() }))?;
    Ok(TorturePlan { faults, ..plan.clone() })
}

/// The shortest selection of `steps` found that `fails`, with at most `tries` attempts.
pub fn shortest_list<T: Clone, E>(
    steps: &[T],
    mut tries: usize,
    mut fails: impl FnMut(&[T]) -> Result<bool, E>,
) -> Result<Vec<T>, E> {
    let mut best = steps.to_vec();
    let mut pieces = 2;
    while best.len() > 1 && pieces <= best.len() {
        let size = best.len().div_ceil(pieces);
        let mut shorter = None;
        for at in (0..best.len()).step_by(size) {
            if tries == 0 {
                return Ok(best);
            }
            tries -= 1;
            let candidate = [&best[..at], &best[best.len().min(at + size)..]].concat();
            if fails(&candidate)? {
                shorter = Some(candidate);
                break;
            }
        }
        match shorter {
            Some(candidate) => {
                best = candidate;
                pieces = 2.max(pieces - 1);
            }
            None if size == 1 => break,
            None => pieces = (pieces * 2).min(best.len()),
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{FaultAction, FaultTargets, ScheduledFault};

    #[test]
    fn only_the_faults_that_matter_are_left() {
        let plan = TorturePlan::new(1, 2, 2, 60_000, FaultTargets::default());
        let matter = [plan.faults[5].clone(), plan.faults[40].clone()];
        let fails = |plan: &TorturePlan| Ok::<_, ()>(matter.iter().all(|fault| plan.faults.contains(fault)));
        assert_eq!(shortest(&plan, 1_000, fails).unwrap().faults, matter);
        let first = shortest(&plan, 1, fails).unwrap();
        assert!(fails(&first).unwrap(), "the search may end early, with a plan that fails");
        let one =
            TorturePlan { faults: vec![ScheduledFault { at_ms: 1, deed: FaultAction::LockOutbox { ms: 1 } }], ..plan };
        assert_eq!(shortest(&one, 10, |_| Ok::<_, ()>(true)).unwrap(), one);
    }
}
