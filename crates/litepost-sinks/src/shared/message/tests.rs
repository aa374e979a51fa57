//! Tests of the mapping from events to messages.

use litepost_core::{Millis, Payload, Seq};

use super::*;

static RULES: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: true,
    reserved: &["nats-"],
    name: is_token,
    value: |_| true,
};

fn mapping(body: Body) -> MessageEncoder {
    let headers = HeaderTemplates::default();
    MessageEncoder { body, origin: "0af3".into(), headers, rules: &RULES, compression: None }
}

fn event(headers: &str) -> EventRef {
    let mut event = Event::new(Seq(9), "id-9", "orders", "[1]");
    event.key = Some("k 1".into());
    event.kind = "Créé".into();
    event.created_at = Millis(1_795_000_000_123);
    event.headers = Some(headers.into());
    event.into()
}

fn headers(body: Body, event: &EventRef) -> Vec<(String, String)> {
    let message = mapping(body).message(event).unwrap();
    message.headers.into_iter().map(|(n, v)| (n.into_owned(), v.into_owned())).collect()
}

fn has(list: &[(String, String)], name: &str) -> Option<String> {
    let found: Vec<_> = list.iter().filter(|(n, _)| n.eq_ignore_ascii_case(name)).collect();
    assert!(found.len() < 2, "{name} twice: {list:?}");
    found.first().map(|(_, v)| v.clone())
}

