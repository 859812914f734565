//! Shortens the last output of a task, so that its error stays visible. Ruby, Java and Go print that above a long stack
//! trace, and Python below one. Pure.

/// Upper bound on the lines that are shown.
const LINES_MAX: usize = 30;
/// The lines that are kept at each end of a stack trace.
const FRAMES_KEPT: usize = 3;

/// Returns the last lines of an output, with each long stack trace folded.
pub(super) fn shorten(output: &str) -> Vec<String> {
    let lines = Vec::from_iter(output.lines());
    let marked = Vec::from_iter((0..lines.len()).map(|at| (is_frame(&lines[at..]), lines[at])));

    let mut shown = Vec::new();
    for run in marked.chunk_by(|(one, _), (other, _)| one == other) {
        let text = |(_, line): &(bool, &str)| (*line).to_owned();
        let folded = run.len().saturating_sub(2 * FRAMES_KEPT);
        if !run[0].0 || folded < 2 {
            shown.extend(run.iter().map(text));
            continue;
        }

        shown.extend(run[..FRAMES_KEPT].iter().map(text));
        shown.push(format!("    ... {folded} more lines"));
        shown.extend(run[FRAMES_KEPT + folded..].iter().map(text));
    }
    shown.split_off(shown.len().saturating_sub(LINES_MAX))
}

/// Returns true if the first of these lines is part of a stack trace: it is indented, numbered as by PHP, or names a
/// function of Go, whose file follows.
fn is_frame(lines: &[&str]) -> bool {
    let line = lines[0];
    let is_numbered = line
        .strip_prefix('#')
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let is_function = lines.get(1).is_some_and(|next| next.starts_with("\t/"));
    line.starts_with([' ', '\t']) || is_numbered || is_function
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_is_kept_above_and_below_a_long_trace() {
        for (language, above, frame, below) in [
            (
                "Ruby",
                "key not found (KeyError)\n",
                "\tfrom /gems/server.rb:1\n",
                "",
            ),
            (
                "Java",
                "java.lang.Error: x\n",
                "\tat a.B.c(B.java:1)\n",
                "Caused by: y\n",
            ),
            (
                "Go",
                "panic: x\n\ngoroutine 1 [running]:\n",
                "main.f()\n\t/app/main.go:1\n",
                "",
            ),
            (
                "PHP",
                "PHP Fatal error: x\nStack trace:\n",
                "#1 /app/index.php(1): f()\n",
                "",
            ),
            (
                "Python",
                "Traceback:\n",
                "  File \"a.py\", line 1\n    f()\n",
                "KeyError: x\n",
            ),
        ] {
            let output = [
                "booting\n".repeat(99),
                above.to_owned(),
                frame.repeat(150),
                below.to_owned(),
            ]
            .concat();
            let shown = shorten(&output);

            assert!(shown.len() <= LINES_MAX, "{language}");
            for line in above.lines().chain(below.lines()) {
                assert!(
                    shown.iter().any(|shown| shown == line),
                    "{language}: {shown:#?}"
                );
            }
        }
    }

    #[test]
    fn a_short_output_is_unchanged() {
        let output = "Traceback:\n  File \"a.py\", line 1\n    f()\nKeyError: x";
        assert_eq!(shorten(output).join("\n"), output);
        assert!(shorten("").is_empty());
    }
}
