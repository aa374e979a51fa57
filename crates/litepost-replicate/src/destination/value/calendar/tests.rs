//! Checks the units of times against SQLite's own date functions, and the rule that recognises them.

use litepost_sql::dialect::Dialect;
use proptest::prelude::*;
use rusqlite::Connection;

use super::{is_placeholder, recognise_unit};
use crate::destination::dialect::ServerProfile;
use crate::destination::session::to_source_value;
use crate::destination::value::{Affinity, ColumnCodec, NumberUnit, TargetValue};
use crate::table::{Column, SourceValue};

thread_local! {
    static SQLITE: Connection = Connection::open_in_memory().unwrap();
}

fn evaluate(expression: &str) -> SourceValue {
    let sql = format!("SELECT {expression}");
    SQLITE.with(|sqlite| sqlite.query_row(&sql, [], |row| row.get_ref(0).map(to_source_value))).unwrap()
}

/// What PostgreSQL gets for the SQL `expression`, in a `DATETIME` column with `--type …=chosen_type`.
fn convert(chosen_type: &str, expression: &str) -> Option<String> {
    let column = Column {
        name: "at".into(),
        declared: "DATETIME".into(),
        target_type: Some(chosen_type.into()),
        not_null: false,
        default: None,
        collation: None,
        generated: None,
    };
    let (sql_type, _) = NumberUnit::split(chosen_type);
    let mut codec = ColumnCodec::new(&ServerProfile::new(Dialect::Postgres), &column, false, sql_type);
    codec.mark_type_as_chosen(&[]);

    match codec.encode(&evaluate(expression)) {
        Ok(TargetValue::Text(text)) => Some(text.into_owned()),
        _ => None,
    }
}

/// The time that SQLite reads in the `arguments` of a date function, spelled as litepost sends it.
fn time_in_sqlite(arguments: &str) -> Option<String> {
    let SourceValue::Text(text) = evaluate(&format!("strftime('%Y-%m-%d %H:%M:%f000', {arguments})")) else {
        return None;
    };
    Some(String::from_utf8(text).unwrap().replace(".000000", ""))
}

proptest! {
    #[test]
    fn a_julian_day_is_the_time_that_sqlite_reads(day in 1_721_425.5..5_373_484.499_f64) {
        for stored in [format!("{day:?}"), format!("'{day}'"), format!("{}", day.ceil())] {
            prop_assert_eq!(convert("timestamp:julian", &stored), time_in_sqlite(&stored));
        }
    }

    #[test]
    fn a_time_that_sqlite_writes_in_any_unit_comes_back(millis in -30_610_224_000_000..253_402_300_800_000_i64) {
        let time = time_in_sqlite(&format!("{millis} / 86400000.0 + 2440587.5")).unwrap();
        let digits = |format: &str| format!("strftime('{format}', '{time}')");
        let integer = |text: String| format!("CAST({text} AS INTEGER)");
        let whole_seconds = Some(time[..19].to_owned());

        for (chosen_type, stored, expected) in [
            ("timestamp:julian", format!("julianday('{time}')"), Some(time.clone())),
            ("date:julian", format!("julianday(date('{time}'))"), Some(time[..10].to_owned())),
            ("timestamp:compact", digits("%Y%m%d%H%M%f"), Some(time.clone())),
            ("timestamp:compact", integer(format!("replace({}, '.', '')", digits("%Y%m%d%H%M%f"))), Some(time.clone())),
            ("timestamp:compact", integer(digits("%Y%m%d%H%M%S")), whole_seconds.clone()),
            ("timestamp:compact", digits("%Y%m%d%H%M%S") + " * 1.0", whole_seconds.clone()),
            ("timestamp:compact", integer(digits("%Y%m%d%H%M")), Some(format!("{}:00", &time[..16]))),
            ("date:compact", integer(digits("%Y%m%d")), Some(time[..10].to_owned())),
            ("timestamp:s", integer(digits("%s")), whole_seconds),
            ("timestamp:ms", millis.to_string(), Some(time.clone())),
        ] {
            prop_assert_eq!(convert(chosen_type, &stored), expected, "{} as {}", stored, chosen_type);
        }
    }
}

