//! Formats the results as a Markdown table, for the terminal and for a page of the documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::row::{Outage, Row};

const BEGIN: &str = "<!-- chaos table -->";
const END: &str = "<!-- end of chaos table -->";

/// The headings. Their lengths are the widths of the columns.
const COLUMNS: [&str; 10] = [
    "fault         ",
    "node",
    "page outage",
    "write outage",
    "rows lost",
    "healthy containers stopped",
    "promoted",
    "named by status",
    "lists differ for",
    "problems end after",
];

pub(super) fn header() -> String {
    let rule = COLUMNS.map(|column| "-".repeat(column.len()));
    format!("{}\n{}", join(&COLUMNS.map(str::to_owned)), join(&rule))
}

pub(super) fn line(row: &Row) -> String {
    let yes_no = |is_yes| if is_yes { "yes" } else { "no" };
    join(&[
        row.fault.to_string(),
        format!("n{}", row.node),
        seconds(row.pages),
        seconds(row.writes),
        row.rows_lost
            .map_or_else(|| "?".to_owned(), |rows| rows.to_string()),
        row.healthy_stopped.to_string(),
        yes_no(row.is_promoted).to_owned(),
        row.is_named.map_or("-", yes_no).to_owned(),
        format!("{:.0} s", row.lists_differed_seconds),
        if row.has_problem_left {
            "one is left".to_owned()
        } else {
            format!("{:.0} s", row.problems_ended_seconds)
        },
    ])
}

/// Fails if [`write()`] would not find its place in the page.
pub(super) fn check_markers(page: &Path) -> Result<()> {
    around_table(page).map(drop)
}

/// Replaces the text between the markers of a page.
pub(super) fn write(page: &Path, rows: &[Row]) -> Result<()> {
    let (before, after) = around_table(page)?;
    let lines: Vec<String> = rows.iter().map(line).collect();
    let table = format!("{}\n{}", header(), lines.join("\n"));
    Ok(fs::write(
        page,
        format!("{before}{BEGIN}\n\n{table}\n\n{END}{after}"),
    )?)
}

fn around_table(page: &Path) -> Result<(String, String)> {
    let text =
        fs::read_to_string(page).with_context(|| format!("failed to read {}", page.display()))?;
    let missing = |marker| format!("{} lacks the line '{marker}'", page.display());
    let (before, rest) = text.split_once(BEGIN).with_context(|| missing(BEGIN))?;
    let (_, after) = rest.split_once(END).with_context(|| missing(END))?;
    Ok((before.to_owned(), after.to_owned()))
}

fn seconds(outage: Outage) -> String {
    let sign = if outage.is_lower_bound { ">" } else { "" };
    format!("{sign}{:.1} s", outage.seconds)
}

fn join(cells: &[String; COLUMNS.len()]) -> String {
    let pad = |(cell, column): (&String, &str)| format!("{cell:width$}", width = column.len());
    let cells: Vec<String> = cells.iter().zip(COLUMNS).map(pad).collect();
    format!("| {} |", cells.join(" | "))
}