#[test]
fn the_events_own_content_type_describes_its_unchanged_payload() {
    for (body, headers, sent) in [
        (Body::Raw, r#"{"Content-Type":"text/csv; header=absent"}"#, "text/csv; header=absent"),
        (Body::CloudeventsBinary, r#"{"content-type":"text/csv"}"#, "text/csv"),
        (Body::Json, r#"{"content-type":"text/csv"}"#, "application/json"),
        (Body::Raw, r#"{"content-type":"text/csv","claim-check":"s3://b/1"}"#, "application/json"),
        (Body::Raw, r#"{"content-type":"text/csv\r\nx: 1"}"#, "application/json"),
    ] {
        assert_eq!(mapping(body).message(&event(headers)).unwrap().content_type, sent, "{headers}");
    }
}

#[test]
fn raw_is_the_payload_and_the_columns_are_headers() {
    let bytes = Payload::Blob(Bytes::from_static(&[0, 255]));
    let event = EventRef::from(Event {
        payload: bytes,
        ..Event::clone(&event(r#"{"traceparent":"00-ab","n":12345678901234567890.10,"o":{"a":[]}}"#))
    });
    let message = mapping(Body::Raw).message(&event).unwrap();
    assert_eq!((message.key, &message.body[..]), (Some(&b"k 1"[..]), &[0, 255][..]));
    assert_eq!(message.content_type, "application/octet-stream");
    let list = headers(Body::Raw, &event);
    for (name, value) in [
        ("litepost-id", "id-9"),
        ("litepost-seq", "9"),
        ("litepost-topic", "orders"),
        ("litepost-key", "k 1"),
        ("litepost-type", "Créé"),
        ("litepost-created-at", "1795000000123"),
        ("traceparent", "00-ab"),
        ("n", "12345678901234567890.10"),
        ("o", r#"{"a":[]}"#),
    ] {
        assert_eq!(has(&list, name).as_deref(), Some(value), "{name}");
    }
}

#[test]
fn cloudevents_in_both_forms() {
    let event = event(r#"{"traceparent":"00-ab"}"#);
    let message = mapping(Body::Cloudevents).message(&event).unwrap();
    assert_eq!(message.content_type, "application/cloudevents+json");
    assert!(message.body.starts_with(br#"{"specversion":"1.0","id":"id-9""#));
    let list = headers(Body::CloudeventsBinary, &event);
    for (name, value) in [
        ("ce-specversion", "1.0"),
        ("ce-id", "id-9"),
        ("ce-source", "urn:litepost:0af3"),
        ("ce-type", "Cr%C3%A9%C3%A9"),
        ("ce-subject", "k%201"),
        ("ce-time", "2026-11-18T11:06:40.123Z"),
        ("ce-traceparent", "00-ab"),
        ("traceparent", "00-ab"),
        ("litepost-id", "id-9"),
    ] {
        assert_eq!(has(&list, name).as_deref(), Some(value), "{name}");
    }
}

#[test]
fn an_event_cannot_speak_for_the_broker_or_for_litepost() {
    let event = event(
        r#"{"Nats-Msg-Id":"x","nats-expected-stream":"x","Litepost-Id":"x","CE-Id":"x","Content-Type":"x","ok":"y"}"#,
    );
    for body in [Body::Raw, Body::Json, Body::Cloudevents, Body::CloudeventsBinary] {
        let list = headers(body, &event);
        assert!(list.iter().all(|(_, value)| value != "x"), "{list:?}");
        assert_eq!(has(&list, "litepost-id").as_deref(), Some("id-9"));
        assert_eq!(has(&list, "ok").as_deref(), Some("y"));
    }
}

#[test]
fn the_configuration_adds_headers_and_an_event_cannot_replace_them() {
    let given = [("tenant", "t-{key}"), ("kind", "{type}")].map(|(n, v)| (n.to_owned(), v.to_owned()));
    let headers = HeaderTemplates::compile(&given.into(), &RULES).unwrap();
    let mapping = MessageEncoder { headers, ..mapping(Body::Raw) };
    let event = event(r#"{"Tenant":"evil"}"#);
    let message = mapping.message(&event).unwrap();
    let named = |name: &str| message.headers.iter().filter(|(n, _)| n.eq_ignore_ascii_case(name)).count();
    assert!(message.headers.contains(&("tenant".into(), "t-k 1".into())), "{:?}", message.headers);
    assert_eq!((named("tenant"), named("kind")), (1, 1));
    for name in ["Litepost-Id", "nats-msg-id", "ce-id", "a b"] {
        let given = BTreeMap::from([(name.to_owned(), "x".to_owned())]);
        assert!(HeaderTemplates::compile(&given, &RULES).is_err(), "{name}");
    }
}

#[test]
fn line_breaks_nul_and_impossible_names_are_refused() {
    for text in [r#"{"a":"x\r\nNats-Msg-Id: y"}"#, r#"{"a":"\u0000"}"#, r#"{"a\nb":"x"}"#, r#"{"a b":"x"}"#] {
        let refused = mapping(Body::Raw).message(&event(text)).unwrap_err();
        assert_eq!((refused.code.as_str(), refused.retry), ("header", litepost_core::RetryHint::Never), "{text}");
    }
    let event = EventRef::from(Event { key: Some("a\nb".into()), ..Event::clone(&event("{}")) });
    assert!(mapping(Body::Raw).message(&event).unwrap_err().message.contains("litepost-key"));
    assert!(mapping(Body::Json).message(&event).is_ok(), "JSON escapes it");
}

#[test]
fn an_event_with_too_many_headers_is_refused() {
    let with = |count: usize| {
        let headers: Vec<String> = (0..count).map(|n| format!("\"h{n}\":1")).collect();
        event(&format!("{{{}}}", headers.join(",")))
    };
    assert!(mapping(Body::Raw).message(&with(HEADERS_MAX)).is_ok());
    let refused = mapping(Body::Json).message(&with(HEADERS_MAX + 1)).unwrap_err();
    assert_eq!((refused.code.as_str(), refused.retry), ("header", litepost_core::RetryHint::Never));
}

#[test]
fn the_cloudevents_source_is_a_uri_reference() {
    let event = EventRef::from(Event { source: Some("billing job 100%".into()), ..Event::clone(&event("{}")) });
    let body = mapping(Body::Cloudevents).message(&event).unwrap().body;
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(body["source"], "billing%20job%20100%25");
    // The binding encodes header values once more, and receivers decode them once.
    let source = has(&headers(Body::CloudeventsBinary, &event), "ce-source");
    assert_eq!(source.as_deref(), Some("billing%2520job%2520100%2525"));
}

#[test]
fn compression_is_told_and_what_is_encoded_already_stays_as_it_is() {
    let large = "x".repeat(2_000);
    let event = |headers: &str| Event { headers: Some(headers.into()), ..Event::new(Seq(1), "i", "t", large.as_str()) };
    let compression = Some(serde_json::from_str(r#"{"algorithm":"gzip"}"#).unwrap());
    let message = |body, headers: &str| {
        let event = event(headers).into();
        let message = MessageEncoder { compression, ..mapping(body) }.message(&event).unwrap();
        let named = message.headers.iter().any(|(name, _)| name == CONTENT_ENCODING);
        (message.body.len(), message.content_encoding, named)
    };
    assert!(matches!(message(Body::Raw, "{}"), (..200, Some("gzip"), false)));
    assert_eq!(message(Body::Raw, r#"{"content-encoding":"br"}"#), (2_000, None, true));
    // Of a payload within JSON, not of the body.
    assert!(matches!(message(Body::Json, r#"{"content-encoding":"br"}"#), (..300, Some("gzip"), false)));
}

#[test]
fn without_a_prefix_no_header_stands_for_an_attribute() {
    static BARE: HeaderRules = HeaderRules { cloudevents_prefix: "", ..RULES };
    let event = event(r#"{"datacontenttype":"x","dataschema":"x","id":"x","tenant":"t"}"#);
    let message = MessageEncoder { rules: &BARE, ..mapping(Body::CloudeventsBinary) };
    let message = message.message(&event).unwrap();
    assert!(message.headers.iter().all(|(_, value)| value != "x"), "{:?}", message.headers);
    assert!(message.headers.contains(&("tenant".into(), "t".into())));
}
