//! Finds the line for an error that was only noticed in the merged files.

use crate::error::{ComposeError, Fault};
use crate::yaml::{Node, Value};
use crate::{Request, reader, yaml};

/// Adds the file and line of the value that an error is about, or of what is nearest to it. The last file that has it
/// counts.
pub(crate) fn locate(request: &Request<'_>, error: ComposeError) -> ComposeError {
    if !error.file.is_empty() {
        return error;
    }
    let mut best = (1, "", 0);
    for source in request.sources.iter().rev() {
        let document = reader::decode(&source.content).and_then(|text| yaml::read(&text));
        let Ok(document) = document else { continue };
        let (depth, line) = find(&document.root, &error.fault.path);
        if depth > best.0 {
            best = (depth, &source.name, line);
        }
    }
    let (_, file, line) = best;
    ComposeError { file: file.to_owned(), fault: Fault { line, ..error.fault } }
}

/// Follows keys as far as they lead. Returns their number, and the line of the last value.
fn find(root: &Node, path: &str) -> (usize, usize) {
    let mut node = root;
    let mut depth = 0;
    for key in path.split(['.', '[']).filter(|key| !key.is_empty()) {
        let next = match &node.value {
            Value::Map(entries) => entries.get(key),
            Value::List(items) => key.trim_end_matches(']').parse().ok().and_then(|place: usize| items.get(place)),
            _ => None,
        };
        let Some(next) = next else { break };
        (node, depth) = (next, depth + 1);
    }
    (depth, node.line)
}
