//! Executes requests on a stream's SQLite connection.
//!
//! Called by `http.rs` on a thread that may block. Error codes are those of sqld: the primary code's name, and
//! `SQLITE_UNKNOWN` or `SQL_INPUT_ERROR` where SQLite itself has only `SQLITE_ERROR`.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::types::ValueRef;
use rusqlite::{ErrorCode, Statement};

use super::wire::{
    Batch, BatchResult, Column, Condition, DescribeResult, Error, Param, Request, Response, Stmt, StmtResult, Text,
    Value,
};
use super::{Shared, Stream, rules};

/// Reads with and without padding, writes without, as the specification allows.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_encode_padding(false).with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The code of an error that sqld answers with HTTP 403 for the whole pipeline.
pub(crate) const FORBIDDEN: &str = "FORBIDDEN";

/// The code of an error that sqld answers with HTTP 500 for the whole pipeline.
pub(crate) const UNENCODABLE: &str = "UNENCODABLE";

/// Ends a batch at once and leaves its transaction open.
const TOO_LARGE: &str = "RESPONSE_TOO_LARGE";

/// The largest value that a replica accepts from its primary, in bytes.
const FORWARDED_MAX: usize = 4 << 20;

/// The size of the response to one request. sqld returns rows even when they are not wanted.
struct Size {
    max: usize,
    /// Whether a primary executes the request. It has no limit, so its replica fails only afterwards.
    proxied: bool,
    total: usize,
    largest: usize,
}

impl Size {
    /// Counts a value as sqld does: a blob by its bytes, anything else by its JSON.
    fn add(&mut self, value: ValueRef<'_>) -> Result<(), Error> {
        let bytes = match value {
            ValueRef::Null => 15,
            ValueRef::Integer(i) => 29 + i.to_string().len(),
            ValueRef::Real(r) => 26 + r.to_string().len(),
            ValueRef::Text(text) => match std::str::from_utf8(text) {
                Ok(text) => 26 + text.len(),
                Err(_) if self.proxied => return Err(broken()),
                Err(e) => return Err(Error::new(UNENCODABLE, e.to_string())),
            },
            ValueRef::Blob(bytes) => bytes.len(),
        };
        self.total += bytes;
        self.largest = self.largest.max(bytes);
        if self.proxied { Ok(()) } else { self.check() }
    }

    fn check(&self) -> Result<(), Error> {
        if self.proxied && self.largest > FORWARDED_MAX {
            return Err(broken());
        }
        if self.total > self.max { Err(Error::new(TOO_LARGE, "Response is too large")) } else { Ok(()) }
    }
}

fn broken() -> Error {
    Error::new(UNENCODABLE, "Connection with primary broken")
}

fn ends_batch(error: &Error) -> bool {
    [TOO_LARGE, UNENCODABLE].contains(&&*error.code)
}

/// One request.
pub(crate) fn run(shared: &Shared, stream: &mut Stream, request: Request) -> Result<Response, Error> {
    Ok(match request {
        Request::Close => Response::Close,
        Request::Execute { stmt } => {
            let mut size = admit(shared, stream, [&stmt].into_iter())?;
            let is_local = stream.db.is_autocommit() && text_of(stream, &stmt.text)?.starts_with("SELECT");
            let stale = shared.stale().filter(|_| is_local);
            let result = step(shared, stale.as_ref().unwrap_or(stream), &stmt, &mut size)?;
            size.check()?;
            Response::Execute { result }
        }
        Request::Batch { batch } => Response::Batch { result: self::batch(shared, stream, &batch)? },
        Request::Sequence(text) => {
            let sql = text_of(stream, &text)?;
            stream.db.execute_batch(&sql).map_err(|e| error(&e))?;
            Response::Sequence
        }
        Request::Describe(text) => Response::Describe { result: describe(stream, &text)? },
        Request::StoreSql { sql_id, sql } => {
            if stream.stored.contains_key(&sql_id) {
                return Err(Error::new(rules::PROTOCOL, format!("SQL text {sql_id} already exists")));
            }
            if stream.stored.len() >= shared.options.stored_max {
                return Err(Error::new("SQL_STORE_TOO_MANY", "the stream cannot store more SQL texts"));
            }
            if sql.len() > rules::STORED_BYTES_MAX {
                return Err(Error::new("SQL_STORE_TOO_LARGE", "the statement is too large to be stored"));
            }
            stream.stored.insert(sql_id, sql);
            Response::StoreSql
        }
        Request::CloseSql { sql_id } => {
            stream.stored.remove(&sql_id);
            Response::CloseSql
        }
        Request::GetAutocommit => Response::GetAutocommit { is_autocommit: stream.db.is_autocommit() },
    })
}