#[test]
fn a_number_is_converted_exactly_or_refused() {
    for (chosen_type, stored, expected) in [
        ("timestamp:compact", "20270104204207.901", Some("2027-01-04 20:42:07.902000")),
        ("timestamp:compact", "20271231235959.999", Some("2027-12-31 23:59:59.999000")),
        ("timestamp:compact", "'00010101'", Some("0001-01-01 00:00:00")),
        ("timestamp:compact", "'2027-01-04T20:42'", Some("2027-01-04 20:42:00")),
        ("timestamp:compact", "'20270104204260'", None),
        ("timestamp:compact", "'20270104204207.1234567'", None),
        ("timestamp:compact", "20270229", None),
        ("timestamp:compact", "2027010420", None),
        ("timestamp:compact", "20270104.5", None),
        ("timestamp:compact", "-2027010", None),
        ("timestamp:compact", "0", None),
        ("timestamp:julian", "0", None),
        ("timestamp:julian", "5373484.5", None),
        ("timestamp:julian", "1e300", None),
        ("timestamp(0):julian", "julianday('2027-01-04 20:42:07.5')", None),
        ("timestamptz:julian", "2461410", Some("2027-01-04 12:00:00+00")),
        ("date:julian", "2461410", None),
        ("time:julian", "julianday('20:42')", Some("20:42:00")),
        ("time:compact", "202701042042", None),
        ("text:compact", "202701042042", Some("2027-01-04 20:42:00")),
        ("date[]:compact", "'[20270104]'", Some("{\"2027-01-04\"}")),
        // Neither unit is inferred.
        ("timestamp", "2461410.5", None),
        ("timestamp", "20270104204207", None),
    ] {
        assert_eq!(convert(chosen_type, stored).as_deref(), expected, "{stored} as {chosen_type}");
    }
}

#[test]
fn a_count_from_another_epoch_is_read_only_on_request() {
    for (unit, stored, expected, is_recognised) in [
        ("ticks", "638452278001234560", "2024-03-05 09:30:00.123456", true),
        ("filetime", "133541046000000000", "2024-03-05 09:30:00", true),
        ("chrome", "13354104600000001", "2024-03-05 09:30:00.000001", true),
        ("apple", "731323800.1234561", "2024-03-05 09:30:00.123456", false),
        ("apple", "-0.25", "2000-12-31 23:59:59.750000", false),
        ("spreadsheet", "45356.395833333336", "2024-03-05 09:30:00", true),
    ] {
        assert_eq!(convert(&format!("timestamp:{unit}"), stored).as_deref(), Some(expected), "{unit}");

        let recognised_unit = recognise_unit(&[evaluate(stored)], Affinity::None).map(NumberUnit::name);
        assert_eq!(recognised_unit, is_recognised.then_some(unit));
        assert!(!is_recognised || convert("timestamp", stored).is_none(), "{unit}");
    }
    assert_eq!(convert("timestamp:ns", "638452278000000000").as_deref(), Some("1990-03-26 11:51:18"));
}

#[test]
fn the_last_day_of_9999_means_never_unless_a_unit_is_given() {
    for (chosen_type, stored, expected) in [
        ("timestamp", "253402214400", "9999-12-31 00:00:00"),
        ("timestamp", "'253402300799'", "9999-12-31 23:59:59"),
        ("timestamp", "253402300799.5", "9999-12-31 23:59:59.500000"),
        ("timestamp", "253402300799999", "9999-12-31 23:59:59.999000"),
        ("timestamp", "253402300799999999", "9999-12-31 23:59:59.999999"),
        ("date", "253402300799", "9999-12-31"),
        ("timestamp", "253402214399", "1978-01-11 21:30:14.399000"),
        ("timestamp", "253402300800", "1978-01-11 21:31:40.800000"),
        ("timestamp:ms", "253402300799", "1978-01-11 21:31:40.799000"),
    ] {
        assert_eq!(convert(chosen_type, stored).as_deref(), Some(expected), "{stored} as {chosen_type}");
    }
}

#[test]
fn a_form_is_recognised_only_if_every_number_has_it() {
    for (stored, expected) in [
        ("2415020.5 '2488434.4' 2461410 0 1 -5 253402300799", Some(NumberUnit::Julian)),
        ("2461410 julianday('9999-12-31')", Some(NumberUnit::Julian)),
        ("2461410 2415020.4", None),
        ("2461410 2488434.5", None),
        ("19000101 '21001231235959.9' 20270104204207901 99991231", Some(NumberUnit::Compact)),
        ("20270104 18991231", None),
        ("20270104 21010101", None),
        ("20270104 20270132", None),
        ("20270104 2461410", None),
        ("202701042042 202701052042", Some(NumberUnit::Compact)),
        ("202701042042 202701052041", None),
        ("2030010112", None),
        ("0 99991231", None),
    ] {
        let numbers: Vec<_> = stored.split(' ').map(evaluate).filter(|number| !is_placeholder(number)).collect();
        assert_eq!(recognise_unit(&numbers, Affinity::None), expected, "{stored}");
    }
}
