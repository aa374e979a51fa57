//! Refuses two sinks that give the same events to the same handler, which would run each of them twice.

use std::path::{Component, Path};

use crate::config::problem::ConfigProblem;
use crate::config::reader::TomlNode;
use crate::config::spec::{AppSpec, TargetSpec};

/// One error for each sink that overlaps with an earlier one.
pub(in crate::config) fn errors(spec: &AppSpec) -> Vec<ConfigProblem> {
    let handlers: Vec<_> = handler_sinks(spec).collect();

    let errors = handlers.iter().enumerate().filter_map(|(index, sink)| {
        let earlier =
            handlers[..index].iter().find(|earlier| earlier.has_handler_of(sink) && earlier.overlaps(sink))?;
        let path = &sink.target.path;
        let message = format!(
            "{path} has the same handler as {}, and their topics overlap, so it would run twice for such an event",
            earlier.target.path
        );
        let hint = format!("{}; to run it twice on purpose, give them different connection.env", edit(earlier, sink));
        Some(ConfigProblem::error(path, message).at(sink.target.span.clone()).hint(hint))
    });
    errors.collect()
}

/// Another sink that would run the same jobs, if its handler and that of `target` turn out to be of one set.
pub(in crate::config) fn overlapping_sink<'a>(spec: &'a AppSpec, target: &TargetSpec) -> Option<&'a str> {
    let sink = HandlerSink::new(target);
    let mut others = handler_sinks(spec).filter(|other| other.target.path != target.path);
    others.find(|other| other.has_environment_of(&sink) && other.overlaps(&sink)).map(|other| &*other.target.path)
}

fn handler_sinks(spec: &AppSpec) -> impl Iterator<Item = HandlerSink<'_>> {
    let is_handler = |target: &&TargetSpec| target.kind.as_ref().is_some_and(|kind| kind.value == "handler");
    spec.targets.iter().filter(is_handler).map(HandlerSink::new)
}

/// The change of `topics` that separates two sinks.
fn edit(earlier: &HandlerSink<'_>, later: &HandlerSink<'_>) -> String {
    const DEFAULT_JOB_TOPIC: &str = "jobs";

    let takes_all = |sink: &HandlerSink<'_>| sink.topics.iter().any(|pattern| pattern == "*");
    let (wide, narrow) = if takes_all(earlier) { (earlier, later) } else { (later, earlier) };
    if !takes_all(wide) {
        let shared = wide.topics.iter().filter(|pattern| narrow.takes_some_of(pattern));
        return format!("take {:?} from only one of them", Vec::from_iter(shared));
    }

    let path = &wide.target.path;
    if narrow.takes_some_of(DEFAULT_JOB_TOPIC) {
        format!("{path} takes every topic; list its own in `topics`")
    } else {
        format!("in [{path}], write topics = [\"{DEFAULT_JOB_TOPIC}\"], with any other topics that it serves")
    }
}

struct HandlerSink<'a> {
    target: &'a TargetSpec,
    topics: Vec<String>,
}

impl<'a> HandlerSink<'a> {
    fn new(target: &'a TargetSpec) -> Self {
        Self {
            target,
            topics: target.keys.topics.as_ref().map_or_else(|| vec!["*".to_owned()], |given| given.value.0.clone()),
        }
    }

    fn has_environment_of(&self, other: &Self) -> bool {
        self.connection_value("env") == other.connection_value("env") && self.directory() == other.directory()
    }

    fn has_handler_of(&self, other: &Self) -> bool {
        let is_same = |key| self.connection_value(key) == other.connection_value(key);
        ["python", "node", "command"].into_iter().all(is_same) && self.has_environment_of(other)
    }

    /// Sinks with different conditions are taken to divide the events between them.
    fn overlaps(&self, other: &Self) -> bool {
        let conditions = [self.conditions(), other.conditions()];
        let is_divided = conditions[0] != conditions[1] && conditions.iter().all(Option::is_some);

        !is_divided && self.topics.iter().any(|pattern| other.takes_some_of(pattern))
    }

    fn takes_some_of(&self, pattern: &str) -> bool {
        self.topics.iter().any(|own_pattern| patterns_overlap(own_pattern, pattern))
    }

    /// Its `headers` and `where`, unless it has neither.
    fn conditions(&self) -> Option<impl PartialEq> {
        let headers = self.target.keys.headers.as_ref().map_or(&[][..], |given| &given.value.0);
        let expression = self.target.expressions.r#where.as_ref().map(|setting| &setting.value);
        (!headers.is_empty() || expression.is_some()).then_some((headers, expression))
    }

    /// Its `cwd`, in one spelling.
    fn directory(&self) -> std::path::PathBuf {
        let cwd = self.connection_value("cwd");
        let path = Path::new(cwd.as_ref().and_then(toml::Value::as_str).unwrap_or_default());
        path.components().filter(|part| *part != Component::CurDir).collect()
    }

    fn connection_value(&self, key: &str) -> Option<toml::Value> {
        self.target.connection.iter().find(|entry| entry.key == key)?.node.as_ref().map(TomlNode::to_toml)
    }
}

/// Whether some topic matches both patterns.
fn patterns_overlap(pattern: &str, other: &str) -> bool {
    let matches =
        |pattern, topic| litepost_core::TopicPattern::parse(pattern).is_ok_and(|parsed| parsed.matches(topic));
    match (fixed_ends(pattern), fixed_ends(other)) {
        // Each pattern's wildcard can stand for the other's middle.
        (Some((start, end)), Some((other_start, other_end))) => {
            (start.starts_with(other_start) || other_start.starts_with(start))
                && (end.ends_with(other_end) || other_end.ends_with(end))
        }
        _ => matches(pattern, other) || matches(other, pattern),
    }
}

/// The text before a pattern's first wildcard and after its last, if it has one.
fn fixed_ends(pattern: &str) -> Option<(&str, &str)> {
    Some((pattern.split_once('*')?.0, pattern.rsplit_once('*')?.1))
}