fn text_of(stream: &Stream, text: &Text) -> Result<String, Error> {
    match (&text.sql, text.sql_id) {
        (Some(sql), None) => Ok(sql.clone()),
        (None, Some(id)) => stream
            .stored
            .get(&id)
            .cloned()
            .ok_or_else(|| Error::new(rules::PROTOCOL, format!("no text is stored under {id}"))),
        _ => Err(Error::new(rules::PROTOCOL, "exactly one of sql and sql_id must be given")),
    }
}

/// The one statement of a text.
fn single<'a>(stream: &'a Stream, sql: &'a str) -> Result<Statement<'a>, Error> {
    let mut statements = rusqlite::Batch::new(&stream.db, sql);
    let first = statements.next().map_err(|e| error(&e))?;
    let first = first.ok_or_else(|| Error::new("SQL_NO_STATEMENT", "the text holds no statement"))?;
    if !matches!(statements.next(), Ok(None)) {
        return Err(Error::new("SQL_MANY_STATEMENTS", "the text holds more than one statement"));
    }
    Ok(first)
}

/// Parses and authorises every statement before any runs.
fn admit<'a>(shared: &Shared, stream: &Stream, stmts: impl Iterator<Item = &'a Stmt>) -> Result<Size, Error> {
    let mut writes = false;
    for stmt in stmts {
        let sql = text_of(stream, &stmt.text)?;
        rules::parse(&sql)?;
        writes |= rules::writes(&sql);
    }
    if writes && shared.options.read_only {
        return Err(Error::new(FORBIDDEN, "the token does not allow writes"));
    }
    let proxied = shared.options.replica && (writes || !stream.db.is_autocommit());
    Ok(Size { max: shared.options.response_max, proxied, total: 0, largest: 0 })
}

fn step(shared: &Shared, stream: &Stream, stmt: &Stmt, size: &mut Size) -> Result<StmtResult, Error> {
    let injected = rules::writes(&text_of(stream, &stmt.text)?).then(|| shared.write_error()).flatten();
    let result = match injected {
        Some((code, message)) => Err(Error::new(&code, message)),
        None => execute(stream, stmt, size),
    };
    result.map_err(|error| if size.proxied && !ends_batch(&error) { rules::proxied(&error) } else { error })
}

fn execute(stream: &Stream, stmt: &Stmt, size: &mut Size) -> Result<StmtResult, Error> {
    let sql = text_of(stream, &stmt.text)?;
    let mut statement = single(stream, &sql)?;
    bind(&mut statement, stmt)?;
    let before = stream.db.total_changes();
    let cols = columns(&statement);
    let readonly = statement.readonly();
    let mut rows = Vec::new();
    let mut found = statement.raw_query();
    while let Some(row) = found.next().map_err(|e| error(&e))? {
        let mut values = Vec::with_capacity(cols.len());
        for at in 0..cols.len() {
            let field = row.get_ref(at).map_err(|e| error(&e))?;
            size.add(field)?;
            values.push(value(field));
        }
        rows.push(values);
    }
    drop(found);
    let changed = stream.db.total_changes() - before;
    let affected = if readonly || changed == 0 { 0 } else { stream.db.changes() };
    let last_insert_rowid = Some(stream.db.last_insert_rowid().to_string());
    Ok(StmtResult { cols, rows, affected_row_count: affected, last_insert_rowid })
}

fn columns(statement: &Statement<'_>) -> Vec<Column> {
    let names = statement.column_names().map(|name| Some(name.to_owned()));
    names.map(|name| Column { name, decltype: None }).collect()
}

fn value(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(i) => Value::Integer { value: i.to_string() },
        ValueRef::Real(value) => Value::Float { value },
        ValueRef::Text(text) => Value::Text { value: String::from_utf8_lossy(text).into_owned() },
        ValueRef::Blob(bytes) => Value::Blob { base64: BASE64.encode(bytes) },
    }
}

fn bind(statement: &mut Statement<'_>, stmt: &Stmt) -> Result<(), Error> {
    let invalid = |message: String| Error::new("ARGS_INVALID", message);
    if !stmt.args.is_empty() && !stmt.named_args.is_empty() {
        return Err(Error::new("ARGS_BOTH_POSITIONAL_AND_NAMED", "args and named_args are both given"));
    }
    let mut places = Vec::new();
    for (at, value) in stmt.args.iter().enumerate() {
        if at >= statement.parameter_count() {
            return Err(invalid(format!("{} values for {} parameters", stmt.args.len(), statement.parameter_count())));
        }
        places.push((at + 1, value));
    }
    for arg in &stmt.named_args {
        let names = [arg.name.clone(), format!(":{}", arg.name), format!("@{}", arg.name), format!("${}", arg.name)];
        let found = names.iter().find_map(|name| statement.parameter_index(name).ok().flatten());
        places.push((found.ok_or_else(|| invalid(format!("no parameter {:?}", arg.name)))?, &arg.value));
    }
    if places.len() < statement.parameter_count() && statement.is_explain() == 0 {
        return Err(invalid(format!("{} values for {} parameters", places.len(), statement.parameter_count())));
    }
    for (at, value) in places {
        let bound = match value {
            Value::Null => statement.raw_bind_parameter(at, rusqlite::types::Null),
            Value::Integer { value } => {
                let number: i64 = value.parse().map_err(|_| invalid(format!("{value:?} is no 64-bit integer")))?;
                statement.raw_bind_parameter(at, number)
            }
            Value::Float { value } => statement.raw_bind_parameter(at, value),
            Value::Text { value } => statement.raw_bind_parameter(at, value),
            Value::Blob { base64 } => {
                let bytes = BASE64.decode(base64).map_err(|e| invalid(e.to_string()))?;
                statement.raw_bind_parameter(at, bytes)
            }
        };
        bound.map_err(|e| error(&e))?;
    }
    Ok(())
}

