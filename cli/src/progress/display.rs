//! Shows the progress of services. It always goes to standard error, so that standard output has only their IDs.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use shoal_protocol::TaskState;

use super::measure::Progress;

/// Upper bound on the slots that are shown individually; with more, only the total is shown.
const BARS_MAX: u64 = 20;

/// The display of one service's progress.
pub(crate) enum Display {
    Silent,
    /// A line for each change, if there is no terminal.
    Lines {
        prefix: String,
        overall: Vec<String>,
        /// The last reason by slot, and that of the whole update under an empty name.
        reasons: BTreeMap<String, String>,
        verify: String,
    },
    /// A line of the terminal for each slot.
    Bars {
        all: MultiProgress,
        overall: Vec<ProgressBar>,
        slots: BTreeMap<String, ProgressBar>,
        verify: ProgressBar,
    },
    /// One line of the terminal, among those of other services.
    Row {
        prefix: String,
        bar: ProgressBar,
        progress: String,
    },
}

impl Display {
    /// Returns the display of a service that is waited for alone.
    pub(super) fn new() -> Self {
        if !io::stderr().is_terminal() {
            return Self::lines(String::new());
        }

        let all = MultiProgress::new();
        let verify = all.add(line());
        Self::Bars {
            all,
            overall: Vec::new(),
            slots: BTreeMap::new(),
            verify,
        }
    }

    /// Returns a display for each of several services.
    pub(crate) fn for_services(names: &[&str]) -> Vec<Self> {
        let all = MultiProgress::new();
        let width = names.iter().map(|name| name.len()).max().unwrap_or(0);

        let mut displays = Vec::new();
        for name in names {
            let display = if io::stderr().is_terminal() {
                Self::Row {
                    prefix: format!("{name:<width$}  "),
                    bar: all.add(line()),
                    progress: String::new(),
                }
            } else {
                Self::lines(format!("{name}: "))
            };
            displays.push(display);
        }
        displays
    }

    fn lines(prefix: String) -> Self {
        Self::Lines {
            prefix,
            overall: Vec::new(),
            reasons: BTreeMap::new(),
            verify: String::new(),
        }
    }

    pub(super) fn show(&mut self, progress: &Progress) {
        match self {
            Self::Silent => {}
            Self::Row {
                prefix,
                bar,
                progress: shown,
            } => {
                let text = in_one_line(progress);
                if *shown != text {
                    bar.set_message(format!("{prefix}{text}"));
                    *shown = text;
                }
            }
            Self::Lines {
                prefix,
                overall,
                reasons,
                ..
            } => print_changes(progress, prefix, overall, reasons),
            Self::Bars {
                all,
                overall,
                slots,
                verify,
            } => {
                while overall.len() < progress.summary.len() {
                    overall.push(all.insert(overall.len(), line()));
                }
                for (bar, summary) in overall.iter().zip(&progress.summary) {
                    bar.set_message(summary.clone());
                }

                if let Some(wait) = unexplained_wait(progress) {
                    verify.set_message(crate::table::printable(wait));
                }
                if progress.total <= BARS_MAX {
                    update_slot_bars(progress, all, slots, verify);
                }
            }
        }
    }

    /// Shows a status message below or in place of the progress.
    pub(super) fn verify(&mut self, text: &str) {
        let text = crate::table::printable(text);
        match self {
            Self::Silent => {}
            Self::Row { prefix, bar, .. } => bar.set_message(format!("{prefix}{text}")),
            Self::Lines { prefix, verify, .. } => {
                // The countdown would print a line each second. Only its first line and the result are printed.
                let kind: String = text.chars().filter(|char| !char.is_ascii_digit()).collect();
                if *verify != kind {
                    print_line(&format!("{prefix}verify: {text}"));
                    *verify = kind;
                }
            }
            Self::Bars { verify, .. } => verify.set_message(format!("verify: {text}")),
        }
    }

    /// Returns true if this is one of the services of a stack, whose failures are reported at the end.
    pub(super) fn is_of_stack(&self) -> bool {
        match self {
            Self::Row { .. } => true,
            Self::Lines { prefix, .. } => !prefix.is_empty(),
            Self::Silent | Self::Bars { .. } => false,
        }
    }

    /// Replaces a service's line with its result.
    pub(crate) fn conclude(&mut self, has_succeeded: bool) {
        if matches!(self, Self::Row { .. }) {
            self.verify(if has_succeeded { "done" } else { "failed" });
        }
    }

