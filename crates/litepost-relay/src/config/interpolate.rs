//! `${VAR}`, `${VAR:-default}`, `${file:PATH}`, `${cmd:COMMAND}`, `${credential:NAME}` in any string.
//!
//! Called by the reader for every string of the file. Invariant: a value that was resolved is remembered, so that no
//! message ever shows it.

use litepost_core::Hint;

use super::problem::{ConfigProblem, Span};
use super::secrets::{self, REFERENCES, is_secret};
use super::variables::VariableSources;

/// Substitutes variables, and collects their values for masking.
pub(crate) struct VariableResolver<'a> {
    /// Where variables come from.
    pub(crate) variables: &'a mut VariableSources,
    /// Folder of the configuration file.
    pub(crate) folder: &'a std::path::Path,
    /// Leaves `connection` tables unresolved, because commands that only read outboxes need no secrets.
    pub(crate) skip_connections: bool,
    /// Resolved values with the words they are shown as.
    pub(crate) masks: Vec<(String, String)>,
}

#[derive(Debug)]
pub(crate) struct InterpolationError {
    message: String,
    label: String,
    hint: Option<String>,
}

impl InterpolationError {
    fn new(message: impl Into<String>, label: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { message: message.into(), label: label.into(), hint: Some(hint.into()) }
    }

    pub(crate) fn into_problem(self, path: &str, span: Span) -> ConfigProblem {
        ConfigProblem {
            hint: self.hint.map(Hint::from),
            ..ConfigProblem::error(path, format!("{path}: {}", self.message)).at(Some(span)).label(self.label)
        }
    }
}

