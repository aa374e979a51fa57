//! How pages, links and forms name an outbox.
//!
//! Invariant: they use its whole name and never its index, which a restart can give to another tenant.

use litepost_core::Seq;
use maud::{Markup, html};

use crate::error::ApiError;
use crate::state::{AdminState, ServedOutbox};

#[derive(Clone, Debug, Default)]
pub(crate) struct NamedOutbox {
    /// Valid only in this process.
    pub(crate) index: usize,
    /// Its `database` in the API.
    pub(crate) name: String,
    /// Whether a reader needs its name to tell it from others.
    pub(crate) is_one_of_several: bool,
}

impl NamedOutbox {
    /// The outbox at `index` of `outboxes`. It has no name if there is none.
    pub(crate) fn at(outboxes: &[ServedOutbox], index: usize) -> Self {
        outboxes.get(index).map_or(Self { index, ..Self::default() }, |outbox| Self {
            index,
            name: outbox.location.to_string(),
            is_one_of_several: outboxes.len() > 1 || outbox.is_tenant,
        })
    }

    /// The hidden field of a form that acts on it.
    pub(crate) fn field(&self) -> (&'static str, &str) {
        ("file", &self.name)
    }

    /// The address of a list, for this outbox.
    pub(crate) fn url(&self, path: &str, parameters: &[(&str, &str)]) -> String {
        list_url(path, &[&[self.field()], parameters].concat())
    }

    pub(crate) fn destination_url(&self, destination: &str) -> String {
        self.item_url("destinations", &encode_segment(destination))
    }

    pub(crate) fn event_url(&self, seq: Seq) -> String {
        self.item_url("events", &seq.to_string())
    }

    pub(crate) fn dead_letter_url(&self, dead_id: i64) -> String {
        self.item_url("dead", &dead_id.to_string())
    }

    pub(crate) fn event_link(&self, seq: Seq) -> Markup {
        html! { a href=(self.event_url(seq)) { (seq) } }
    }

    pub(crate) fn destination_link(&self, destination: &str) -> Markup {
        html! { a href=(self.destination_url(destination)) { (destination) } }
    }

    /// A title with the outbox's name, if that is needed.
    pub(crate) fn title(&self, subject: &str) -> String {
        if self.is_one_of_several { format!("{subject} ({})", self.name) } else { subject.to_owned() }
    }

    fn item_url(&self, kind: &str, item: &str) -> String {
        format!("/{kind}/{}/{item}", encode_segment(&path_segment(&self.name)))
    }
}

impl AdminState {
    pub(crate) fn outbox(&self, index: usize) -> NamedOutbox {
        NamedOutbox::at(&self.shown.sources(), index)
    }

    pub(crate) fn outbox_named(&self, name: &str) -> Result<NamedOutbox, ApiError> {
        self.file_named(name).map(|index| self.outbox(index))
    }
}

/// The address of a list. Empty parameters are left out.
pub(crate) fn list_url(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty())).finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

/// An outbox's name as one segment of a path. A proxy may decode an escaped slash, so it has none.
pub(crate) fn path_segment(name: &str) -> String {
    name.replace(['/', '\\'], "~")
}

fn encode_segment(text: &str) -> String {
    let encoded_text: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
    // Form encoding writes a space as `+`, which a path would take literally.
    encoded_text.replace('+', "%20").replace("%7E", "~")
}
