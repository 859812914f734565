//! Finds the differences between the outputs of two clusters, and checks them against the list of known ones. A
//! difference that is not listed is an error, and so is a listed one that does not occur.
//!
//! The list is `tests/compat/differences.txt`. Its entries have these lines:
//!
//! - `== TITLE`: begins an entry and tells in one line what differs;
//! - `docs: TEXT`: quotes the explanation in docs/compatibility.md, docs/containers.md or docs/contributing.md;
//! - `on: DRIVER...`: the drivers with which the difference occurs; both if absent;
//! - `if: PATH`, `unless: PATH`: the difference occurs only on machines with, or without, that file;
//! - `by: chance`: the difference does not occur in every run;
//! - `at: COMMAND`: the commands whose output differs. The lines after it begin with `-` if Swarm prints them, and with
//!   `+` if shoal does.
//!
//! In commands and lines, `*` matches any text. Blanks at the beginning of a line are ignored.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail};

use super::script::Record;

/// A line that only one of the two clusters prints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    /// The command as written in the script.
    pub at: String,
    /// `-` for a line of Swarm, `+` for one of shoal.
    pub side: char,
    /// Text of the line.
    pub line: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.side, self.line)
    }
}

/// Compares the records of the same scripts on Swarm and on shoal. Fails if they have different commands.
pub fn differences(swarm: &[Record], shoal: &[Record]) -> Result<Vec<Difference>> {
    let mut found = Vec::new();
    for (place, theirs) in swarm.iter().enumerate() {
        let Some(ours) = shoal.get(place) else {
            bail!("shoal was not asked: {}", theirs.at)
        };
        if ours.at != theirs.at {
            bail!(
                "the scripts went different ways: {} and {}",
                theirs.at,
                ours.at
            );
        }
        let lines = difference(&theirs.lines, &ours.lines);
        found.extend(lines.into_iter().map(|(side, line)| Difference {
            at: ours.at.clone(),
            side,
            line,
        }));
    }
    if let Some(more) = shoal.get(swarm.len()) {
        bail!("Swarm was not asked: {}", more.at);
    }
    Ok(found)
}

/// Returns the lines of `a` and of `b` that are not in a longest common subsequence of both.
fn difference(a: &[String], b: &[String]) -> Vec<(char, String)> {
    // common[i][j] is the length of the longest common subsequence of a[i..] and b[j..].
    let mut common = vec![vec![0_usize; b.len() + 1]; a.len() + 1];
    for i in (0..a.len()).rev() {
        for j in (0..b.len()).rev() {
            common[i][j] = if a[i] == b[j] {
                common[i + 1][j + 1] + 1
            } else {
                common[i + 1][j].max(common[i][j + 1])
            };
        }
    }
    let mut i = 0;
    let mut j = 0;
    let mut found = Vec::new();
    while i < a.len() || j < b.len() {
        if i < a.len() && j < b.len() && a[i] == b[j] {
            (i, j) = (i + 1, j + 1);
        } else if j >= b.len() || (i < a.len() && common[i + 1][j] >= common[i][j + 1]) {
            found.push(('-', a[i].clone()));
            i += 1;
        } else {
            found.push(('+', b[j].clone()));
            j += 1;
        }
    }
    found
}

/// A known difference. The fields are described above, at the top of this module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// A summary of the difference.
    pub title: String,
    /// A quotation from the documentation that explains the difference.
    pub docs: String,
    /// The drivers with which the difference occurs; all if empty.
    pub on: Vec<String>,
    /// Files on which the difference depends, each with whether it has to exist.
    pub files: Vec<(String, bool)>,
    /// True if the difference does not occur in every run.
    pub by_chance: bool,
    /// The lines that differ.
    pub lines: Vec<Pattern>,
}

/// A pattern for differing lines in the output of some commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    at: String,
    side: char,
    line: String,
}

/// Parses the list of known differences.
pub fn read(text: &str) -> Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut at: Option<&str> = None;
    for (number, line) in text.lines().enumerate() {
        let wrong = || format!("line {}: {line}", number + 1);
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some(title) = line.strip_prefix("== ") {
            entries.push(Entry {
                title: title.to_owned(),
                ..Entry::default()
            });
            at = None;
            continue;
        }
        let entry = entries.last_mut().with_context(wrong)?;
        if let Some(words) = line.strip_prefix("docs: ") {
            entry.docs = words.to_owned();
        } else if let Some(drivers) = line.strip_prefix("on: ") {
            entry.on = drivers.split_whitespace().map(str::to_owned).collect();
        } else if let Some((word @ ("if" | "unless"), path)) = line.split_once(": ") {
            entry.files.push((path.to_owned(), word == "if"));
        } else if line == "by: chance" {
            entry.by_chance = true;
        } else if let Some(command) = line.strip_prefix("at: ") {
            at = Some(command);
        } else if let Some(side @ ('-' | '+')) = line.chars().next() {
            let at = at.with_context(wrong)?.to_owned();
            entry.lines.push(Pattern {
                at,
                side,
                line: line[1..].trim_start().to_owned(),
            });
        } else {
            bail!("{}: neither a field nor a line", wrong());
        }
    }
    Ok(entries)
}

