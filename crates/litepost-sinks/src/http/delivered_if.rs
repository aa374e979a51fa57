//! `delivered_if`: expressions that judge a response by its body, or a redirect by its `Location`.
//!
//! Invariant: it applies only to the statuses that it lists, which are 2xx, 302, 303 and 4xx.

use std::collections::BTreeMap;
use std::sync::Arc;

use reqwest::StatusCode;

use super::error;
use crate::expression::EventExpression;
use crate::sink::SinkConfigError;

const ANY_SUCCESS_KEY: &str = "2xx";

/// Whether a receiver may answer `status` after it has acted. The other redirects ask for the request to be sent elsewhere.
pub(super) fn is_redirect_after_acting(status: StatusCode) -> bool {
    matches!(status, StatusCode::FOUND | StatusCode::SEE_OTHER)
}

/// Expressions by status.
pub(super) type DeliveredIfSetting = BTreeMap<String, String>;

/// A checked [`DeliveredIfSetting`].
pub(super) struct DeliveredIf(BTreeMap<String, Arc<EventExpression>>);

impl DeliveredIf {
    /// Compiles each status's expression. `key` names the setting in an error.
    pub(super) fn new(key: &str, setting: &DeliveredIfSetting) -> Result<Self, SinkConfigError> {
        let compile = |(status, expression): (&String, &String)| {
            let key = format!("{key}.{status}");
            let status_code = status.parse::<StatusCode>().ok();
            let (condition, columns) = if status_code.is_some_and(is_redirect_after_acting) {
                (EventExpression::of_redirect(expression), "status, response and location")
            } else if status == ANY_SUCCESS_KEY || status_code.is_some_and(|status| status.is_client_error()) {
                (EventExpression::of_response(expression), "status and response")
            } else {
                return Err(error(&key, "is not allowed; use 2xx, or one status: 302, 303, or from 400 to 499"));
            };

            let condition = condition
                .map_err(|reason| error(&key, format!("{reason}; write one SQLite expression over {columns}")))?;
            Ok((status.clone(), Arc::new(condition)))
        };

        setting.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// The key that lists `status`, and its expression.
    pub(super) fn condition_for(&self, status: StatusCode) -> Option<(&String, &Arc<EventExpression>)> {
        self.0.get_key_value(if status.is_success() { ANY_SUCCESS_KEY } else { status.as_str() })
    }
}
