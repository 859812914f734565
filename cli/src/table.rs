//! Tables in the format of Docker's client: Go's tabwriter with a minimum cell width of ten and a padding of three.

/// Minimum width of a cell.
const WIDTH_MIN: usize = 10;
/// Number of spaces after the widest cell of a column.
const PADDING: usize = 3;

/// Formats headings and rows as a table. The last cell of a row is not padded.
pub(crate) fn render<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let mut text = headings.join("\t") + "\n";
    for row in rows {
        text.push_str(&row.join("\t"));
        text.push('\n');
    }
    align(&text)
}

/// Replaces tabs by spaces so that cells are aligned.
///
/// A column is as wide as its widest cell in consecutive lines. Text after the last tab of a line is not padded.
pub(crate) fn align(text: &str) -> String {
    let text = printable(text);
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split('\t').collect())
        .collect();
    let widths = cell_widths(&lines);

    let mut aligned = String::new();
    for (cells, widths) in lines.iter().zip(&widths) {
        for (column, cell) in cells.iter().enumerate() {
            aligned.push_str(cell);
            let width = widths.get(column).copied().unwrap_or(0);
            aligned.extend(std::iter::repeat_n(
                ' ',
                width.saturating_sub(cell.chars().count()),
            ));
        }
        aligned.push('\n');
    }
    aligned
}

/// Returns the padded width of each cell, except for the last cell of a line.
fn cell_widths(lines: &[Vec<&str>]) -> Vec<Vec<usize>> {
    let mut widths: Vec<Vec<usize>> = lines.iter().map(|cells| vec![0; cells.len() - 1]).collect();
    let columns = widths.iter().map(Vec::len).max().unwrap_or(0);

    for column in 0..columns {
        let mut first = 0;
        while first < lines.len() {
            // A block is a run of consecutive lines that have this column.
            let block_len = widths[first..]
                .iter()
                .take_while(|widths| widths.len() > column)
                .count();
            let block = first..first + block_len;

            let widest = lines[block.clone()]
                .iter()
                .map(|cells| cells[column].chars().count())
                .max()
                .unwrap_or(0);
            for line in &mut widths[block] {
                line[column] = (widest + PADDING).max(WIDTH_MIN);
            }
            first += block_len.max(1);
        }
    }
    widths
}

/// Replaces control characters other than tabs and newlines. Text from containers and from other nodes is shown here,
/// and must not be able to move the cursor or change what the terminal displays.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|char| {
            if char.is_control() && !matches!(char, '\t' | '\n') {
                ' '
            } else {
                char
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_dockers() {
        let rows = [[
            "zw28l6ocpszc".to_owned(),
            "web".to_owned(),
            "*:80->80/tcp".to_owned(),
        ]];
        assert_eq!(
            render(["ID", "NAME", "PORTS"], &rows),
            "ID             NAME      PORTS\nzw28l6ocpszc   web       *:80->80/tcp\n"
        );
        assert_eq!(render(["ID", "NAME"], &[]), "ID        NAME\n");
    }

    #[test]
    fn nothing_that_is_shown_moves_the_cursor() {
        assert_eq!(
            render(["NAME"], &[["a\u{1b}[2J\u{9b}1m\r\u{7}b".to_owned()]]),
            "NAME\na [2J 1m  b\n"
        );
        assert_eq!(printable("one\ttwo\nthr\u{e9}e"), "one\ttwo\nthr\u{e9}e");
    }

    #[test]
    fn a_column_ends_where_a_line_has_none() {
        assert_eq!(
            align("a\tb\nlonger than ten\tc\nno cells\nd\t\n"),
            "a                 b\nlonger than ten   c\nno cells\nd         \n"
        );
        assert_eq!(align(""), "");
    }
}
