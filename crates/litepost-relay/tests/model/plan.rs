//! The steps of a run, and how a seed chooses them.
//!
//! Invariant: any list of steps is a valid plan, because a step that does not apply is left out. So a plan can be shrunk.

use litepost_core::Ordering;
use litepost_torture::SeededRng;

use crate::layout::SHARING;

/// The topics, which are also the tables of SQL destinations.
pub(crate) const TOPICS: [&str; 3] = ["a", "b", "c"];
/// The number of keys. The key `KEYS` stands for none.
pub(crate) const KEYS: usize = 3;
/// The number of destinations. See [`crate::layout`] for their kinds.
pub(crate) const SLOTS: usize = 6;

/// What is special about an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Plain,
    RolledBack,
    /// Due in a moment.
    Soon,
    /// Due next month.
    Later,
    /// Expires in a moment.
    Expiring,
    /// All such events of a topic share a `dedup_key`.
    Duplicate,
    Versioned,
}

/// What happens to an event that is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnReject {
    Retry,
    DeadLetter,
    Hold,
}

/// One step. Numbers are a destination, a topic and a key, in that order, as far as the step has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Write(usize, usize, Kind),
    /// Cancels the newest event that is due next month.
    Cancel,
    /// Writes six events of a topic that are due in a moment, and cancels those whose bits are set.
    Reminders(usize, usize),
    // Relays
    Drain,
    Start,
    Stop,
    Kill,
    /// A relay delivers without saving its cursors, and is killed.
    Crash,
    /// As `Crash`, but only once the destination's receiver has this many events.
    CrashAfter(usize, usize),
    /// The running relays are frozen while another one takes over.
    Freeze,
    Wait,
    Prune,
    /// The relays are killed, and another server takes over. It may lag by one drain.
    Failover(bool),
    // Destinations
    Reject(usize, usize),
    Outage(usize),
    LoseAnswer(usize),
    Slow(usize),
    Repair,
    // Operators
    Pause(usize),
    PauseKey(usize, usize),
    PauseTopic(usize, usize),
    Resume,
    Retry(usize),
    Skip(usize, usize),
    Replay(usize),
    /// For the key 1, the first dead letter also gets other headers, so that the held events are appended again.
    ReplayInOrder(usize, usize),
    /// Replays one dead letter with other headers.
    Edit(usize),
    Discard(usize),
    /// Starts a new epoch, after the relays have stopped.
    Adopt,
    /// Starts a new epoch in which the destination's pending events count as delivered.
    FastForward(usize),
    Rewind(usize),
    /// Copies a SQL destination's database.
    BackUp(usize),
    /// Restores its last copy, or else empties it, ledger included. Then accepts the loss.
    AcceptLoss(usize),
    /// The same, but applies again what it lacks. If that is refused, the loss is accepted.
    ReapplyLost(usize),
    Rename(usize),
    Forget(usize),
    // Configuration
    /// When the destination is added, it will have the name of a forgotten one.
    ReuseName(usize),
    Add(usize, usize),
    AddFromNow(usize, usize),
    Drop(usize, usize),
    /// Moves a topic from the first destination to the second.
    Move(usize, usize, usize),
    Remove(usize),
    /// Removes the first destination and gives its topics to the second.
    Replace(usize, usize),
    /// Renames a sink in the configuration alone.
    NewName(usize),
    /// Rolls that back.
    OldName(usize),
    Lanes(usize, u32),
    Order(usize, Ordering),
    Priority(usize, usize),
}

/// A run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Whether delivered events stay in the log.
    pub(crate) retain: bool,
    /// Whether sinks have `start = "continue"`, and each its own address. Those that share a receiver here still do.
    pub(crate) continues: bool,
    pub(crate) on_reject: OnReject,
    pub(crate) steps: Vec<Step>,
}

impl Plan {
    /// A plan with the default settings.
    pub(crate) fn of(steps: &[Step]) -> Self {
        Self { retain: false, continues: false, on_reject: OnReject::Retry, steps: steps.to_vec() }
    }

