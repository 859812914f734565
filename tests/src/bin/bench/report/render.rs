//! Fills templates with figures, and puts the tables into pages. Pure.
//!
//! A template has blocks between `<!-- bench NAME -->` and `<!-- /bench -->`, and its page has the same markers. Figures
//! have the names that the benchmarks print.
//!
//! | placeholder | shows |
//! | --- | --- |
//! | `{A}` | the figure |
//! | `{range A}` | the figure with its least and greatest measurement |
//! | `{count A}` | the number of its measurements |
//! | `{sum A B …}` | the sum |
//! | `{ratio A B}` | A divided by B |
//! | `{fact NAME}` | a fact about the programs or the machine |

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

const BEGIN: &str = "<!-- bench ";
const END: &str = "<!-- /bench -->";

pub(super) type Facts = BTreeMap<&'static str, String>;

/// A line of `--format json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Figure {
    pub(super) name: String,
    pub(super) value: f64,
    pub(super) unit: String,
    pub(super) n: usize,
}

/// All that a template can name.
pub(super) struct Values {
    pub(super) facts: Facts,
    pub(super) figures: Vec<Figure>,
}

impl Values {
    /// Replaces the placeholders of a template. Fails if one has no value.
    pub(super) fn fill(&self, template: &str) -> Result<String> {
        let mut filled = String::new();
        let mut rest = template;
        while let Some((before, after)) = rest.split_once('{') {
            let (placeholder, after) = after.split_once('}').context("a brace is not closed")?;
            filled.push_str(before);
            filled.push_str(&self.show(placeholder)?);
            rest = after;
        }

        filled.push_str(rest);
        Ok(filled)
    }

    fn show(&self, placeholder: &str) -> Result<String> {
        let words: Vec<&str> = placeholder.split(' ').collect();
        match words[..] {
            [name] => Ok(number(self.figure(name)?.value)),
            ["range", name] => {
                let median = self.show(name)?;
                let least = self.show(&format!("{name}-min"))?;
                let greatest = self.show(&format!("{name}-max"))?;
                Ok(format!("{median} ({least}–{greatest})"))
            }
            ["count", name] => Ok(with_commas(self.figure(name)?.n as u64)),
            ["sum", ..] => {
                let mut sum = 0.0;
                for name in &words[1..] {
                    sum += self.figure(name)?.value;
                }
                Ok(number(sum))
            }
            ["ratio", ours, theirs] => Ok(format!("{:.2}", self.ratio(ours, theirs)?)),
            ["fact", name] => match self.facts.get(name) {
                Some(fact) => Ok(fact.clone()),
                None => bail!("there is no fact {name}"),
            },
            _ => bail!("unknown placeholder '{placeholder}'"),
        }
    }

    fn ratio(&self, ours: &str, theirs: &str) -> Result<f64> {
        let divisor = self.figure(theirs)?.value;
        ensure!(divisor > 0.0, "{theirs} is zero: measure its step again");
        Ok(self.figure(ours)?.value / divisor)
    }

    fn figure(&self, name: &str) -> Result<&Figure> {
        let found = self.figures.iter().find(|figure| figure.name == name);
        found.with_context(|| format!("no step has measured {name}"))
    }
}

/// Shows at most three significant digits and two decimals, as further ones are noise.
fn number(value: f64) -> String {
    if value >= 100.0 {
        let unit = 10_f64.powi(value.log10() as i32 - 2);
        with_commas(((value / unit).round() * unit) as u64)
    } else if value.fract() == 0.0 {
        format!("{value:.0}")
    } else if value >= 10.0 {
        format!("{value:.1}")
    } else {
        format!("{value:.2}")
    }
}

fn with_commas(whole: u64) -> String {
    if whole < 1000 {
        whole.to_string()
    } else {
        format!("{},{:03}", with_commas(whole / 1000), whole % 1000)
    }
}

/// Replaces each block of a page by that of the same name in `tables`. Fails unless both have the same blocks, so that
/// none stays stale and none is lost.
pub(super) fn splice(page: &str, tables: &str) -> Result<String> {
    let mut unused = BTreeMap::new();
    for part in tables.split(BEGIN).skip(1) {
        let (name, table, _) = split_block(part)?;
        unused.insert(name, table.trim());
    }

    let mut parts = page.split(BEGIN);
    let mut spliced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, _, prose) = split_block(part)?;
        let table = unused
            .remove(name)
            .with_context(|| format!("the block '{name}' is there twice, or has no template"))?;
        spliced.push_str(&format!("{BEGIN}{name} -->\n\n{table}\n\n{END}{prose}"));
    }

    if let Some(name) = unused.keys().next() {
        bail!("a block is missing: add the lines '{BEGIN}{name} -->' and '{END}'");
    }
    Ok(spliced)
}

/// Splits the text after [`BEGIN`] into the block's name, its content, and what follows it.
fn split_block(text: &str) -> Result<(&str, &str, &str)> {
    let (name, rest) = text.split_once(" -->").context("a marker is not closed")?;
    let (content, after) = rest
        .split_once(END)
        .with_context(|| format!("the block '{name}' has no '{END}'"))?;
    Ok((name, content, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_filled() {
        for (template, want) in [
            ("| {a} | {peer} |", "| 2 | 4 |"),
            ("{range a} s", "2 (0.50–12.3) s"),
            ("{count a}", "4,001"),
            ("{sum a zero peer}", "6"),
            ("{ratio a peer}", "0.50"),
            ("{fact version}", "1.2.3"),
        ] {
            assert_eq!(values().fill(template).unwrap(), want);
        }
    }

    #[test]
    fn a_cell_without_a_value_is_an_error() {
        for template in [
            "{b}",
            "{range zero}",
            "{sum a b}",
            "{ratio a zero}",
            "{fact b}",
            "{mean a}",
            "{a",
        ] {
            assert!(values().fill(template).is_err(), "{template}");
        }
    }

    #[test]
    fn numbers_are_rounded() {
        for (value, want) in [
            (0.0, "0"),
            (0.654, "0.65"),
            (19.84, "19.8"),
            (999.7, "1,000"),
            (26_549.0, "26,500"),
            (1_004_000.0, "1,000,000"),
        ] {
            assert_eq!(number(value), want);
        }
    }

    #[test]
    fn only_blocks_change_and_a_second_time_nothing_does() {
        let page = "one\n<!-- bench a -->\nstale\n<!-- /bench -->\ntwo\n";
        let want = "one\n<!-- bench a -->\n\nnew\n\n<!-- /bench -->\ntwo\n";
        assert_eq!(splice(page, &block("a")).unwrap(), want);
        assert_eq!(splice(want, &block("a")).unwrap(), want);
    }

    #[test]
    fn a_page_needs_exactly_the_blocks_of_its_template() {
        for (name, page) in [
            ("missing", String::new()),
            ("unknown", [block("a"), block("b")].concat()),
            ("twice", block("a").repeat(2)),
            ("without an end", block("a").replace(END, "")),
        ] {
            assert!(splice(&page, &block("a")).is_err(), "{name}");
        }
    }

    fn block(name: &str) -> String {
        format!("{BEGIN}{name} -->\nnew\n{END}\n")
    }

    fn values() -> Values {
        let figure = |name: &str, value: f64| Figure {
            name: name.to_owned(),
            value,
            unit: String::new(),
            n: 4001,
        };
        Values {
            facts: Facts::from([("version", "1.2.3".to_owned())]),
            figures: vec![
                figure("a", 2.0),
                figure("a-min", 0.5),
                figure("a-max", 12.34),
                figure("peer", 4.0),
                figure("zero", 0.0),
            ],
        }
    }
}