/// Returns the differences that are not listed for a driver, and the listed ones that did not occur. Of the latter,
/// those are left out whose commands are not in `asked`.
pub fn unexpected(
    found: &[Difference],
    listed: &[Entry],
    driver: &str,
    asked: &[&str],
) -> (Vec<Difference>, Vec<String>) {
    let of_driver = |entry: &&Entry| entry.on.is_empty() || entry.on.iter().any(|on| on == driver);
    let patterns: Vec<(&Entry, &Pattern)> = listed
        .iter()
        .filter(of_driver)
        .flat_map(|entry| entry.lines.iter().map(move |line| (entry, line)))
        .collect();
    let mut used = vec![false; patterns.len()];
    let mut unlisted = Vec::new();
    for difference in found {
        let mut is_listed = false;
        for (place, (_, pattern)) in patterns.iter().enumerate() {
            let fits = pattern.side == difference.side
                && is_like(&difference.at, &pattern.at)
                && is_like(difference.line.trim_start(), &pattern.line);
            used[place] |= fits;
            is_listed |= fits;
        }
        if !is_listed {
            unlisted.push(difference.clone());
        }
    }
    let was_asked = |pattern: &Pattern| asked.iter().any(|at| is_like(at, &pattern.at));
    let stale = patterns.iter().zip(used);
    let stale = stale.filter(|((entry, line), used)| !used && !entry.by_chance && was_asked(line));
    let stale = stale.map(|((entry, line), _)| {
        format!(
            "{}: at {}: {} {}",
            entry.title, line.at, line.side, line.line
        )
    });
    (unlisted, stale.collect())
}

/// Returns true if a text matches a pattern in which `*` stands for any text.
fn is_like(text: &str, pattern: &str) -> bool {
    let Some((head, mut rest)) = pattern.split_once('*') else {
        return text == pattern;
    };
    let Some(mut text) = text.strip_prefix(head) else {
        return false;
    };
    while let Some((part, after)) = rest.split_once('*') {
        let Some(found) = text.find(part) else {
            return false;
        };
        text = &text[found + part.len()..];
        rest = after;
    }
    text.ends_with(rest)
}

/// Prints differences, grouped by command.
pub fn print(differences: &[Difference]) {
    let mut by_command: BTreeMap<&str, Vec<&Difference>> = BTreeMap::new();
    for difference in differences {
        by_command
            .entry(&difference.at)
            .or_default()
            .push(difference);
    }
    for (at, lines) in by_command {
        println!("  at: {at}");
        lines.iter().for_each(|line| println!("  {line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn lines_differ() {
        for (a, b, want) in [
            ("a b c", "a b c", ""),
            ("a b c", "a c", "-b"),
            ("a c", "a b c", "+b"),
            ("a x c", "a y c", "-x +y"),
            ("", "a", "+a"),
        ] {
            let got: Vec<String> = difference(&lines(a), &lines(b))
                .into_iter()
                .map(|(side, line)| format!("{side}{line}"))
                .collect();
            assert_eq!(got.join(" "), want, "{a} and {b}");
        }
    }

    #[test]
    fn patterns_fit() {
        for (text, pattern, want) in [
            ("n1 node ls", "n1 node ls", true),
            ("n1 node ls", "n1 node *", true),
            ("n1 node ls", "*ls", true),
            ("n1 node ls", "n* n*e ls", true),
            ("n1 node ls", "n1 node", false),
            ("ls", "ls*s", false),
            ("a.b.c = 1", "*.c = *", true),
        ] {
            assert_eq!(is_like(text, pattern), want, "{text} {pattern}");
        }
    }

    #[test]
    fn unlisted_and_stale_differences_are_reported() {
        let list = "# why\n== no roots\n docs: words\n on: embedded\n at: n1 *\n - a*\n + b\n at: n2 x\n - c\n== more\n at: *\n + d\n";
        let listed = read(list).unwrap();
        assert_eq!(
            (listed.len(), listed[0].docs.as_str(), listed[0].lines.len()),
            (2, "words", 3)
        );
        let found = |at: &str, side, line: &str| Difference {
            at: at.into(),
            side,
            line: line.into(),
        };
        let all = [
            found("n1 ls", '-', "abc"),
            found("n1 ls", '+', "b"),
            found("n2 x", '-', "c"),
            found("n2", '+', "d"),
        ];
        let asked = ["n1 ls", "n2 x", "n2"];
        assert_eq!(
            unexpected(&all, &listed, "embedded", &asked),
            (vec![], vec![])
        );
        let (unlisted, stale) = unexpected(&all[1..], &listed, "embedded", &asked);
        assert_eq!(
            (unlisted, stale),
            (vec![], vec!["no roots: at n1 *: - a*".to_owned()])
        );
        assert_eq!(
            unexpected(&all[2..], &listed, "embedded", &asked[1..]),
            (vec![], vec![]),
            "it was not asked"
        );
        let (unlisted, stale) = unexpected(&all, &listed, "docker", &asked);
        assert_eq!((unlisted.len(), stale.len()), (3, 0));
        let chance = read(&list.replace(" on:", " by: chance\n on:")).unwrap();
        assert_eq!(
            unexpected(&all[3..], &chance, "embedded", &asked),
            (vec![], vec![])
        );
    }
}
