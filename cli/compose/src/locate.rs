//! Finds the file and line of an error that was only noticed after the files were merged.

use crate::error::Fault;
use crate::reader::Reader;
use crate::yaml::{Node, Value};

/// Adds the location of the value that a fault is about, or of its nearest parent. Of several files the last one wins.
pub(crate) fn locate(reader: &Reader<'_>, fault: Fault) -> Fault {
    if fault.line != 0 {
        return fault;
    }
    let files = reader.parsed_files();
    let files = files
        .iter()
        .filter(|file| fault.file.is_empty() || file.name == fault.file);
    let documents =
        files.flat_map(|file| file.documents.iter().map(move |document| (file, document)));
    let matches = documents.map(|(file, document)| (file, follow(&document.root, &fault.path)));
    match matches.max_by_key(|(file, (depth, _))| (*depth, file.index)) {
        // The name of a section alone says nothing about the file.
        Some((file, (2.., line))) => Fault {
            file: file.name.clone(),
            line,
            ..fault
        },
        _ => fault,
    }
}

/// Follows the keys of a path as far as they exist. Returns their number, and the line of the last value.
fn follow(root: &Node, path: &str) -> (usize, usize) {
    let mut node = root;
    let mut depth = 0;
    for key in path.split(['.', '[']).filter(|key| !key.is_empty()) {
        let next = match &node.value {
            Value::Map(entries) => entries.get(key),
            Value::List(items) => key
                .trim_end_matches(']')
                .parse()
                .ok()
                .and_then(|index: usize| items.get(index)),
            _ => None,
        };
        let Some(next) = next else { break };
        node = next;
        depth += 1;
    }
    (depth, node.line)
}
