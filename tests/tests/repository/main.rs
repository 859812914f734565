//! Checks of the repository itself: its rules, its licences, its documentation and the files of released versions.

mod circles;
mod compatibility;
mod fields;
mod labels;
mod licences;
mod manual;
mod released;
mod tidy;
