//! Fits the cluster's problems into the lines below the header.

use shoal_protocol::stack::ReleaseState;
use shoal_protocol::status::{Problem, StatusReport};

use crate::output::ellipsis;
use crate::wrap::wrap;

/// The mark before a running release, which is no problem.
pub(crate) const RUNNING_MARK: &str = " > ";
/// Width of the mark before a problem.
const MARK_COLUMNS: usize = 3;

/// Returns the problems and, in the lines that they leave, one line for each release that runs or has failed.
pub(crate) fn with_releases(status: &StatusReport, width: usize, lines_max: usize) -> Vec<String> {
    let mut lines = lines(status, width, lines_max);
    for release in &status.releases {
        let text =
            format!("{}: {}", release.title(), release.detail()).replace(char::is_control, " ");
        let mark = if release.state == ReleaseState::Running {
            RUNNING_MARK
        } else {
            " ! "
        };
        lines.push(format!(
            "{mark}{}",
            ellipsis(&text, width.saturating_sub(MARK_COLUMNS))
        ));
    }
    lines.truncate(lines_max);
    lines
}

/// Returns the problems in full if they fit. Otherwise the last line counts those that are truncated or omitted.
fn lines(status: &StatusReport, width: usize, lines_max: usize) -> Vec<String> {
    let all: Vec<String> = status
        .problems
        .iter()
        .flat_map(|problem| marked(&text_of(problem), width))
        .collect();
    if all.len() <= lines_max {
        return all;
    }

    let capacity = lines_max.saturating_sub(1).max(1);
    let mut lines = Vec::new();
    let mut hidden = 0;
    for problem in by_priority(status) {
        lines.extend(marked(&text_of(problem), width));
        if lines.len() > capacity {
            hidden += 1;
        }
    }

    lines.truncate(capacity);
    lines.push(format!("   … {hidden} not shown in full: shoal status"));
    lines.truncate(lines_max);
    lines
}

/// Returns the problems with those of lost nodes last, unless they have consequences. The header counts these nodes anyway.
fn by_priority(status: &StatusReport) -> Vec<&Problem> {
    let mut problems: Vec<&Problem> = status.problems.iter().collect();
    problems.sort_by_key(|problem| {
        problem.key.starts_with(Problem::NODE) && problem.consequences.is_empty()
    });
    problems
}

fn text_of(problem: &Problem) -> String {
    let mut lines = problem.consequence_lines();
    lines.insert(0, problem.message.clone());
    lines.join("; ")
}

/// Returns the lines of one problem, the first of them with a mark.
pub(crate) fn marked(problem: &str, width: usize) -> Vec<String> {
    let text = problem.replace(char::is_control, " ");
    let mut lines = wrap(&text, width.saturating_sub(MARK_COLUMNS));
    for (index, line) in lines.iter_mut().enumerate() {
        line.insert_str(0, if index == 0 { " ! " } else { "   " });
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(problems: &[(&str, &str)]) -> StatusReport {
        let mut status = StatusReport::default();
        for &(key, message) in problems {
            status.problems.push(Problem::new(key, message));
        }
        status
    }

    #[test]
    fn nodes_that_are_down_are_the_first_to_be_left_out() {
        let problems = status(&[
            ("node/2", "node n2 is down"),
            ("node/3", "node n3 is down"),
            (
                "volume/data",
                "data is lost; run 'shoal volume promote data'",
            ),
        ]);
        let remedy = [" ! data is lost; run 'shoal", "   volume promote data'"];

        assert_eq!(
            lines(&problems, 30, 4),
            [
                " ! node n2 is down",
                " ! node n3 is down",
                remedy[0],
                remedy[1]
            ]
        );
        assert_eq!(
            lines(&problems, 30, 3),
            [
                remedy[0],
                remedy[1],
                "   … 2 not shown in full: shoal status"
            ]
        );
        assert_eq!(lines(&problems, 30, 1), [remedy[0]]);
        assert!(lines(&problems, 30, 0).is_empty());
    }

    #[test]
    fn a_long_problem_keeps_its_end_and_loses_control_characters() {
        let problem = format!("{}\u{1b}end", "word ".repeat(60));
        let text = lines(&status(&[("quorum", &problem)]), 80, 6).concat();
        assert!(text.ends_with(" end"), "{text}");
    }
}
