//! What the screen of `litepost top` knows, and what a key does to it.
//!
//! Called by the command's loop, drawn by `view.rs`. Invariant: no clock, no file, no terminal: inputs go in, an effect
//! comes out, and nothing is done that was not asked for twice.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use crate::status_rows::StatusRow;

/// Looks that the sparkline remembers.
const HISTORY_MAX: usize = 60;

pub(super) enum ScreenInput {
    /// A key was pressed.
    Key(KeyEvent),
    /// The status of the files, or an error, with the time since the start.
    Looked {
        /// What they say.
        rows: Result<Vec<StatusRow>, String>,
        /// When.
        at: Duration,
    },
    /// The result of an operator's action.
    Done(String),
}

/// What the loop must do.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScreenEffect {
    /// Draw.
    Nothing,
    /// End.
    Quit,
    /// Have this done.
    Do(OperatorAction),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperatorAction {
    /// Stop delivering to it.
    Pause(String),
    /// Deliver again.
    Resume(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InputMode {
    /// They watch.
    Watch,
    /// Help is shown; any key ends it.
    Help,
    /// An action awaits confirmation with `y`.
    Confirm(OperatorAction),
}

/// A destination's recent delivery rates.
#[derive(Default)]
struct RateHistory {
    last: Option<(Duration, i64)>,
    rates: VecDeque<f64>,
}

impl RateHistory {
    fn add(&mut self, at: Duration, delivered: i64) {
        if let Some((before, count)) = self.last
            && let passed = at.saturating_sub(before).as_secs_f64()
            && passed > 0.0
        {
            // A restored file counts from an older figure: that is no rate.
            self.rates.push_back(float((delivered - count).max(0)) / passed);
            if self.rates.len() > HISTORY_MAX {
                self.rates.pop_front();
            }
        }
        self.last = Some((at, delivered));
    }
}

pub(super) struct ScreenState {
    /// What is watched.
    pub(super) title: String,
    /// How often.
    pub(super) every: Duration,
    /// Whether colours are wanted.
    pub(super) colour: bool,
    /// The destinations.
    pub(super) rows: Vec<StatusRow>,
    /// Which of them is selected.
    pub(super) selected: usize,
    /// What the keys mean.
    pub(super) mode: InputMode,
    /// The result of the last action.
    pub(super) message: Option<String>,
    /// Why the last refresh failed. The rows are then out of date.
    pub(super) trouble: Option<String>,
    histories: HashMap<String, RateHistory>,
}

impl ScreenState {
    /// A screen that knows nothing yet.
    pub(super) fn new(title: String, every: Duration, colour: bool) -> Self {
        Self {
            title,
            every,
            colour,
            rows: Vec::new(),
            selected: 0,
            mode: InputMode::Watch,
            message: None,
            trouble: None,
            histories: HashMap::new(),
        }
    }

    /// Takes what happened.
    pub(super) fn take(&mut self, input: ScreenInput) -> ScreenEffect {
        match input {
            ScreenInput::Looked { rows: Ok(rows), at } => self.replace_rows(rows, at),
            ScreenInput::Looked { rows: Err(why), .. } => self.trouble = Some(why),
            ScreenInput::Done(what) => self.message = Some(what),
            ScreenInput::Key(key) => return self.key(key),
        }
        ScreenEffect::Nothing
    }

    /// The selected destination stays selected, wherever its row has gone.
    fn replace_rows(&mut self, rows: Vec<StatusRow>, at: Duration) {
        let selected = self.rows.get(self.selected).map(name);
        for row in &rows {
            self.histories.entry(name(row)).or_default().add(at, row.delivered);
        }
        self.histories.retain(|known, _| rows.iter().any(|row| name(row) == *known));
        let still = selected.and_then(|selected| rows.iter().position(|row| name(row) == selected));
        self.selected = still.unwrap_or(self.selected).min(rows.len().saturating_sub(1));
        self.rows = rows;
        self.trouble = None;
    }

    fn key(&mut self, key: KeyEvent) -> ScreenEffect {
        if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) {
            return ScreenEffect::Quit;
        }
        match std::mem::replace(&mut self.mode, InputMode::Watch) {
            // Any key closes the help, and does nothing else.
            InputMode::Help => return ScreenEffect::Nothing,
            InputMode::Confirm(deed) => {
                if matches!(key.code, KeyCode::Char('y' | 'Y')) {
                    self.message = Some("asking the relay ...".into());
                    return ScreenEffect::Do(deed);
                }
                self.message = Some("nothing was done".into());
                return ScreenEffect::Nothing;
            }
            InputMode::Watch => {}
        }
        self.message = None;
        let last = self.rows.len().saturating_sub(1);
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return ScreenEffect::Quit,
            KeyCode::Down | KeyCode::Char('j') => self.selected = (self.selected + 1).min(last),
            KeyCode::Up | KeyCode::Char('k') => self.selected = self.selected.saturating_sub(1),
            KeyCode::Home | KeyCode::Char('g') => self.selected = 0,
            KeyCode::End | KeyCode::Char('G') => self.selected = last,
            KeyCode::Char('?' | 'h') => self.mode = InputMode::Help,
            KeyCode::Char('p') => self.confirm(OperatorAction::Pause),
            KeyCode::Char('r') => self.confirm(OperatorAction::Resume),
            _ => {}
        }
        ScreenEffect::Nothing
    }

    fn confirm(&mut self, deed: impl Fn(String) -> OperatorAction) {
        if let Some(row) = self.rows.get(self.selected) {
            self.mode = InputMode::Confirm(deed(name(row)));
        }
    }

    /// Deliveries per second between the last two looks.
    pub(super) fn rate(&self, row: &StatusRow) -> Option<f64> {
        self.histories.get(&name(row))?.rates.back().copied()
    }

    /// The last rates as bars, newest right, at most `width` of them; the highest fills its cell.
    pub(super) fn sparkline(&self, row: &StatusRow, width: usize) -> String {
        const BARS: [char; 8] =
            ['\u{2581}', '\u{2582}', '\u{2583}', '\u{2584}', '\u{2585}', '\u{2586}', '\u{2587}', '\u{2588}'];
        let Some(history) = self.histories.get(&name(row)) else { return String::new() };
        let shown = history.rates.iter().skip(history.rates.len().saturating_sub(width)).copied();
        let most = shown.clone().fold(0.0, f64::max);
        let bar = |rate: f64| (1..BARS.len()).rev().find(|step| rate >= most * float(*step) / 8.0).unwrap_or(0);
        shown.map(|rate| if rate > 0.0 { BARS[bar(rate)] } else { ' ' }).collect()
    }
}

