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
    (1..=FIELDS_MAX).try_for_each(|field_count| {
        connection.create_scalar_function("form_encode", 2 * field_count, flags, |call| encode_form(call))
    })
}

/// URL-encodes the call's arguments, which alternate between names and values. A field whose value is NULL is left out.
fn encode_form(call: &Context<'_>) -> rusqlite::Result<String> {
    let mut form = String::new();
    for name_index in (0..call.len()).step_by(2) {
        let null_name_error = || Error::UserFunctionError("form_encode: a field's name is NULL".into());
        let name = value_bytes(call.get_raw(name_index)).ok_or_else(null_name_error)?;
        if let Some(value) = value_bytes(call.get_raw(name_index + 1)) {
            if !form.is_empty() {
                form.push('&');
            }
            form.extend(form_urlencoded::byte_serialize(&name).chain(["="]));
            form.extend(form_urlencoded::byte_serialize(&value));
        }
    }
    Ok(form)
}

fn value_bytes(value: ValueRef<'_>) -> Option<Cow<'_, [u8]>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(number) => Some(number.to_string().into_bytes().into()),
        ValueRef::Real(number) => Some(format!("{number:?}").into_bytes().into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.into()),
    }
}
