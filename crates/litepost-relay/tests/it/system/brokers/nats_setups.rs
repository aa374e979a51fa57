//! NATS setups in which an acknowledgement may prove nothing, or the JetStream API cannot be used.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Once};

use litepost::NewEvent;
use litepost_relay::relay::DrainOutcome;
use litepost_testkit::conformance::{Desk, Duplicates, consume_with, judge};
use litepost_testkit::servers::{Nats, free_port};
use litepost_testkit::until;

use super::nats::{CONSUMER, make_stream, manage};
use crate::brokers::probe::{broken, weaker};

fn desk(url: &str, keys: &str) -> Desk {
    Desk::new("nats", "", &format!("{{ url = '{url}', stream = 'S', subject = 's.{{key}}', {keys} }}"))
}

fn outage(desk: &Desk) -> String {
    match desk.drain().lanes.swap_remove(0).drained {
        DrainOutcome::Unavailable { error } => error.encode(),
        other => panic!("{other:?}"),
    }
}

fn assert_stored(desk: &Desk, url: &str) {
    judge(desk.sent(), &consume_with(CONSUMER, &[url, "S"]), Duplicates::Never).unwrap();
}

#[test]
fn a_user_who_may_only_publish_delivers() {
    let server = Nats::start_with(&format!(
        "authorization {{ users: [{{ user: {}, password: {} }},
            {{ user: shop, password: s, permissions: {{ publish: 's.>', subscribe: '_INBOX.>' }} }}] }}",
        Nats::USER,
        Nats::PASSWORD
    ));
    let mut desk = desk(&format!("nats://shop:s@127.0.0.1:{}", server.port()), "create_stream = true");
    desk.write_many(20, 3);
    assert!(outage(&desk).contains("does not answer"));
    make_stream(&server.url(), "S", "s.>");
    assert!(broken(&desk).is_empty() && weaker(&desk).contains("was not checked"));
    desk.drain_everything();
    assert_stored(&desk, &server.url());
}

#[test]
fn a_mirror_and_a_stream_of_republished_messages_get_every_event() {
    let server = Nats::start();
    manage(
        &server.url(),
        "from nats.js.api import RePublish, StreamSource; \
         await js.add_stream(name='AUDIT', subjects=['audit.>']); \
         await js.add_stream(name='S', subjects=['t', 's.*'], republish=RePublish(src='s.*', dest='audit.$1')); \
         await js.add_stream(name='MIRROR', mirror=StreamSource(name='S'))",
    );
    let mut desk = desk(&server.url(), "window = 10");

    desk.write_many(20, 3);
    desk.drain_everything();

    for stream in ["AUDIT", "MIRROR"] {
        until(stream, || consume_with(CONSUMER, &[&server.url(), stream]).len() == 20);
    }
}

#[test]
fn a_subject_that_moves_to_another_stream_under_a_running_relay_is_not_stored_there() {
    let server = Nats::start();
    make_stream(&server.url(), "S", "s.>");
    let mut desk = desk(&server.url(), "window = 10");
    let relay = desk.start();
    desk.write_many(1, 1);
    desk.until_settled();

    manage(
        &server.url(),
        "await js.update_stream(name='S', subjects=['s.k1']); await js.add_stream(name='OTHER', subjects=['s.k0'])",
    );
    desk.write_many(1, 1);
    until_refused_by_another_stream(&desk);
    relay.stop();

    manage(&server.url(), "assert (await js.stream_info('OTHER')).state.messages == 0");
}

#[test]
fn another_stream_refuses_the_retries_of_a_subject_that_the_server_maps_to_it() {
    let server = Nats::start_with("mappings { 's.k0': 'other.k0' }");
    make_stream(&server.url(), "S", "s.>");
    make_stream(&server.url(), "OTHER", "other.>");
    let mut desk = desk(&server.url(), "window = 10");

    desk.write_many(2, 2);
    let relay = desk.start();
    until_refused_by_another_stream(&desk);
    relay.stop();

    assert_eq!(desk.delivered(), 1);
}

