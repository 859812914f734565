//! Checks that the matrix in docs/services.md shows what the code does to each class of data.

use std::fs;

use shoal_protocol::spec::data_class::{DataClass, Event, Outcome};
use shoal_tests::lab::repository;

/// The columns and the rows, each with words of its heading.
const COLUMNS: [(DataClass, &str); 4] = [
    (DataClass::Stateless, "stateless"),
    (DataClass::Portable, "portable"),
    (DataClass::Shared, "shared"),
    (DataClass::Local, "local"),
];
const ROWS: [(Event, &str); 7] = [
    (Event::NodeLoss, "[is lost]"),
    (Event::FalseAlarm, "returns"),
    (Event::QuorumLoss, "quorum"),
    (Event::Unfit, "unfit"),
    (Event::Drain, "drained"),
    (Event::Rebalance, "rebalanced"),
    (Event::Update, "update"),
];

fn describe(outcome: Outcome) -> String {
    match outcome {
        Outcome::Move => "moves".to_owned(),
        Outcome::Stay => "stays".to_owned(),
        Outcome::Overlap => "overlaps".to_owned(),
        Outcome::StopFirst => "stops first".to_owned(),
    }
}

#[test]
fn the_manual_shows_the_table() {
    let page = fs::read_to_string(repository().join("docs/services.md")).unwrap();
    let matrix: Vec<Vec<&str>> = page
        .lines()
        .skip_while(|line| !line.starts_with("| event |"))
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    assert_eq!(matrix.len(), ROWS.len() + 2);

    for (heading, (_, words)) in matrix[0][1..].iter().zip(COLUMNS) {
        assert!(heading.contains(words), "{heading}");
    }
    for (row, (event, words)) in matrix[2..].iter().zip(ROWS) {
        assert!(row[0].contains(words), "{row:?}");
        assert_eq!(
            row[1..],
            COLUMNS.map(|(class, _)| describe(class.on(event))),
            "{event:?}"
        );
    }
}
