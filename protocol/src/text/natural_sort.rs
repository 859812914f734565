//! Natural sort order of names: `n2` comes before `n10`. Docker's client sorts the same way, with
//! `github.com/fvbommel/sortorder`.

use std::cmp::Ordering;

/// Sorts a list by the names of its items. Items of the same name keep their order.
pub fn sort_by_name<T>(items: &mut [T], name: impl Fn(&T) -> &str) {
    items.sort_by(|a, b| Natural(name(a)).cmp(&Natural(name(b))));
}

/// A name that compares by the values of the numbers in it, and otherwise by bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Natural<'a>(pub &'a str);

impl Ord for Natural<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        parts(self.0).cmp(parts(other.0))
    }
}

impl PartialOrd for Natural<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A part of a name. The order of variants and fields is the order of names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    /// A number of any size: the count of its digits without leading zeros, these digits, and the count of all digits.
    Number(usize, &'a [u8], usize),
    Text(&'a [u8]),
}

fn parts(name: &str) -> impl Iterator<Item = Part<'_>> {
    let runs = name
        .as_bytes()
        .chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
    runs.map(|run| {
        if !run[0].is_ascii_digit() {
            return Part::Text(run);
        }
        let zeros = run.iter().take_while(|digit| **digit == b'0').count();
        Part::Number(run.len() - zeros, &run[zeros..], run.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_compare_by_value() {
        let sorted = "0 00 2 02 10 N1 n n1 n1.db n2 n2a n02 n10 n10-1 n10-9 n10-10 n99999999999999999999 n100000000000000000000 n-1 na é1 é12";
        let sorted: Vec<&str> = sorted.split(' ').collect();
        for (place, name) in sorted.iter().enumerate() {
            for (other_place, other) in sorted.iter().enumerate() {
                assert_eq!(
                    Natural(name).cmp(&Natural(other)),
                    place.cmp(&other_place),
                    "{name} and {other}"
                );
            }
        }
    }
}