fn batch(shared: &Shared, stream: &Stream, batch: &Batch) -> Result<BatchResult, Error> {
    let mut size = admit(shared, stream, batch.steps.iter().map(|step| &step.stmt))?;
    if batch.steps.len() > shared.options.steps_max {
        return Err(Error::new("TRANSACTION_TIMEOUT", "Transaction timed out"));
    }
    let mut result = BatchResult { step_results: Vec::new(), step_errors: Vec::new() };
    for step in &batch.steps {
        let runs = match &step.condition {
            Some(condition) if shared.options.conditions => holds(stream, condition, &result)?,
            _ => true,
        };
        let (done, failed) = match runs.then(|| self::step(shared, stream, &step.stmt, &mut size)) {
            Some(Err(error)) if ends_batch(&error) => return Err(error),
            Some(Ok(done)) => (Some(done), None),
            Some(Err(error)) => (None, Some(error)),
            None => (None, None),
        };
        result.step_results.push(done);
        result.step_errors.push(failed);
    }
    size.check()?;
    Ok(result)
}

fn holds(stream: &Stream, condition: &Condition, so_far: &BatchResult) -> Result<bool, Error> {
    let known = |step: usize| {
        let missing = || Error::new(rules::PROTOCOL, format!("step {step} is not before this one"));
        (step < so_far.step_results.len()).then_some(step).ok_or_else(missing)
    };
    let each = |conds: &[Condition]| conds.iter().map(|c| holds(stream, c, so_far)).collect::<Result<Vec<_>, _>>();
    Ok(match condition {
        Condition::Ok { step } => so_far.step_results[known(*step)?].is_some(),
        Condition::Error { step } => so_far.step_errors[known(*step)?].is_some(),
        Condition::Not { cond } => !holds(stream, cond, so_far)?,
        Condition::And { conds } => each(conds)?.into_iter().all(|held| held),
        Condition::Or { conds } => each(conds)?.into_iter().any(|held| held),
        Condition::IsAutocommit => stream.db.is_autocommit(),
    })
}

fn describe(stream: &Stream, text: &Text) -> Result<DescribeResult, Error> {
    let sql = text_of(stream, text)?;
    let statement = single(stream, &sql)?;
    let params = (1..=statement.parameter_count())
        .map(|at| Param { name: statement.parameter_name(at).map(str::to_owned) })
        .collect();
    Ok(DescribeResult {
        params,
        cols: columns(&statement),
        is_explain: statement.is_explain() != 0,
        is_readonly: statement.readonly(),
    })
}

fn error(e: &rusqlite::Error) -> Error {
    let (code, message) = match e {
        rusqlite::Error::SqlInputError { msg, offset, .. } => {
            return Error::new("SQL_INPUT_ERROR", format!("SQL input error: {msg} (at offset {offset})"));
        }
        rusqlite::Error::SqliteFailure(failure, message) => {
            let code = match failure.code {
                ErrorCode::ConstraintViolation => "SQLITE_CONSTRAINT",
                ErrorCode::DatabaseBusy => "SQLITE_BUSY",
                ErrorCode::DatabaseLocked => "SQLITE_LOCKED",
                ErrorCode::TypeMismatch => "SQLITE_MISMATCH",
                ErrorCode::TooBig => "SQLITE_TOOBIG",
                ErrorCode::ReadOnly => "SQLITE_READONLY",
                ErrorCode::DiskFull => "SQLITE_FULL",
                ErrorCode::SystemIoFailure => "SQLITE_IOERR",
                ErrorCode::OperationInterrupted => "SQLITE_INTERRUPT",
                _ => "SQLITE_UNKNOWN",
            };
            (code, message.clone().unwrap_or_else(|| failure.to_string()))
        }
        other => ("SQLITE_UNKNOWN", other.to_string()),
    };
    Error::new(code, format!("SQLite error: {message}"))
}