    pub(crate) fn random(seed: u64) -> Self {
        let mut choice = Choice { chance: SeededRng(seed), slots: Vec::new(), topics: 0 };
        // Few destinations and topics, so that the steps meet each other.
        let casts: [&[usize]; 6] = [&[0, 1], &[0, 1, 2], &[3, 4], &[0, 3, 4], &[0, 3, 5], &[0, 1, 3, 4, 5]];
        (choice.slots, choice.topics) = (choice.one_of(&casts).to_vec(), 2 + choice.below(2));
        let (mut steps, mut after) = (Vec::new(), Choice { chance: SeededRng(!seed), slots: Vec::new(), topics: 0 });
        for _ in 0..=choice.below(4) {
            steps.push(Step::Add(choice.slot(), choice.topic()));
        }
        steps.push(Step::Drain);
        for _ in 0..20 + choice.below(25) {
            let step = choice.step();
            // Often enough, a crash comes between some events and a change.
            if matches!(step, Step::Add(..) | Step::Move(..) | Step::Lanes(..)) && choice.below(4) == 0 {
                steps.extend((0..6).map(|_| Step::Write(choice.topic(), choice.below(KEYS), Kind::Plain)));
                steps.push(Step::Crash);
            }
            steps.push(step);
            // A ledger is then ahead of the cursors.
            if matches!(step, Step::Crash | Step::Write(..))
                && after.below(if step == Step::Crash { 2 } else { 12 }) == 0
            {
                let lags = Step::Failover(true);
                steps.extend(after.one_of::<&[Step]>(&[
                    &[Step::Failover(false)],
                    &[lags],
                    &[lags, Step::Adopt],
                    &[Step::Adopt],
                ]));
            }
        }
        let on_reject = choice.one_of(&[OnReject::Retry, OnReject::Retry, OnReject::DeadLetter, OnReject::Hold]);
        let plan = Self { retain: choice.below(3) == 0, continues: false, on_reject, steps };
        if seed % 4 == 3 { plan.with_moves(&mut choice) } else { plan }
    }

    /// One SQL destination that is often restored while keys are blocked, and that changes its name, lanes, topics and epoch.
    pub(crate) fn with_restores(seed: u64) -> Self {
        use Step::{
            Add, BackUp, Crash, Drain, Lanes, LoseAnswer, PauseKey, ReapplyLost, Reject, Repair, Resume, Write,
        };
        let (mut choice, mut steps) =
            (Choice { chance: SeededRng(seed), slots: vec![5], topics: 1 }, vec![Add(5, 0), Drain]);
        for _ in 0..14 + choice.below(10) {
            let (key, lanes) = (choice.below(KEYS), choice.one_of(&[1, 2, 3]));
            steps.extend((0..choice.below(4)).map(|_| Write(0, choice.below(KEYS + 1), Kind::Plain)));
            steps.extend(choice.one_of::<&[Step]>(&[
                &[Reject(5, key), Write(0, key, Kind::Plain), Drain, BackUp(5)],
                &[PauseKey(5, key), Write(0, key, Kind::Plain), Drain, BackUp(5)],
                &[Write(0, key, Kind::Soon), Drain],
                &[Repair, Resume, Step::Wait, Drain],
                &[Repair, Resume, Step::Wait, Crash],
                &[Repair, Step::ReplayInOrder(5, key), LoseAnswer(5), Drain],
                &[Lanes(5, lanes), Drain],
                &[Step::Rename(5), Step::Prune, Drain],
                &[Drain, Step::Adopt, Drain],
                &[Write(1, key, Kind::Plain), Write(0, key, Kind::Plain), Drain, BackUp(5), Add(5, 1), Drain],
                &[Drain, ReapplyLost(5)],
                &[Repair, Resume, Step::Wait, Drain, ReapplyLost(5)],
            ]));
        }
        let on_reject = choice.one_of(&[OnReject::Retry, OnReject::Retry, OnReject::DeadLetter, OnReject::Hold]);
        Self { retain: true, continues: false, on_reject, steps }
    }

