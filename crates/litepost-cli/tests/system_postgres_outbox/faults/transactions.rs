//! Transactions that commit out of order or stay open.

use std::time::Duration;

use litepost_testkit::until;

use super::bank::Bank;
use super::producers::Producers;
use super::setting;

#[test]
fn transactions_that_commit_in_reverse_order_are_all_delivered() {
    let bank = Bank::start();
    let _relays = bank.relays::<2>();
    let sessions = [1, 2, 3, 4].map(|account| {
        let session = bank.session();
        session.run(&format!("BEGIN; SELECT post({account})"));
        session
    });
    let arrived = |count| until("the commit arrives", || bank.applied().len() >= count && bank.filed().len() >= count);

    sessions[3].run("COMMIT");
    arrived(1);
    sessions[2].run("ROLLBACK");
    sessions[1].run("SAVEPOINT s; SELECT post(2, 'undone'); ROLLBACK TO s; SAVEPOINT t; SELECT post(2); COMMIT");
    arrived(3);
    // The oldest transaction continues a key of one that began after it.
    sessions[0].run("SELECT post(4); COMMIT");

    bank.check();
    assert_eq!(bank.filed(), [(4, 1), (2, 1), (2, 2), (1, 1), (4, 2)].map(|(account, n)| (account, n, String::new())));
}

#[test]
fn an_open_transaction_delays_only_its_own_event() {
    let bank = Bank::start();
    let _relays = bank.relays::<2>();
    let open = bank.session();
    open.run("BEGIN; SELECT post(100)");
    let producers = Producers::start(bank.shop.url());
    let ended = format!("SELECT WHERE clock_timestamp() > now() + '{} s'", setting("LITEPOST_OPEN_SECONDS", 2));
    loop {
        bank.keeps_flowing();
        if !open.run(&ended).is_empty() {
            break;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_eq!(producers.stop(), 0);
    bank.check();

    open.run("COMMIT");
    bank.check();
    assert_eq!(bank.applied().pop(), Some((100, 1, String::new())));
}
