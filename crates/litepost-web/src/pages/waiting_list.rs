//! One page of blocked keys or scheduled events, of one outbox or of all.
//!
//! Outboxes are listed one after the other. Invariant: a page opens only those whose status shows rows, and stops when it is full.

use litepost_store::Snapshot;
use litepost_store::browse::{EventPreview, WaitReason, WaitingEvent};
use maud::{Markup, html};
use serde::Deserialize;

use super::parts::{HtmlTable, outbox_links, pager, unreadable_outboxes};
use super::{destinations, field, operation_form, outbox_choice};
use crate::error::ApiError;
use crate::lists::WaitingQuery;
use crate::named_outbox::{NamedOutbox, list_url};
use crate::state::{AdminState, OutboxStatus};

const PAGE_SIZE: u32 = 50;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WaitingFilter {
    pub(super) destination: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// The outbox at which a later page of all outboxes begins.
    from: String,
    cursor: String,
    limit: Option<u32>,
}

pub(super) struct WaitingRow {
    pub(super) outbox: NamedOutbox,
    pub(super) event: WaitingEvent,
    pub(super) preview: EventPreview,
}

impl WaitingRow {
    /// Identifies the row while its page is refreshed.
    pub(super) fn key(&self) -> String {
        format!("{} {} {}", self.event.seq, self.event.destination, self.outbox.name)
    }

    pub(super) fn skip_form(&self) -> Markup {
        let seq = self.event.seq.to_string();
        let hidden_fields = [self.outbox.field(), ("destination", &self.event.destination), ("seqs", &seq)];
        operation_form("destinations/skip", &hidden_fields, &html! {}, "Skip…")
    }
}

pub(super) struct WaitingPage {
    reason: WaitReason,
    /// `None` if the page shows all outboxes.
    pub(super) chosen_outbox: Option<NamedOutbox>,
    pub(super) filter: WaitingFilter,
    /// Of the outboxes that the page covers.
    pub(super) statuses: Vec<OutboxStatus>,
    pub(super) rows: Vec<WaitingRow>,
    /// The number of rows on all pages; unknown for one type in several outboxes.
    pub(super) total: Option<i64>,
    /// The values of `from` and `cursor` for the next page.
    next: Option<(String, String)>,
}

impl WaitingPage {
    /// Fails if the page covers one outbox, and that cannot be read.
    pub(super) async fn read(
        admin: &AdminState,
        reason: WaitReason,
        chosen_outbox: Option<NamedOutbox>,
        filter: WaitingFilter,
    ) -> Result<Self, ApiError> {
        let statuses = match &chosen_outbox {
            Some(outbox) => Vec::from_iter(admin.file_status(outbox.index).await),
            None => admin.look().await,
        };
        let mut page = Self { reason, chosen_outbox, filter, statuses, rows: Vec::new(), total: None, next: None };

        let outboxes = if let [status] = &page.statuses[..] {
            status.require_readable()?;
            vec![status.named.clone()]
        } else {
            page.total = page.filter.kind.is_empty().then(|| page.counts().iter().map(|(_, count)| count).sum());
            page.remaining_outboxes(admin)?
        };
        page.read_rows(admin, outboxes).await?;
        Ok(page)
    }

    /// The first rows of one destination, for its own page.
    pub(super) async fn read_first(
        admin: &AdminState,
        status: &OutboxStatus,
        destination: &str,
        limit: u32,
    ) -> Result<Self, ApiError> {
        let mut page = Self {
            reason: WaitReason::Blocked,
            chosen_outbox: Some(status.named.clone()),
            filter: WaitingFilter { destination: destination.into(), limit: Some(limit), ..WaitingFilter::default() },
            statuses: vec![status.clone()],
            rows: Vec::new(),
            total: None,
            next: None,
        };
        page.read_rows(admin, vec![status.named.clone()]).await?;
        Ok(page)
    }

    pub(super) fn has_next_page(&self) -> bool {
        self.next.is_some()
    }

    /// The outboxes that have rows, whatever their type, and how many.
    fn counts(&self) -> Vec<(&NamedOutbox, i64)> {
        let count = |status: &OutboxStatus| match self.reason {
            WaitReason::Blocked => status.sum(&self.filter.destination, |found| found.blocked_keys),
            WaitReason::Scheduled => status.sum(&self.filter.destination, |found| found.scheduled),
        };
        self.statuses.iter().map(|status| (&status.named, count(status))).filter(|(_, count)| *count > 0).collect()
    }

    /// The outboxes with rows on this page or a later one, by name.
    fn remaining_outboxes(&self, admin: &AdminState) -> Result<Vec<NamedOutbox>, ApiError> {
        let destination = &self.filter.destination;
        if !destination.is_empty() && !admin.shown.sources().iter().any(|outbox| outbox.delivers_to(destination)) {
            return Err(ApiError::not_found(format!("there is no destination {destination}")));
        }

        let outboxes = self.counts().into_iter().map(|(outbox, _)| outbox);
        let mut outboxes: Vec<_> = outboxes.filter(|outbox| outbox.name >= self.filter.from).cloned().collect();
        outboxes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(outboxes)
    }