    /// Sinks with one receiver that are renamed, split and rolled back. No relay is killed, so nothing may repeat.
    pub(crate) fn with_edits(seed: u64) -> Self {
        use Step::{Add, Drain, Move, NewName, OldName, Reject, Repair, Replace, Start, Write};
        let mut choice = Choice { chance: SeededRng(seed), slots: SHARING.to_vec(), topics: 3 };
        let mut steps = vec![Add(0, 0), Add(0, 1), Add(0, 2), Add(1, 0), Drain];
        let (mut owners, mut undo) = ([0; 3], Vec::new());
        for _ in 0..5 + choice.below(4) {
            let (topic, key) = (choice.topic(), choice.below(KEYS));
            let (from, to) = (owners[topic], choice.slot_besides(owners[topic]));
            steps.push(choice.one_of(&[Reject(from, key), Repair, Repair, Step::PauseKey(from, key), Step::Resume]));
            for _ in 0..2 + choice.below(4) {
                let kind = choice.one_of(&[Kind::Plain, Kind::Plain, Kind::Plain, Kind::Soon, Kind::Later]);
                steps.push(Write(choice.topic(), choice.below(KEYS + 1), kind));
            }
            steps.extend(choice.one_of::<&[Step]>(&[
                &[],
                &[Drain],
                &[Drain, Step::Prune],
                &[Drain, Repair, Step::Replay(from)],
                &[Step::Lanes(from, 2), Drain],
                &[Drain, Start, Write(topic, key, Kind::Plain)],
                &[Drain, Start, Start, Write(topic, key, Kind::Plain)],
            ]));
            let (before, other) = (owners, choice.slot_besides(from));
            let (edit, rollback) = match (choice.below(5), undo.pop()) {
                (0 | 1, Some((earlier, rollback))) => {
                    owners = earlier;
                    steps.extend(rollback);
                    continue;
                }
                (0 | 2, _) => (vec![NewName(from)], vec![OldName(from)]),
                (1 | 3, _) => {
                    owners[topic] = to;
                    let back = if before.contains(&to) { Move(to, from, topic) } else { Replace(to, from) };
                    (vec![Move(from, to, topic)], vec![back])
                }
                // The old name disappears.
                _ => {
                    owners = before.map(|owner| if owner == from { other } else { owner });
                    owners[topic] = to;
                    let moved = (0..3).filter(|topic| before[*topic] == from);
                    let back = moved.map(|topic| Move(owners[topic], from, topic)).collect();
                    (vec![Move(from, to, topic), Replace(from, other)], back)
                }
            };
            steps.extend(edit);
            undo.push((before, rollback));
        }
        let on_reject = choice.one_of(&[OnReject::Retry, OnReject::Retry, OnReject::DeadLetter, OnReject::Hold]);
        Self { retain: choice.below(4) != 0, continues: false, on_reject, steps }
    }

    /// As [`Plan::with_edits`], between sinks that only `start = "continue"` relates. Some stay removed while others are pruned.
    pub(crate) fn with_successors(seed: u64) -> Self {
        let (mut plan, mut chance) = (Self { continues: true, ..Self::with_edits(seed) }, SeededRng(!seed));
        let pruned = [Step::Write(2, 0, Kind::Plain), Step::Write(1, 1, Kind::Plain), Step::Drain, Step::Prune];
        let after = |step| if matches!(step, Step::Replace(..)) && chance.below(2) == 0 { &pruned[..] } else { &[] };
        let insertions: Vec<_> = plan.steps.iter().copied().map(after).collect();
        plan.steps = plan.steps.iter().zip(insertions).flat_map(|(step, more)| [&[*step], more].concat()).collect();
        plan
    }

    /// A SQL destination with a paused key and a pending replay changes its lanes, drops a table, and regains it before a kill.
    pub(crate) fn with_regained_table(seed: u64) -> Self {
        use Step::{Add, Crash, Drain, Kill, Lanes, PauseKey, Reject, Repair, ReplayInOrder, Start, Wait, Write};
        let mut choice = Choice { chance: SeededRng(seed), slots: vec![5], topics: 2 };
        let (key, table, mut steps) = (choice.below(KEYS), choice.topic(), vec![Add(5, 0), Add(5, 1), Drain]);
        let rejected = choice.one_of(&[key, key, (key + 1) % KEYS]);
        steps.extend([Reject(5, rejected), Write(choice.topic(), rejected, Kind::Plain), Drain, Repair]);
        for step in [PauseKey(5, key), Step::Replay(5), Lanes(5, choice.one_of(&[2, 3])), Step::Drop(5, table)] {
            steps.push(step);
            steps.extend((0..=choice.below(3)).map(|_| Write(choice.topic(), key, Kind::Plain)));
            steps.extend(choice.one_of::<&[Step]>(&[&[Drain], &[Drain], &[Start], &[Drain, Step::Prune], &[]]));
        }
        steps.push(ReplayInOrder(5, rejected));
        steps.extend(choice.one_of::<&[Step]>(&[&[], &[Start], &[Drain]]));
        steps.push(Add(5, table));
        steps.extend(choice.one_of::<&[Step]>(&[&[Kill], &[Start, Kill], &[Wait, Kill], &[Crash]]));
        steps.extend([Write(table, key, Kind::Plain), Step::Resume, Drain]);
        let on_reject = choice.one_of(&[OnReject::DeadLetter, OnReject::Hold]);
        Self { retain: choice.below(2) == 0, on_reject, ..Self::of(&steps) }
    }

