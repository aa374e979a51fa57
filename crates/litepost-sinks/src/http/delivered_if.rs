//! `delivered_if`: expressions that judge a response by its body.
//!
//! Invariant: it applies only to the statuses that it lists, which are 2xx and 4xx.

use std::collections::BTreeMap;
use std::sync::Arc;

use reqwest::StatusCode;

use super::error;
use crate::expression::EventExpression;
use crate::sink::SinkConfigError;

const ANY_SUCCESS_KEY: &str = "2xx";

/// Expressions by status.
pub(super) type DeliveredIfSetting = BTreeMap<String, String>;

/// A checked [`DeliveredIfSetting`].
pub(super) struct DeliveredIf(BTreeMap<String, Arc<EventExpression>>);

impl DeliveredIf {
    /// Compiles each status's expression. `key` names the setting in an error.
    pub(super) fn new(key: &str, setting: &DeliveredIfSetting) -> Result<Self, SinkConfigError> {
        let compile = |(status, expression): (&String, &String)| {
            let key = format!("{key}.{status}");
            let is_allowed_status =
                status == ANY_SUCCESS_KEY || status.parse::<StatusCode>().is_ok_and(|status| status.is_client_error());
            if !is_allowed_status {
                return Err(error(&key, "is not allowed; use 2xx, or one status from 400 to 499"));
            }

            let condition = EventExpression::of_response(expression).map_err(|reason| {
                error(&key, format!("{reason}; write one SQLite expression over status and response"))
            })?;
            Ok((status.clone(), Arc::new(condition)))
        };

        setting.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// The key that lists `status`, and its expression.
    pub(super) fn condition_for(&self, status: StatusCode) -> Option<(&String, &Arc<EventExpression>)> {
        self.0.get_key_value(if status.is_success() { ANY_SUCCESS_KEY } else { status.as_str() })
    }
}