fn until_refused_by_another_stream(desk: &Desk) {
    let refusals = "SELECT count(*) FROM litepost_blocked WHERE error_code = '10060'";
    desk.until("another stream refuses the event", |desk| desk.number(refusals) == 1);
}

#[test]
fn a_leaf_node_delivers_to_its_hub_and_never_to_a_stream_of_its_own() {
    let link = free_port();
    let mut hub = Nats::start_in_domain("hub", &format!("leafnodes {{ listen: '127.0.0.1:{link}' }}"));
    make_stream(&hub.url(), "S", "s.>");
    hub.kill();
    let remote = format!("leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{link}' }}] }}");
    let leaf = Nats::start_in_domain("edge", &remote);
    let mut desk = desk(&leaf.url(), "create_stream = true");
    desk.write_many(20, 3);
    assert!(outage(&desk).contains("outside the JetStream domain edge"));
    assert_eq!(broken(&desk), "");
    hub.start_again();
    let relay = desk.start();
    desk.until_settled();
    relay.stop();
    assert_stored(&desk, &hub.url());
    manage(&leaf.url(), "assert not await js.streams_info()");
}

#[test]
fn an_interest_stream_gets_an_event_only_when_a_consumer_wants_it() {
    let server = Nats::start();
    manage(&server.url(), "await js.add_stream(name='S', subjects=['s.>'], retention='interest')");
    let consumer = |key: &str| {
        manage(&server.url(), &format!("await js.add_consumer('S', durable_name='{key}', filter_subject='s.{key}')"));
    };
    let mut desk = desk(&server.url(), "window = 10");
    desk.write_many(10, 2);
    assert!(broken(&desk).contains("no consumer") && outage(&desk).contains("no consumer"));
    consumer("k0");
    desk.drain();
    assert_eq!((desk.delivered(), desk.text("SELECT error_code FROM litepost_blocked").as_str()), (5, "no_consumer"));
    consumer("k1");
    let relay = desk.start();
    desk.until_settled();
    relay.stop();
    manage(&server.url(), "assert (await js.stream_info('S')).state.messages == 10");
}

#[test]
fn a_stream_that_is_replaced_under_a_running_relay_is_checked_again() {
    let server = Nats::start();
    make_stream(&server.url(), "S", "s.>");
    let mut desk = desk(&server.url(), "window = 10");
    let relay = desk.start();
    desk.write_many(1, 1);
    desk.until_settled();
    // The consumer is ephemeral, so it does not count.
    manage(
        &server.url(),
        "await js.delete_stream('S'); await js.add_stream(name='S', subjects=['s.>'], retention='interest'); \
         await js.add_consumer('S', inactive_threshold=600)",
    );
    desk.write_many(3, 1);
    let error = |desk: &Desk| desk.text("SELECT coalesce(max(state_error), '') FROM litepost_cursor");
    desk.until("the relay reacts", |desk| desk.delivered() > 1 || error(desk).contains("durable consumer"));
    assert_eq!(desk.delivered(), 1);
    manage(&server.url(), "await js.add_consumer('S', durable_name='billing')");
    desk.until_settled();
    relay.stop();
    manage(&server.url(), "assert (await js.stream_info('S')).state.messages == 3");
}

/// A proxy that runs `change` on the server just before it passes the first message on.
fn changing_before_the_first_message(server: &Nats, change: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = format!("nats://{}", listener.local_addr().unwrap());
    let (port, url, once) = (server.port(), server.url(), Arc::new(Once::new()));
    let serve = move |client: TcpStream| -> std::io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        for line in BufReader::new(client).split(b'\n') {
            let line = line?;
            if line.starts_with(b"HPUB s.") {
                once.call_once(|| manage(&url, change));
            }
            server.write_all(&[&line[..], b"\n"].concat())?;
        }
        Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(client));
        }
    });
    proxy
}