    /// Replaces the first half of the steps with a topic that passes through several destinations.
    fn with_moves(mut self, choice: &mut Choice) -> Self {
        use Step::{Add, Crash, Drain, Forget, Move, Pause, Prune, Reject, Remove, Repair, Replace, ReuseName, Write};
        choice.slots = choice.one_of(&[[0, 1, 2], [3, 4, 5], [3, 4, 5]]).to_vec();
        let mut from = choice.slot();
        let mut steps = vec![Add(from, 0), Add(choice.one_of(&[0, 3]), 1), Drain];
        for _ in 0..2 + choice.below(2) {
            let (to, key) = (choice.slot_besides(from), choice.below(KEYS));
            let writes =
                [Write(0, key, Kind::Plain), Write(0, key, Kind::Plain), Write(0, choice.below(KEYS), Kind::Plain)];
            steps.push(choice.one_of(&[Reject(from, key), Reject(from, key), Pause(from), Repair, Repair]));
            steps.extend(writes);
            steps.extend([choice.one_of(&[Drain, Drain, Crash]), choice.one_of(&[Prune, Repair]), ReuseName(to)]);
            let other = choice.slot_besides(from);
            steps.extend(choice.one_of::<&[Step]>(&[
                &[Move(from, to, 0)],
                &[Move(from, to, 0), Drain],
                &[Replace(from, to), Drain, Forget(from)],
                &[Remove(from), Forget(from), ReuseName(other), Add(other, 2), Drain, Add(to, 0)],
            ]));
            from = to;
        }
        self.steps.splice(..self.steps.len() / 2, steps);
        self.on_reject = choice.one_of(&[self.on_reject, OnReject::Hold]);
        self.retain = choice.below(2) == 0;
        self
    }
}

struct Choice {
    chance: SeededRng,
    slots: Vec<usize>,
    topics: usize,
}

impl Choice {
    fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.chance.below(n as u64)).unwrap()
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn slot(&mut self) -> usize {
        self.one_of(&self.slots.clone())
    }

    fn slot_besides(&mut self, slot: usize) -> usize {
        let others: Vec<usize> = self.slots.iter().copied().filter(|other| *other != slot).collect();
        self.one_of(&others)
    }

    fn topic(&mut self) -> usize {
        self.below(self.topics)
    }

    fn step(&mut self) -> Step {
        use Step::{Add, AddFromNow, Crash, Discard, Drain, Drop, Forget, Freeze, Kill, Lanes, LoseAnswer};
        use Step::{Move, Order, Outage, Pause, PauseKey, PauseTopic, Priority, Prune, Reject, Remove, Rename, Repair};
        use Step::{Replace, Replay, ReplayInOrder, Resume, Retry, Rewind, Skip, Slow, Start, Stop, Wait, Write};
        let (d, other, topic, key) = (self.slot(), self.slot(), self.topic(), self.below(KEYS));
        let special = [Kind::RolledBack, Kind::Soon, Kind::Later, Kind::Later, Kind::Expiring, Kind::Versioned];
        match self.below(100) {
            0..23 => Write(topic, self.below(KEYS + 1), Kind::Plain),
            23..25 => Step::Reminders(topic, self.below(1 << 6)),
            25..27 => self.one_of(&[Step::FastForward(d), Step::AcceptLoss(5), Step::ReapplyLost(5)]),
            27..36 => Write(topic, key, self.one_of(&special)),
            36 => Write(topic, key, self.one_of(&[Kind::Duplicate, Kind::Plain])),
            37..53 => self.one_of(&[Drain, Drain, Drain, Drain, Crash, Crash, Start, Start, Stop, Kill, Freeze]),
            53..58 => self.one_of(&[Prune, Prune, Prune, Wait, Step::Cancel]),
            58..66 => self.one_of(&[Reject(d, key), Reject(d, key), Outage(d), LoseAnswer(d), Slow(d), Repair]),
            66..73 => self.one_of(&[Pause(d), Pause(d), PauseKey(d, key), PauseTopic(d, topic), Resume]),
            73..77 => self.one_of(&[Retry(d), Skip(d, key), Replay(d), ReplayInOrder(d, key), Discard(d), Rewind(d)]),
            77 => self.one_of(&[Step::Edit(d), Step::Adopt]),
            78..87 => self.one_of(&[Add(d, topic), Add(d, topic), Add(d, topic), AddFromNow(d, topic), Drop(d, topic)]),
            87..92 => Move(d, other, topic),
            92..96 => self.one_of(&[Remove(d), Replace(d, other), Replace(d, other), Forget(d), Forget(d), Rename(d)]),
            _ => {
                let ordering = self.one_of(&[Ordering::Key, Ordering::Strict, Ordering::None]);
                self.one_of(&[Lanes(d, 1), Lanes(d, 2), Lanes(d, 3), Order(d, ordering), Priority(d, topic)])
            }
        }
    }
}