/// Resolves `text`; true when it held anything to resolve.
pub(crate) fn resolve_text(
    text: &str,
    path: &str,
    connection: bool,
    resolver: &mut VariableResolver<'_>,
) -> Result<(String, bool), InterpolationError> {
    if connection && resolver.skip_connections {
        return Ok((text.to_owned(), false));
    }
    if connection && is_secret(path) && REFERENCES.iter().any(|word| text.starts_with(word)) {
        return Ok((reference(text, resolver)?, true));
    }
    if !text.contains("${") {
        return Ok((text.to_owned(), false));
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut resolved = false;
    while let Some(at) = rest.find("${") {
        if rest[..at].ends_with('$') {
            // `$${` stands for `${`.
            out.push_str(&rest[..at]);
            out.push('{');
            rest = &rest[at + 2..];
            continue;
        }
        out.push_str(&rest[..at]);
        let Some(end) = closing(&rest[at..]) else {
            return Err(InterpolationError::new(
                "a ${ is never closed",
                "no } follows",
                "write ${NAME}, or $${ for a literal ${",
            ));
        };
        out.push_str(&reference(&rest[at + 2..at + end], resolver)?);
        resolved = true;
        rest = &rest[at + end + 1..];
    }
    out.push_str(rest);
    if resolved {
        // What the file itself says around the variable is no secret, but the whole is what a driver may repeat.
        resolver.masks.push((out.clone(), text.to_owned()));
    }
    Ok((out, resolved))
}

/// Where the reference ends that `text` begins with: at the brace that closes its own, be there others within (`${A:-${B}}`, a command of
/// awk's); at the first one when they do not match.
fn closing(text: &str) -> Option<usize> {
    let mut open = 0;
    let matching = text.char_indices().find(|(_, c)| {
        open += i32::from(*c == '{') - i32::from(*c == '}');
        *c == '}' && open == 0
    });
    matching.map(|(at, _)| at).or_else(|| text.find('}'))
}

/// Resolves what stands between the braces.
fn reference(inner: &str, resolver: &mut VariableResolver<'_>) -> Result<String, InterpolationError> {
    let show = format!("${{{inner}}}");
    let value = if let Some(file) = inner.strip_prefix("file:") {
        secrets::from_file(&resolver.folder.join(file.trim())).map_err(|why| {
            InterpolationError::new(
                why,
                "this file",
                "give the path of a readable file; its trailing newline is ignored",
            )
        })?
    } else if let Some(command) = inner.strip_prefix("cmd:") {
        secrets::from_command(command.trim(), resolver.folder).map_err(|why| {
            InterpolationError::new(why, "this command", "make the command print the secret and exit with status 0")
        })?
    } else if let Some(name) = inner.strip_prefix("credential:") {
        secrets::from_credential(name.trim(), resolver.variables.get("CREDENTIALS_DIRECTORY").as_deref()).map_err(
            |why| InterpolationError::new(why, "this credential", "pass it with LoadCredential= in the systemd unit"),
        )?
    } else {
        return variable(inner, &show, resolver);
    };
    resolver.masks.push((value.clone(), show));
    Ok(value)
}

fn variable(inner: &str, show: &str, resolver: &mut VariableResolver<'_>) -> Result<String, InterpolationError> {
    let (name, default) = match inner.split_once(":-") {
        Some((name, default)) => (name, Some(default)),
        None => (inner, None),
    };
    let legal = name.chars().next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !legal {
        return Err(InterpolationError::new(
            format!("{show} is not a valid variable reference"),
            "invalid variable name",
            "use only letters, digits and _ in the name, or write $${ for a literal ${",
        ));
    }
    let found = resolver.variables.lookup(name).map_err(|why| {
        InterpolationError::new(
            format!("cannot look up the variable {name}: {why}"),
            "this variable",
            "fix the cause above, or set the variable in the environment",
        )
    })?;
    match (found, default) {
        // As in a shell, `:-` also stands in for an empty value, and may be a reference itself.
        (Some(value), Some(default)) if value.is_empty() => Ok(resolve_text(default, "", false, resolver)?.0),
        (Some(value), _) => {
            resolver.masks.push((value.clone(), format!("${{{name}}}")));
            Ok(value)
        }
        (None, Some(default)) => Ok(resolve_text(default, "", false, resolver)?.0),
        (None, None) => Err(InterpolationError::new(
            format!("the variable {name} is not set"),
            "needs this variable",
            format!(
                "set {name} in the environment or in {}, or give a default: ${{{name}:-…}}",
                resolver.folder.join(".env").display()
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<String, String> {
        let mut variables = VariableSources::of([("HOST", "db.example"), ("EMPTY", ""), ("PASS", "hunter22")]);
        let mut resolver = VariableResolver {
            variables: &mut variables,
            folder: std::path::Path::new("."),
            skip_connections: false,
            masks: Vec::new(),
        };
        resolve_text(text, "app.a.sink.b.connection.url", true, &mut resolver)
            .map(|(text, _)| text)
            .map_err(|fault| fault.message)
    }

    #[test]
    fn variables_defaults_and_escapes() {
        assert_eq!(resolve("pg://${HOST}:${PORT:-5432}/x").unwrap(), "pg://db.example:5432/x");
        assert_eq!(resolve("${EMPTY}|${EMPTY:-full}|${NONE:-}").unwrap(), "|full|");
        assert_eq!(resolve("$${HOST} $HOST $5 }").unwrap(), "${HOST} $HOST $5 }");
        assert_eq!(resolve("plain").unwrap(), "plain");
        assert_eq!(resolve("${NONE:-${HOST}}/${HOST:-${NONE}}").unwrap(), "db.example/db.example");
        assert_eq!(resolve("${NONE:-{key}}|${HOST:-{key}}").unwrap(), "{key}|db.example");
        assert_eq!(resolve("${cmd:echo a b | awk '{print $2}'}").unwrap(), "b");
    }

    #[test]
    fn what_cannot_be_resolved_says_which() {
        assert_eq!(resolve("${NONE}").unwrap_err(), "the variable NONE is not set");
        assert_eq!(resolve("${HOST").unwrap_err(), "a ${ is never closed");
        assert_eq!(resolve("${}").unwrap_err(), "${} is not a valid variable reference");
        assert_eq!(resolve("${A-B}").unwrap_err(), "${A-B} is not a valid variable reference");
    }
}
