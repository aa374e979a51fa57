//! A libSQL server for table replication.
//!
//! Invariant: no transaction stays open between two requests, because servers limit its duration or have no streams.

use std::fmt;
use std::time::Duration;

use litepost_core::{Unavailable, UnavailableKind};
use reqwest::Url;

use super::client::{Client, Refusal, Stream};
use super::errors::{self, Blame};
use super::wire::{Batch, Condition, Error, Outcome, Pipeline, Request, Response, Step, Stmt};
use super::{Endpoint, factory};
use crate::remote::{Failure, connection_only};
use crate::sink::{SinkConfigError, SinkSettings};

/// The server of a `libsql` destination. It is displayed without secrets.
pub struct Libsql(Endpoint);

/// A connection to it. Its calls have no time limit.
#[derive(Debug)]
pub struct LibsqlClient {
    client: Client,
    base: Url,
}

impl Libsql {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        factory(&connection_only(settings)).map(|factory| Self(factory.endpoint))
    }

    /// Connects, without a time limit.
    pub async fn connect(&self) -> Result<LibsqlClient, Unavailable> {
        Ok(LibsqlClient { client: Client::connect(&self.0).await?, base: self.0.base.clone() })
    }

    /// The time allowed for connecting.
    pub fn connect_timeout(&self) -> Duration {
        self.0.connect_timeout
    }

    /// The time allowed for one batch.
    pub fn timeout(&self) -> Duration {
        self.0.batch_timeout
    }
}

impl fmt::Display for Libsql {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0.shown)
    }
}

impl LibsqlClient {
    /// The JSON answer to a query. It is left unparsed so that the caller can read floats without rounding.
    pub async fn query(&self, sql: &str) -> Result<Vec<u8>, Failure> {
        let requests = self.closed(Request::Execute { stmt: Stmt { want_rows: true, ..Stmt::plain(sql) } });
        self.client.post(&self.base, &Pipeline { baton: None, requests: &requests }).await.map_err(refused)
    }

    /// Runs `statements` in one transaction, without enforcing foreign keys.
    pub async fn transaction(&self, statements: &[&str]) -> Result<(), Failure> {
        let mut steps = vec![Step { condition: None, stmt: Stmt::plain("PRAGMA foreign_keys = OFF") }];
        for sql in ["BEGIN IMMEDIATE"].iter().chain(statements).chain(&["COMMIT"]) {
            steps.push(Step { condition: Some(Condition::Ok { step: steps.len() - 1 }), stmt: Stmt::plain(sql) });
        }
        let commit = steps.len() - 1;
        let failed = vec![Condition::Ok { step: 1 }, Condition::Ok { step: commit }.negated()];
        steps.push(Step { condition: Some(Condition::And { conds: failed }), stmt: Stmt::plain("ROLLBACK") });
        let requests = self.closed(Request::Batch { batch: Batch { steps } });
        let answer = self.client.pipeline(&mut Stream::default(), &requests).await.map_err(refused)?;
        let error = match answer.into_iter().next() {
            Some(Outcome::Ok { response: Response::Batch { result } }) => {
                if result.step_results.get(commit).is_some_and(Option::is_some) {
                    return Ok(());
                }
                result.step_errors.into_iter().flatten().next()
            }
            Some(Outcome::Error { error }) => Some(error),
            _ => None,
        };
        Err(match error {
            Some(error) => self.failure(error.code, &error.message),
            None => Failure::Unavailable(Unavailable::new(UnavailableKind::Server, "the server did not commit")),
        })
    }

    /// Classifies an error in the server's answer.
    pub fn failure(&self, code: Option<String>, message: &str) -> Failure {
        match errors::sort(&Error { code, message: self.client.clean_text(message) }) {
            Blame::Unavailable(unavailable) => Failure::Unavailable(unavailable),
            Blame::Rejected(rejection) | Blame::Unclear(rejection) => {
                Failure::of(crate::sql::Fault::Rejected(rejection))
            }
        }
    }

    fn closed<'a>(&self, request: Request<'a>) -> Vec<Request<'a>> {
        [request].into_iter().chain(self.client.is_whole().then_some(Request::Close)).collect()
    }
}

fn refused(refusal: Refusal) -> Failure {
    Failure::Unavailable(refusal.why)
}
