//! RabbitMQ's resource alarms and full queues, behind a proxy that counts connections.

use std::time::Duration;

use litepost_testkit::conformance::{Desk, Duplicates, consume_with, judge};
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::VirtualHost;

use super::rabbitmq::{SCRIPT, consume, make, on_channel};

const ALARM: &str = "resource alarm (low on disk)";

fn desk_behind(proxy: &Proxy, server: &VirtualHost, keys: &str) -> Desk {
    let url = format!("amqp://guest:guest@127.0.0.1:{}/{}", proxy.port(), server.name());
    Desk::new("rabbitmq", &format!("concurrency = 1\n{keys}"), &format!("{{ url = '{url}', routing_key = 'q' }}"))
}

fn lane_error(desk: &Desk) -> String {
    desk.text("SELECT coalesce(max(state_error), '') FROM litepost_cursor")
}

fn wait_for_error(desk: &Desk, text: &str) {
    desk.until(text, |desk| lane_error(desk).contains(text));
}

#[test]
fn an_alarm_costs_a_connection_only_when_the_blocked_one_dies() {
    let mut server = VirtualHost::own();
    make(&server, "q");
    let proxy = Proxy::start(server.port());
    let mut desk = desk_behind(&proxy, &server, "timeout = '4s'");
    server.server().set_disk_alarm(true);
    desk.write_many(60, 3);

    let relay = desk.start();
    wait_for_error(&desk, ALARM);
    let connections = proxy.connections();

    // A new lease has a new sink, as after an operator command or in a file's next turn.
    let token = desk.number("UPDATE litepost_cursor SET owner = NULL, token = token + 1 RETURNING token");
    desk.until("the lane is leased again", |desk| desk.number("SELECT token FROM litepost_cursor") > token);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(proxy.connections(), connections);

    proxy.away(true);
    desk.until("the cut is noticed", |desk| !lane_error(desk).contains(ALARM));
    proxy.away(false);
    wait_for_error(&desk, ALARM);

    server.server().set_disk_alarm(false);
    desk.until_settled();
    relay.stop();
    assert_eq!(proxy.connections(), connections + 1);
    judge(desk.sent(), &consume(&server, "q"), Duplicates::Allowed).unwrap();
}

#[test]
fn a_full_queue_costs_no_connection() {
    let server = VirtualHost::shared();
    on_channel(
        &server,
        "channel.queue_declare('q', durable=True, arguments={'x-max-length': 10, 'x-overflow': 'reject-publish'})",
    );
    let proxy = Proxy::start(server.port());
    let mut desk = desk_behind(&proxy, &server, "");
    desk.write_many(18, 3);

    let relay = desk.start();
    wait_for_error(&desk, "may be full");
    let mut received = consume_with(SCRIPT, &[&server.url(), "take", "q"]);
    desk.until_settled();
    relay.stop();

    assert_eq!(proxy.connections(), 1);
    received.extend(consume(&server, "q"));
    judge(desk.sent(), &received, Duplicates::Never).unwrap();
}

/// The queue stays above 80% of its limit, so it goes on refusing the channel that filled it.
#[test]
fn a_quorum_queue_that_has_room_again_gets_the_refused_events() {
    let server = VirtualHost::shared();
    let arguments = "{'x-queue-type': 'quorum', 'x-max-length': 40, 'x-overflow': 'reject-publish'}";
    on_channel(&server, &format!("channel.queue_declare('q', durable=True, arguments={arguments})"));
    let proxy = Proxy::start(server.port());
    let mut desk = desk_behind(&proxy, &server, "");
    desk.write_many(45, 1);

    let relay = desk.start();
    wait_for_error(&desk, "may be full");
    on_channel(&server, "for _ in range(6): channel.basic_get('q', auto_ack=True)");
    desk.until_settled();
    relay.stop();

    assert_eq!(proxy.connections(), 1);
    judge(&desk.sent()[6..], &consume(&server, "q"), Duplicates::Never).unwrap();
}