    async fn read_rows(&mut self, admin: &AdminState, outboxes: Vec<NamedOutbox>) -> Result<(), ApiError> {
        let WaitingFilter { destination, kind, from, cursor, limit } = &self.filter;
        let has_one_outbox = self.statuses.len() == 1;
        let mut free_rows = limit.unwrap_or(PAGE_SIZE).max(1);

        for outbox in outboxes {
            if free_rows == 0 {
                self.next = Some((outbox.name, String::new()));
                break;
            }

            let query = WaitingQuery {
                file: outbox.index,
                destination: destination.clone(),
                kind: kind.clone(),
                cursor: if has_one_outbox || outbox.name == *from { cursor.clone() } else { String::new() },
                limit: Some(free_rows),
            };
            let list_page = query.read(admin, self.reason).await?;
            if has_one_outbox {
                self.total = Some(list_page.total);
            }
            free_rows = free_rows.saturating_sub(u32::try_from(list_page.rows.len()).unwrap_or(u32::MAX));
            self.rows.extend(add_previews(admin, outbox.clone(), list_page.rows).await?);

            if let Some(position) = list_page.next {
                self.next = Some((if has_one_outbox { String::new() } else { outbox.name }, position.to_string()));
                break;
            }
        }
        Ok(())
    }

    fn path(&self) -> &'static str {
        if self.reason == WaitReason::Blocked { "/blocked" } else { "/scheduled" }
    }

    pub(super) fn covers_several_outboxes(&self) -> bool {
        self.statuses.len() > 1
    }

    /// The title, with the name of the page's one outbox.
    pub(super) fn title(&self, subject: &str) -> String {
        if let [status] = &self.statuses[..] { status.named.title(subject) } else { subject.to_owned() }
    }

    fn filter_parameters(&self) -> [(&str, &str); 2] {
        [("destination", &self.filter.destination), ("type", &self.filter.kind)]
    }

    /// The address of another list, for the same outboxes and destination.
    pub(super) fn url_of(&self, path: &str) -> String {
        let file = self.chosen_outbox.as_ref().map_or("", |outbox| &outbox.name);
        list_url(path, &[("file", file), ("destination", &self.filter.destination)])
    }

    pub(super) fn render_filter(&self, admin: &AdminState) -> Markup {
        html! {
            form method="get" role="search" aria-label="Filter the list" {
                (outbox_choice(admin, self.chosen_outbox.as_ref(), /* offers_all */ true))
                (destinations(admin, self.chosen_outbox.as_ref(), &self.filter.destination))
                @if self.reason == WaitReason::Scheduled { (field("type", "Type", &self.filter.kind, "text")) }
                button type="submit" { "Filter" }
            }
        }
    }

    /// Names the outboxes that cannot be read, and those with rows, which may be on later pages.
    pub(super) fn render_outboxes(&self) -> Markup {
        let counts = self.counts();
        html! {
            (unreadable_outboxes(&self.statuses))
            @if self.covers_several_outboxes() && self.filter.kind.is_empty() && !counts.is_empty() {
                p class="lead" { "By outbox: " (outbox_links(counts, self.path(), &self.filter_parameters())) }
            }
        }
    }

    /// The cells of `row`, with its outbox if the page covers several.
    pub(super) fn render_cells<const N: usize>(
        &self,
        table: &HtmlTable<N>,
        row: &WaitingRow,
        cells: [Markup; N],
    ) -> Markup {
        let link = || html! { a href=(row.outbox.url(self.path(), &self.filter_parameters())) { (row.outbox.name) } };
        table.cells_with_outbox(self.covers_several_outboxes().then(link).as_ref(), cells)
    }

    pub(super) fn render_pager(&self) -> Markup {
        let file = self.chosen_outbox.as_ref().map_or("", |outbox| &outbox.name);
        let page_url = |from: &str, cursor: &str| {
            let [destination, kind] = self.filter_parameters();
            list_url(self.path(), &[("file", file), destination, kind, ("from", from), ("cursor", cursor)])
        };

        let is_first_page = self.filter.cursor.is_empty() && self.filter.from.is_empty();
        pager(
            (!is_first_page).then(|| page_url("", "")),
            self.next.as_ref().map(|(from, cursor)| page_url(from, cursor)),
        )
    }
}

async fn add_previews(
    admin: &AdminState,
    outbox: NamedOutbox,
    events: Vec<WaitingEvent>,
) -> Result<Vec<WaitingRow>, ApiError> {
    let (index, attempt_limits) = (outbox.index, admin.shown.attempt_limits(outbox.index));
    let read_rows = move |snapshot: &dyn Snapshot| {
        let to_row = |event: WaitingEvent| {
            let preview = EventPreview::of_waiting(snapshot, &event, attempt_limits.get(&*event.destination).copied())?;
            Ok(WaitingRow { outbox: outbox.clone(), event, preview })
        };
        events.into_iter().map(to_row).collect()
    };
    admin.read(index, read_rows).await
}
