//! Runs many small statements in one anonymous PL/pgSQL block.
//!
//! Called by the session. A statement that is sent alone is parsed, planned and answered separately, which takes several times
//! longer than executing it. A `DO` block plans each text once and leaves nothing in the session. Invariants: values reach the
//! block as bind parameters of a cursor, never as SQL; they are read by the input functions of the types that the server has
//! inferred; when a block fails, its statements are sent one by one to find the cause.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use litepost_sql::dialect::StatementKind;

use super::describe::DescribedStatement;
use super::transaction::{INPUT, QueryMessage, QueryPurpose, literal};
use super::types::EncodedValue;

/// A text is put into blocks when a batch has this many statements with it.
const USES_MIN: usize = 4;
/// Fewer consecutive statements do not repay the cost of compiling a block.
const STATEMENTS_MIN: usize = 16;
/// A statement with more bytes of values is sent alone.
const STATEMENT_BYTES_MAX: usize = 32 * 1_024;
/// A block ends once it has this many bytes of values.
const BLOCK_BYTES_MAX: usize = 1_024 * 1_024;

/// A statement with its encoded values.
pub(super) type BoundStatement = (Arc<DescribedStatement>, Vec<EncodedValue>);

/// The statements as messages, in the same order, with suitable neighbours combined.
pub(super) fn combine(statements: Vec<BoundStatement>) -> Vec<QueryMessage> {
    let mut uses: HashMap<usize, usize> = HashMap::new();
    for (described, _) in &statements {
        *uses.entry(Arc::as_ptr(described).addr()).or_default() += 1;
    }
    let (mut messages, mut run, mut run_bytes) = (Vec::new(), Vec::new(), 0);
    for (at, (described, values)) in statements.into_iter().enumerate() {
        let bytes: usize = values.iter().map(EncodedValue::len).sum();
        let suits =
            uses[&Arc::as_ptr(&described).addr()] >= USES_MIN && bytes <= STATEMENT_BYTES_MAX && suits(&described);
        if !suits || run_bytes > BLOCK_BYTES_MAX {
            flush(&mut run, &mut messages);
            run_bytes = 0;
        }
        if suits {
            run_bytes += bytes;
            run.push((at, (described, values)));
        } else {
            messages.push(QueryMessage::step(at, &described, values));
        }
    }
    flush(&mut run, &mut messages);
    messages
}

/// Whether the statement means the same in PL/pgSQL.
fn suits(described: &DescribedStatement) -> bool {
    matches!(described.outline.verb, StatementKind::Write | StatementKind::Query)
        && !described.outline.names_found
        && described.parameters.iter().all(|parameter| parameter.declaration.is_some())
}

fn flush(run: &mut Vec<(usize, BoundStatement)>, messages: &mut Vec<QueryMessage>) {
    if run.len() < STATEMENTS_MIN {
        messages.extend(run.drain(..).map(|(at, (described, values))| QueryMessage::step(at, &described, values)));
        return;
    }
    let (mut texts, mut input): (Vec<Arc<DescribedStatement>>, _) = (Vec::new(), Vec::new());
    for (_, (described, values)) in run.drain(..) {
        let branch = texts.iter().position(|known| Arc::ptr_eq(known, &described)).unwrap_or_else(|| {
            texts.push(described);
            texts.len() - 1
        });
        input.push(Some(branch.to_string()));
        input.extend(values.into_iter().map(EncodedValue::into_text));
    }
    messages.extend(QueryMessage::block(source(&texts), input, QueryPurpose::Block));
}

/// The block. Its input is, for each statement, the index of its text and then its values. Variable names contain a space, and
/// a column takes precedence over them.
fn source(texts: &[Arc<DescribedStatement>]) -> String {
    const VALUES: &str = "\"litepost values\"";
    const AT: &str = "\"litepost at\"";
    let mut branches = String::new();
    // Writing into a String cannot fail.
    for (branch, described) in texts.iter().enumerate() {
        let _ = writeln!(branches, "WHEN '{branch}' THEN DECLARE");
        for (number, parameter) in (1..).zip(&described.parameters) {
            let ty = parameter.declaration.as_deref().unwrap_or_default();
            let _ = writeln!(branches, "\"${number}\" {ty} := {VALUES}[{AT} + {number}];");
        }
        let (before, after) =
            if described.outline.returns_rows { ("FOR \"litepost row\" IN ", "LOOP END LOOP") } else { ("", "") };
        let next = described.parameters.len() + 1;
        let _ = writeln!(branches, "BEGIN {before}{}\n{after}; {AT} := {AT} + {next}; END;", described.sql);
    }
    let body = format!(
        "#variable_conflict use_column\n\
         DECLARE \"{INPUT}\" refcursor := '{INPUT}'; {VALUES} text[]; {AT} int4 := 1; \"litepost row\" record;\n\
         BEGIN FETCH \"{INPUT}\" INTO {VALUES}; CLOSE \"{INPUT}\";\n\
         WHILE {AT} <= pg_catalog.cardinality({VALUES}) LOOP CASE {VALUES}[{AT}]\n{branches}END CASE; END LOOP; END"
    );
    format!("DO {}", literal(&body))
}
