//! Fits the cluster's problems into the lines below the header.

use crate::wrap::wrap;

/// Width of the mark before a problem.
const MARK_COLUMNS: usize = 3;

/// Returns the problems in full if they fit. Otherwise those that name a command come first, and the last line counts
/// those that are truncated or omitted.
pub(crate) fn lines(problems: &[String], width: usize, lines_max: usize) -> Vec<String> {
    let all: Vec<String> = problems
        .iter()
        .flat_map(|problem| marked(problem, width))
        .collect();
    if all.len() <= lines_max {
        return all;
    }

    let mut problems: Vec<&String> = problems.iter().collect();
    problems.sort_by_key(|problem| !problem.contains("shoal "));

    let capacity = lines_max.saturating_sub(1).max(1);
    let mut lines = Vec::new();
    let mut hidden = 0;
    for problem in problems {
        lines.extend(marked(problem, width));
        if lines.len() > capacity {
            hidden += 1;
        }
    }

    lines.truncate(capacity);
    lines.push(format!("   … {hidden} not shown in full: shoal status"));
    lines.truncate(lines_max);
    lines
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

    #[test]
    fn a_remedy_is_the_last_to_be_left_out() {
        let problems = [
            "node n2 is down",
            "node n3 is down",
            "data is lost; run 'shoal volume promote data'",
        ]
        .map(str::to_owned);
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
        let text = lines(&[problem], 80, 6).concat();
        assert!(text.ends_with(" end"), "{text}");
    }
}
