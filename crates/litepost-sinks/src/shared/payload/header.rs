//! Adds a header to an event whose payload was replaced.

use litepost_core::Event;

/// The event's headers with `name` set to `value`. Headers that are not a JSON object are returned unchanged.
pub(super) fn with_header(event: &Event, name: &str, value: &str) -> Option<Box<str>> {
    let Some(mut headers) = litepost_core::headers(event.headers.as_deref().unwrap_or("{}")) else {
        return event.headers.clone();
    };
    let Ok(value) = serde_json::value::to_raw_value(value) else { return event.headers.clone() };

    headers.insert(name.to_owned(), &value);
    serde_json::to_string(&headers).ok().map(Into::into).or_else(|| event.headers.clone())
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    #[test]
    fn a_header_is_added_whatever_the_others_are_called() {
        let mut event = Event::new(Seq(1), "", "t", "");
        event.headers = Some("{\"gr\\u00f6\\u00dfe\": \"eu\", \"n\": 1e400}".into());
        let all = with_header(&event, "payload-encryption", "jose").unwrap();
        assert_eq!(&*all, "{\"gr\u{f6}\u{df}e\":\"eu\",\"n\":1e400,\"payload-encryption\":\"jose\"}");
    }
}
