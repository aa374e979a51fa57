//! `delivered_if`: expressions that judge a response by its body, or a redirect by its `Location`.
//!
//! Invariant: it applies only to the statuses that it lists, which are 2xx, 302, 303 and 4xx.

use std::collections::BTreeMap;
use std::sync::Arc;

use reqwest::{Method, StatusCode};

use super::error;
use crate::expression::EventExpression;
use crate::sink::SinkConfigError;

const ANY_SUCCESS_KEY: &str = "2xx";
const NOT_FOUND_KEY: &str = "404";

pub(super) const DELETED_ALREADY_HINT: &str = "to accept the API's own answer for a missing resource, add a line such as \
    connection.delivered_if.404 = \"response LIKE '%no such contact%'\"";

/// Whether a receiver may answer `status` after it has acted. The other redirects ask for the request to be sent elsewhere.
pub(super) fn is_redirect_after_acting(status: StatusCode) -> bool {
    matches!(status, StatusCode::FOUND | StatusCode::SEE_OTHER)
}

/// Expressions by status.
pub(super) type DeliveredIfSetting = BTreeMap<String, String>;

/// A checked [`DeliveredIfSetting`].
pub(super) struct DeliveredIf {
    conditions: BTreeMap<String, Arc<EventExpression>>,
    /// Whether the rule for 404 is meant for a DELETE. For a request that saves, the same answer is a failure.
    is_404_for_deletes: bool,
}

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

        Ok(Self { conditions: setting.iter().map(compile).collect::<Result<_, _>>()?, is_404_for_deletes: false })
    }

    pub(super) fn judges_404(&self) -> bool {
        self.conditions.contains_key(NOT_FOUND_KEY)
    }

    pub(super) fn restrict_404_to_deletes(&mut self) {
        self.is_404_for_deletes = true;
    }

    /// Adds the rules of `defaults` for the statuses that have none.
    pub(super) fn inherit(&mut self, defaults: &Self) {
        if !self.judges_404() {
            self.is_404_for_deletes = defaults.is_404_for_deletes;
        }
        for (status, condition) in &defaults.conditions {
            self.conditions.entry(status.clone()).or_insert_with(|| Arc::clone(condition));
        }
    }

    /// The key that lists `status`, and its expression.
    pub(super) fn condition_for(
        &self,
        method: &Method,
        status: StatusCode,
    ) -> Option<(&String, &Arc<EventExpression>)> {
        if status == StatusCode::NOT_FOUND && self.is_404_for_deletes && method != Method::DELETE {
            return None;
        }
        self.conditions.get_key_value(if status.is_success() { ANY_SUCCESS_KEY } else { status.as_str() })
    }
}
