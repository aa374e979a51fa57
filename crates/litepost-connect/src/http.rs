//! Times in HTTP headers.

use litepost_engine::clock;

/// The longest pause a server may ask for: a day. A header is no reason to stop for years.
const RETRY_AFTER_MAX_MS: i64 = 86_400_000;

/// `Retry-After` in seconds or as an HTTP date, as milliseconds from now.
pub fn retry_after(value: &str) -> Option<i64> {
    let value = value.trim();
    let delay_ms = match value.parse::<i64>() {
        Ok(seconds) => seconds.saturating_mul(1_000),
        Err(_) => from_now_ms(value)?,
    };
    Some(delay_ms.clamp(0, RETRY_AFTER_MAX_MS))
}

/// An HTTP date as milliseconds from now; negative when it is in the past.
pub fn from_now_ms(date: &str) -> Option<i64> {
    let date_ms = jiff::fmt::rfc2822::parse(date).ok()?.timestamp().as_millisecond();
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
        assert_eq!(retry_after("soon"), None);
    }
}
