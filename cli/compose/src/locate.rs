//! Finds the file and line of an error that was detected after the files were merged.

use crate::error::Fault;
use crate::reader::Reader;
use crate::yaml::{Node, Value};

/// Adds the location of the value that a fault is about, or of its nearest parent. If several files have it, the last
/// one wins.
pub(crate) fn locate(reader: &Reader<'_>, fault: Fault) -> Fault {
    if fault.line != 0 {
        return fault;
    }

    let files = reader.parsed_files();
    let mut candidates = Vec::new();
    for file in &files {
        if !fault.file.is_empty() && file.name != fault.file {
            continue;
        }
        for document in &file.documents {
            let (depth, line) = follow(&document.root, &fault.path);
            candidates.push((file, depth, line));
        }
    }

    let best = candidates
        .into_iter()
        .max_by_key(|(file, depth, _)| (*depth, file.index));
    match best {
        // Matching only the name of a section does not identify the file.
        Some((file, depth, line)) if depth >= 2 => Fault {
            file: file.name.clone(),
            line,
            ..fault
        },
        _ => fault,
    }
}

/// Follows the keys of a path as far as they exist. Returns how many exist, and the line of the last value.
fn follow(root: &Node, path: &str) -> (usize, usize) {
    let mut node = root;
    let mut depth = 0;
    for key in path.split(['.', '[']).filter(|key| !key.is_empty()) {
        let next = match &node.value {
            Value::Map(entries) => entries.get(key),
            Value::List(items) => {
                let index = key.trim_end_matches(']').parse::<usize>().ok();
                index.and_then(|index| items.get(index))
            }
            _ => None,
        };
        let Some(next) = next else { break };
        node = next;
        depth += 1;
    }

    (depth, node.line)
}