    pub(crate) fn finish(&mut self) {
        match self {
            Self::Silent | Self::Lines { .. } => {}
            Self::Row { bar, .. } if bar.is_finished() => {}
            // The line moves above those that still change, so they stay visible however many services there are.
            Self::Row { bar, .. } => {
                bar.println(bar.message());
                bar.finish_and_clear();
            }
            Self::Bars {
                overall,
                slots,
                verify,
                ..
            } => {
                for bar in overall.iter().chain(slots.values()) {
                    bar.abandon();
                }
                verify.abandon();
            }
        }
    }
}

/// Prints the lines that differ from `overall` and `reasons`, which hold what was printed last, and updates both.
fn print_changes(
    progress: &Progress,
    prefix: &str,
    overall: &mut Vec<String>,
    reasons: &mut BTreeMap<String, String>,
) {
    for summary in &progress.summary {
        if !overall.contains(summary) {
            print_line(&format!("{prefix}{summary}"));
        }
    }
    overall.clone_from(&progress.summary);

    if let Some(wait) = unexplained_wait(progress) {
        let previous = reasons.insert(String::new(), wait.to_owned());
        if previous.as_deref() != Some(wait) {
            print_line(&format!("{prefix}{wait}"));
        }
    }

    for (slot, (state, reason)) in &progress.slots {
        if reason.is_empty() {
            continue;
        }
        let previous = reasons.insert(slot.clone(), reason.clone());
        if previous.as_ref() != Some(reason) {
            print_line(&format!(
                "{prefix}{}: {}: {reason}",
                position(slot, progress),
                state.name()
            ));
        }
    }
}

/// Removes, adds and updates bars so that each slot has one, above the line `verify`.
fn update_slot_bars(
    progress: &Progress,
    all: &MultiProgress,
    slots: &mut BTreeMap<String, ProgressBar>,
    verify: &ProgressBar,
) {
    slots.retain(|slot, bar| {
        let wanted = progress.slots.contains_key(slot);
        if !wanted {
            all.remove(bar);
        }
        wanted
    });

    for (slot, (state, reason)) in &progress.slots {
        let bar = slots
            .entry(slot.clone())
            .or_insert_with(|| all.insert_before(verify, line()));

        let reason = if reason.is_empty() {
            String::new()
        } else {
            format!("  {reason}")
        };
        let position = position(slot, progress);
        let name = state.name();
        bar.set_message(format!(
            "{position}: {name:<10} [{}]{}",
            progress_bar(*state),
            crate::table::printable(&reason)
        ));
    }
}

/// Summarises a service, with the first reason why a task is not running.
fn in_one_line(progress: &Progress) -> String {
    let mut parts = Vec::new();
    if let Some(summary) = progress.summary.first() {
        parts.push(
            summary
                .split_once(": ")
                .map_or(&**summary, |(_, counts)| counts),
        );
    }

    let reason = progress
        .slots
        .values()
        .map(|(_, reason)| reason.as_str())
        .find(|reason| !reason.is_empty());
    parts.extend(reason.or(unexplained_wait(progress)));
    crate::table::printable(&parts.join("; "))
}

/// Returns what the update is waiting for, unless the line of a slot already gives a reason.
fn unexplained_wait(progress: &Progress) -> Option<&str> {
    let is_explained = progress
        .slots
        .values()
        .any(|(_, reason)| !reason.is_empty());
    (!is_explained && !progress.wait.is_empty()).then_some(&progress.wait)
}

fn line() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{wide_msg}").expect("the template is constant and valid");
    ProgressBar::new_spinner().with_style(style)
}

fn position(slot: &str, progress: &Progress) -> String {
    if slot.len() < 10 {
        format!("{slot}/{}", progress.total)
    } else {
        crate::output::short_id(slot).to_owned()
    }
}

/// Returns the progress bar of a slot, which grows with each state up to running.
fn progress_bar(state: TaskState) -> String {
    let steps = 6 * TaskState::ALL
        .iter()
        .filter(|before| **before < state.min(TaskState::Running))
        .count();
    format!("{:<43}", format!("{}>", "=".repeat(steps)))
}

fn print_line(text: &str) {
    // A failure to show the progress must not stop the command.
    let _ = writeln!(io::stderr().lock(), "{}", crate::table::printable(text));
}