/// A destination's full name.
pub(super) fn name(row: &StatusRow) -> String {
    if row.app.is_empty() { row.name.clone() } else { format!("{}.{}", row.app, row.name) }
}

#[allow(clippy::cast_precision_loss, reason = "counts are below 2^53")]
fn float(number: impl TryInto<i64>) -> f64 {
    number.try_into().unwrap_or(i64::MAX) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::top::view::tests::row;

    fn press(screen: &mut ScreenState, code: KeyCode) -> ScreenEffect {
        screen.take(ScreenInput::Key(KeyEvent::new(code, KeyModifiers::NONE)))
    }

    fn screen() -> ScreenState {
        let mut screen = ScreenState::new("litepost.toml".into(), Duration::from_secs(1), false);
        let rows = vec![row("audit", "closed"), row("webhook", "open")];
        screen.take(ScreenInput::Looked { rows: Ok(rows), at: Duration::ZERO });
        screen
    }

    #[test]
    fn a_deed_is_done_only_when_it_was_confirmed() {
        let mut screen = screen();
        assert_eq!(press(&mut screen, KeyCode::Down), ScreenEffect::Nothing);
        assert_eq!(press(&mut screen, KeyCode::Char('p')), ScreenEffect::Nothing);
        assert_eq!(screen.mode, InputMode::Confirm(OperatorAction::Pause("shop.webhook".into())));
        // Enter is no yes: a key that is pressed by habit pauses nothing.
        for no in [KeyCode::Enter, KeyCode::Char('n'), KeyCode::Esc, KeyCode::Char('q')] {
            press(&mut screen, KeyCode::Char('p'));
            assert_eq!(press(&mut screen, no), ScreenEffect::Nothing);
            assert_eq!(screen.mode, InputMode::Watch);
        }
        press(&mut screen, KeyCode::Char('r'));
        assert_eq!(
            press(&mut screen, KeyCode::Char('y')),
            ScreenEffect::Do(OperatorAction::Resume("shop.webhook".into()))
        );
    }

    #[test]
    fn a_deed_is_about_what_was_selected_when_it_was_asked_for() {
        let mut screen = screen();
        press(&mut screen, KeyCode::Down);
        press(&mut screen, KeyCode::Char('p'));
        let rows = vec![row("webhook", "open"), row("audit", "closed")];
        screen.take(ScreenInput::Looked { rows: Ok(rows), at: Duration::from_secs(1) });
        assert_eq!(screen.selected, 0, "the selection went with its row");
        assert_eq!(
            press(&mut screen, KeyCode::Char('y')),
            ScreenEffect::Do(OperatorAction::Pause("shop.webhook".into()))
        );
    }

    #[test]
    fn the_selection_stays_inside() {
        let mut screen = screen();
        press(&mut screen, KeyCode::Up);
        assert_eq!(screen.selected, 0);
        for _ in 0..5 {
            press(&mut screen, KeyCode::Down);
        }
        assert_eq!(screen.selected, 1);
        screen.take(ScreenInput::Looked { rows: Ok(Vec::new()), at: Duration::from_secs(1) });
        assert_eq!((screen.selected, press(&mut screen, KeyCode::Char('p'))), (0, ScreenEffect::Nothing));
        assert_eq!(screen.mode, InputMode::Watch, "there is nothing to pause");
    }

    #[test]
    fn a_rate_is_the_growth_between_two_looks() {
        let mut screen = screen();
        for (at, delivered) in [(2, 200), (3, 600), (4, 600), (5, 0)] {
            let mut found = row("audit", "closed");
            found.delivered = delivered;
            screen.take(ScreenInput::Looked { rows: Ok(vec![found]), at: Duration::from_secs(at) });
        }
        assert_eq!(screen.rate(&screen.rows[0]), Some(0.0), "a count that fell is no rate");
        assert_eq!(screen.sparkline(&screen.rows[0], 10), "\u{2583}\u{2588}  ");
        assert_eq!(screen.sparkline(&screen.rows[0], 3), "\u{2588}  ");
    }

    #[test]
    fn a_look_that_fails_keeps_the_rows() {
        let mut screen = screen();
        screen.take(ScreenInput::Looked { rows: Err("shop.db: locked".into()), at: Duration::from_secs(1) });
        assert_eq!((screen.rows.len(), screen.trouble.as_deref()), (2, Some("shop.db: locked")));
        screen.take(ScreenInput::Looked { rows: Ok(vec![row("audit", "closed")]), at: Duration::from_secs(2) });
        assert_eq!((screen.rows.len(), screen.trouble), (1, None));
    }

    #[test]
    fn keys_that_end_it() {
        let control = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        for mode in [InputMode::Watch, InputMode::Help, InputMode::Confirm(OperatorAction::Pause("shop.audit".into()))]
        {
            let mut screen = screen();
            screen.mode = mode;
            assert_eq!(screen.take(ScreenInput::Key(control)), ScreenEffect::Quit);
        }
        let mut screen = screen();
        press(&mut screen, KeyCode::Char('?'));
        assert_eq!(press(&mut screen, KeyCode::Char('q')), ScreenEffect::Nothing, "the help closes first");
        assert_eq!(press(&mut screen, KeyCode::Char('q')), ScreenEffect::Quit);
    }
}
