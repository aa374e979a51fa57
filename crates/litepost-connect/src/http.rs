//! Times in HTTP headers.

use litepost_engine::clock;

/// The longest pause a server may ask for: a day. A header is no reason to stop for years.
const RETRY_AFTER_MAX_MS: i64 = 86_400_000;

/// `Retry-After` in seconds or as an HTTP date, as milliseconds from now.
pub fn retry_after(value: &str) -> Option<i64> {
    let value = value.trim();
    let delay_ms = match value.parse::<f64>() {
        #[allow(clippy::cast_possible_truncation, reason = "the cast saturates")]
        Ok(seconds) if seconds.is_finite() => (seconds * 1_000.0).round() as i64,
        _ => from_now_ms(value)?,
    };
    Some(delay_ms.clamp(0, RETRY_AFTER_MAX_MS))
}

/// An HTTP date as milliseconds from now; negative when it is in the past.
pub fn from_now_ms(date: &str) -> Option<i64> {
    // Servers also write an offset in place of GMT, which HTTP does not allow.
    let date_ms = match httpdate::parse_http_date(date) {
        Ok(time) => jiff::Timestamp::try_from(time).ok()?.as_millisecond(),
        Err(_) => jiff::fmt::rfc2822::parse(date).ok()?.timestamp().as_millisecond(),
    };
    let now_ms = clock::wall().0;
    Some(date_ms - now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_in_both_forms() {
        assert_eq!(retry_after("120"), Some(120_000));
        assert_eq!(retry_after("-1"), Some(0));
        assert_eq!(retry_after("99999999999999"), Some(RETRY_AFTER_MAX_MS));
        assert_eq!(retry_after("Sun, 06 Nov 1994 08:49:37 GMT"), Some(0));
        let soon = retry_after("Thu, 31 Dec 9998 23:59:59 GMT");
        assert_eq!(soon, Some(RETRY_AFTER_MAX_MS));
        assert_eq!(["soon", "NaN", "inf"].map(retry_after), [None; 3]);
        assert_eq!(["4.0", " 0.25 "].map(retry_after), [Some(4_000), Some(250)]);
    }

    #[test]
    fn every_form_of_a_date_is_read() {
        let expected_ms = 3_029_561_377_000 - clock::wall().0;
        for date in [
            "Fri, 01 Jan 2066 08:49:37 GMT",
            "Friday, 01-Jan-66 08:49:37 GMT",
            "Fri Jan  1 08:49:37 2066",
            "Fri, 1 Jan 2066 09:49:37 +0100",
        ] {
            assert!(from_now_ms(date).is_some_and(|ms| (ms - expected_ms).abs() < 600_000), "{date}");
        }
    }
}
