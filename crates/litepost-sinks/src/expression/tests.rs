//! Expressions, compared with the same ones on a real outbox table.

use litepost_core::{Millis, Seq};

use super::sandbox::ExpressionSandbox;
use super::*;

fn order() -> Event {
    Event {
        key: Some("7".into()),
        kind: "Placed".into(),
        version: Some(3),
        created_at: Millis(1_800_000_000_000),
        ..Event::new(Seq(1), "a", "orders", r#"{"total":"12.5","note":"'); --","items":[{"n":1},{"n":2}]}"#)
    }
}

fn evaluate(expression: &str) -> Result<Payload, String> {
    ExpressionSandbox::open()?.evaluate(&EventExpression::new(expression)?, &order(), to_payload).flatten()
}

#[test]
fn an_expression_means_what_it_means_on_the_outbox_table() {
    let mut table = rusqlite::Connection::open_in_memory().unwrap();
    litepost::schema::migrate(&mut table).unwrap();
    let insert = "INSERT INTO litepost_outbox (id, topic, key, type, payload, version, created_at) \
        VALUES ('a', 'orders', '7', 'Placed', ?, 3, 1800000000000)";
    table.execute(insert, [order().payload.as_str()]).unwrap();
    let tests = ["quote(@)", "quote(@ = 7)", "quote(@ = '3')", "quote(@ IN (1, 7))", "quote(@ > 10)"];
    let of_columns =
        EventExpression::column_names().into_iter().flat_map(|name| tests.map(|test| test.replace('@', name)));
    let others = [
        "1 + 1 -- it's \"two\"",
        "json_object('text', concat('say \"', KEY, payload ->> 'note'))",
        "CAST(payload ->> 'total' AS REAL)",
        "(SELECT sum(value ->> 'n') || event.key FROM json_each(payload, '$.items'))",
        "(WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < version) SELECT count(*) FROM n)",
        "unhex('00ff')",
    ];
    for expression in of_columns.chain(others.map(str::to_owned)) {
        let sql = format!("SELECT {expression}\nFROM litepost_outbox AS event");
        let expected = table.query_row(&sql, [], |row| row.get_ref(0).map(to_payload)).unwrap().unwrap();
        assert_eq!(evaluate(&expression), Ok(expected), "{expression}");
    }
}

#[test]
fn anything_but_one_expression_over_the_event_is_refused() {
    for (expression, why) in [
        ("totl > 1", "no such column: totl"),
        ("type = \"Placed\"", "double quotes"),
        ("payload ->> \"id\"", "double quotes"),
        ("key = ?", "parameter"),
        ("1; SELECT 2", "semicolon"),
        ("1) UNION SELECT (2", "no matching"),
        ("lower(key", "never closed"),
        ("1, 2", "row value"),
        ("max(seq)", "aggregate"),
        ("(SELECT count(*) FROM orders)", "no such table"),
        ("(SELECT count(*) FROM SQLITE_MASTER)", "not authorized"),
        ("(SELECT file FROM pragma_database_list)", "prohibited"),
        ("LOAD_EXTENSION('x')", "not authorized"),
        ("readfile('x')", "no such function"),
    ] {
        let error = EventExpression::new(expression).err().unwrap_or_default();
        assert!(error.contains(why), "{expression}: {error}");
    }
}

#[test]
fn an_evaluation_is_limited_in_time_and_size() {
    let endless = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n)";
    assert!(evaluate(endless).unwrap_err().contains("time limit"));
    assert!(evaluate("zeroblob(20000000)").unwrap_err().contains("too big"));
}

#[test]
fn only_a_number_is_a_truth_value() {
    let of = |text| {
        ExpressionEvaluator::new("shop.api".into())
            .is_true_for_event("where", &EventExpression::new(text).unwrap(), &order())
            .ok()
    };
    let results = ["key = 7", "0.0", "payload ->> 'totl' > 1", "(payload ->> 'totl' > 1) IS TRUE", "'true'"].map(of);
    assert_eq!(results, [Some(true), Some(false), None, Some(false), None]);
}

#[test]
fn a_form_omits_null_values_and_refuses_a_null_name() {
    let form = evaluate("form_encode('a b', 1, 'absent', payload ->> 'absent', 'c[0]', 2.5, 'empty', '')");
    assert_eq!(form.unwrap().as_str(), Some("a+b=1&c%5B0%5D=2.5&empty="));
    assert!(evaluate("form_encode(NULL, 1)").unwrap_err().contains("name is NULL"));
}

proptest::proptest! {
    #[test]
    fn a_form_has_each_text_in_its_own_field(text in "([&=+%; \n\0]|%26|.){0,8}") {
        let event = Event { key: Some(text.as_str().into()), ..order() };
        let query = EventExpression::new("form_encode('a', key, key, 'b')").unwrap();
        let form = ExpressionSandbox::open().unwrap().evaluate(&query, &event, to_payload).flatten().unwrap();
        let fields: Vec<_> = form_urlencoded::parse(form.bytes()).into_owned().collect();
        proptest::prop_assert_eq!(fields, [("a".to_owned(), text.clone()), (text, "b".to_owned())]);
    }
}
