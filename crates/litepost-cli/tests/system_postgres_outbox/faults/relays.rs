//! Relays that are killed and frozen.

use litepost_testkit::cli::Relay;
use litepost_testkit::{until, until_transient};

use super::bank::Bank;
use super::producers::{Producers, Random};
use super::setting;

/// The lock that every change of the delivery state takes.
const STATE_LOCK: &str = "SELECT pg_advisory_xact_lock(1819308917, 'litepost_cursor'::regclass::oid::int)";

#[test]
fn three_relays_are_killed_and_frozen_at_random() {
    let seed = setting("LITEPOST_FAULT_SEED", 34);
    println!("LITEPOST_FAULT_SEED={seed}");
    let (bank, mut random) = (Bank::start(), Random(seed));
    let mut relays = bank.relays::<3>();
    let producers = Producers::start(bank.shop.url());
    bank.keeps_flowing();
    for _ in 0..litepost_testkit::sized(8, 14) {
        let chosen = random.below(3);
        match random.below(3) {
            0 => {
                relays[chosen].signal("KILL");
                relays[chosen] = bank.shop.relay();
            }
            1 => relays[chosen].signal("STOP"),
            _ => relays.iter().for_each(|relay| relay.signal("CONT")),
        }
        // Part of the fault: some freezes end within the lease, and some after it.
        std::thread::sleep(std::time::Duration::from_millis(random.below(1_100) as u64));
    }
    for relay in &relays {
        relay.signal("CONT");
    }
    bank.keeps_flowing();
    assert_eq!(producers.stop(), 0);
    bank.check();
}

#[test]
fn others_take_over_from_a_relay_that_is_frozen_while_it_holds_the_sequencer() {
    let bank = Bank::start();
    let [first] = bank.relays();
    let producers = Producers::start(bank.shop.url());
    bank.keeps_flowing();
    let holder = || bank.shop.sql("SELECT holder::json ->> 'pid' FROM litepost_head");
    first.signal("STOP");
    assert_eq!(holder(), first.id().to_string());

    let others = bank.relays::<2>();
    bank.keeps_flowing();
    assert!(others.iter().any(|relay| holder() == relay.id().to_string()));

    // It wakes with old tokens, and then has to do all the work again.
    first.signal("CONT");
    bank.keeps_flowing();
    drop(others);
    bank.keeps_flowing();
    assert_eq!(producers.stop(), 0);
    bank.check();
}

#[test]
fn others_continue_while_a_relay_is_frozen_inside_a_transaction() {
    let mut bank = Bank::start();
    let others = bank.relays::<2>();
    let producers = Producers::start(bank.shop.url());
    bank.keeps_flowing();

    let frozen = start_and_freeze_with_the_state_lock(&mut bank);
    let head = bank.shop.sql("SELECT seq FROM litepost_head");
    let saved = format!("SELECT min(acked) > {head} FROM litepost_cursor");
    until("the others save their progress", || bank.shop.sql(&saved) == "t");
    bank.keeps_flowing();
    frozen.signal("CONT");
    drop(others);
    bank.keeps_flowing();
    assert_eq!(producers.stop(), 0);
    bank.check();
}

/// Steps a new relay from one use of the lock to the next, until the server waits for it inside a transaction.
fn start_and_freeze_with_the_state_lock(bank: &mut Bank) -> Relay {
    let (gate, observer) = (bank.session(), bank.session());
    let has = |condition: &str| {
        let locks =
            "pg_stat_activity JOIN pg_locks USING (pid) WHERE application_name = 'frozen' AND locktype = 'advisory'";
        !observer.run(&format!("SELECT FROM {locks} AND classid = 1819308917 AND {condition}")).is_empty()
    };
    gate.run(&format!("BEGIN; {STATE_LOCK}"));

    let url = bank.shop.url().to_owned();
    bank.shop.set_url(format!("{url}?application_name=frozen"));
    let mut relay = bank.shop.relay();
    bank.shop.set_url(url);

    relay.until("the relay is frozen with the lock", |relay| {
        until_transient("it waits for the lock", || has("NOT granted"));
        relay.signal("STOP");
        gate.run("COMMIT");
        until_transient("its statement ends", || !has("state = 'active'"));
        let holds = has("granted AND state = 'idle in transaction'");
        if !holds {
            gate.run(&format!("BEGIN; {STATE_LOCK}"));
            relay.signal("CONT");
        }
        holds
    });
    relay
}
