//! Checks of the repository itself: its rules, its licences, its documentation and the files of released versions.

mod compatibility;
mod cycles;
mod data_classes;
mod fields;
mod labels;
mod licences;
mod manual;
mod released;
mod tidy;
