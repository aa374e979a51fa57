//! The SQL function `form_encode(name, value, ...)`.
//!
//! Invariant: no name or value can add a field, or end one.

use std::borrow::Cow;

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error};

const FIELDS_MAX: i32 = 63;

/// Each even number of arguments is registered, so that an odd one fails when the expression is compiled.
pub(super) fn register(connection: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    (1..=FIELDS_MAX)
        .try_for_each(|fields| connection.create_scalar_function("form_encode", 2 * fields, flags, |call| encode(call)))
}

fn encode(call: &Context<'_>) -> rusqlite::Result<String> {
    let mut form = String::new();
    for at in (0..call.len()).step_by(2) {
        let unnamed = || Error::UserFunctionError("form_encode: a field's name is NULL".into());
        let name = bytes(call.get_raw(at)).ok_or_else(unnamed)?;
        if let Some(value) = bytes(call.get_raw(at + 1)) {
            form.extend((!form.is_empty()).then_some('&'));
            form.extend(form_urlencoded::byte_serialize(&name).chain(["="]));
            form.extend(form_urlencoded::byte_serialize(&value));
        }
    }
    Ok(form)
}

fn bytes(value: ValueRef<'_>) -> Option<Cow<'_, [u8]>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(number) => Some(number.to_string().into_bytes().into()),
        ValueRef::Real(number) => Some(format!("{number:?}").into_bytes().into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.into()),
    }
}