#[test]
fn a_stream_that_changes_between_the_check_and_the_message_loses_nothing() {
    let interest = "await js.add_stream(name='S', subjects=['s.>'], retention='interest'); \
        await js.add_consumer('S', durable_name='old')";
    let replace = "await js.delete_stream('S'); await js.add_stream(name='S', subjects=['s.>'], retention='interest')";
    for (before, change) in [
        ("await js.add_stream(name='S', subjects=['s.>'])", replace),
        (interest, "await js.delete_consumer('S', 'old')"),
    ] {
        let server = Nats::start_with("");
        manage(&server.url(), before);
        let mut desk = desk(&changing_before_the_first_message(&server, change), "window = 10");
        desk.write_many(3, 3);
        desk.drain();
        assert_eq!(desk.delivered(), 0, "{change}");
        // The stream remembers the ids of the messages that it has discarded.
        manage(&server.url(), "await js.add_consumer('S', durable_name='new')");
        desk.drain_everything();
        manage(&server.url(), "assert (await js.stream_info('S')).state.messages == 3");
    }
}

#[test]
fn the_check_names_limits_that_discard_events() {
    let server = Nats::start();
    manage(&server.url(), "await js.add_stream(name='S', subjects=['s.>'], max_msgs=9, max_msgs_per_subject=3)");
    let found = weaker(&desk(&server.url(), "window = 10"));
    assert!(found.contains("discards its oldest") && found.contains("only the last 3"), "{found}");
}

#[test]
fn no_stream_is_created_that_would_store_the_servers_own_messages() {
    let server = Nats::start();
    let keys =
        format!("{{ url = '{}', stream = 'S', subject = '{{topic}}.{{key}}', create_stream = true }}", server.url());
    let mut desk = Desk::new("nats", "", &keys);
    desk.write_many(3, 3);
    assert!(broken(&desk).contains("*.*") && outage(&desk).contains("begin connection.subject with fixed text"));
    manage(&server.url(), "assert not await js.streams_info()");
}

#[test]
fn outboxes_that_use_the_same_id_are_not_duplicates_of_each_other() {
    let server = Nats::start();
    for tenant in ["north", "south"] {
        let mut desk = desk(&server.url(), "create_stream = true");
        desk.write(NewEvent::new("orders", tenant), Some("k"), tenant.as_bytes());
        desk.drain_everything();
    }
    manage(&server.url(), "assert (await js.stream_info('S')).state.messages == 2");
}

/// A proxy that turns each refusal into the answer that a replicated stream of nats-server 2.10 gives to the retry.
fn answering_duplicate(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let serve = move |mut client: TcpStream| -> std::io::Result<()> {
        let server = TcpStream::connect(("127.0.0.1", server))?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let (mut answers, mut line) = (BufReader::new(server), String::new());
        while answers.read_line(&mut line)? > 0 {
            let size = line.split_whitespace().last().filter(|_| line.starts_with("MSG"));
            let mut body = vec![0; size.map_or(0, |size| size.parse::<usize>().unwrap() + 2)];
            answers.read_exact(&mut body)?;
            if String::from_utf8_lossy(&body).contains("maximum messages exceeded") {
                body = format!("{:1$}\r\n", r#"{"stream":"S","seq":0,"duplicate":true}"#, body.len() - 2).into();
            }
            client.write_all(&[line.as_bytes(), &body].concat())?;
            line.clear();
        }
        Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || serve(client));
        }
    });
    port
}

#[test]
fn a_duplicate_of_no_message_is_not_a_delivery() {
    let server = Nats::start_with("");
    manage(&server.url(), "await js.add_stream(name='S', subjects=['s.>'], max_msgs=10, discard='new')");
    let mut desk = desk(&format!("nats://127.0.0.1:{}", answering_duplicate(server.port())), "window = 10");
    desk.write_many(40, 40);
    assert!(outage(&desk).contains("has not stored"));
    assert_eq!((desk.delivered(), desk.dead()), (10, 0));
}
