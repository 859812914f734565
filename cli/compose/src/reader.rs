//! File access for one load: reads and parses each file once, and holds the load's budget and warnings.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::Rc;

use shoal_protocol::text::encoding;

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::Fault;
use crate::missing::Missing;
use crate::yaml::{self, Document};

/// Upper bound on the size of a file in bytes.
pub const FILE_BYTES_MAX: usize = 4 << 20;
/// The path that stands for standard input.
pub const STDIN: &str = "-";
/// The charge for opening a file, which limits their number.
const OPEN_BYTES: usize = 4096;
/// Upper bound on the warnings of a load. Further ones are replaced by one line.
const WARNINGS_MAX: usize = 1000;

/// Reads the file at an absolute path, or [`STDIN`]. It may stop one byte after [`FILE_BYTES_MAX`].
pub type ReadFile<'a> = &'a dyn Fn(&str) -> io::Result<Vec<u8>>;

/// A parsed Compose file.
#[derive(Debug)]
pub(crate) struct ComposeFile {
    /// Name for messages.
    pub(crate) name: String,
    /// The number of files that were parsed before this one.
    pub(crate) index: usize,
    pub(crate) documents: Vec<Document>,
}

/// The state that all steps of a load share.
pub(crate) struct Reader<'a> {
    pub(crate) budget: Budget,
    pub(crate) missing: Missing,
    read_file: ReadFile<'a>,
    contents: RefCell<BTreeMap<String, io::Result<Rc<[u8]>>>>,
    parsed: RefCell<BTreeMap<String, Rc<ComposeFile>>>,
    warnings: RefCell<BTreeSet<String>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(read_file: ReadFile<'a>) -> Self {
        Self {
            budget: Budget::default(),
            missing: Missing::default(),
            read_file,
            contents: RefCell::default(),
            parsed: RefCell::default(),
            warnings: RefCell::default(),
        }
    }

    /// Returns the content of a file.
    pub(crate) fn bytes(&self, path: &str) -> Result<Rc<[u8]>, Fault> {
        self.open(path)?;
        match &self.contents.borrow()[path] {
            Ok(content) => {
                self.budget.charge(content.len())?;
                Ok(Rc::clone(content))
            }
            Err(error) => Err(Fault::new(format!("failed to read {path}: {error}"))),
        }
    }

    /// Reports whether a file exists. An unreadable file counts as existing, so that it is not silently skipped.
    pub(crate) fn exists(&self, path: &str) -> Result<bool, Fault> {
        self.open(path)?;

        // Python projects often have a directory named `.env`, which Compose skips too.
        let missing = [
            ErrorKind::NotFound,
            ErrorKind::NotADirectory,
            ErrorKind::IsADirectory,
        ];
        match &self.contents.borrow()[path] {
            Ok(_) => Ok(true),
            Err(error) => Ok(!missing.contains(&error.kind())),
        }
    }

    /// Returns the text of a file with LF line endings, whichever encoding an editor saved it in.
    pub(crate) fn text(&self, path: &str) -> Result<String, Fault> {
        let text = decode(&self.bytes(path)?).map_err(|fault| fault.in_file(path))?;
        // Comments and empty lines take time to parse, too.
        self.budget.charge(text.lines().count() * VALUE_BYTES)?;
        Ok(text)
    }

    /// Returns a parsed Compose file. Messages refer to it as `name`.
    pub(crate) fn parse(&self, path: &str, name: &str) -> Result<Rc<ComposeFile>, Fault> {
        let mut parsed = self.parsed.borrow_mut();
        if let Some(file) = parsed.get(path) {
            return Ok(Rc::clone(file));
        }

        let bytes = self.bytes(path)?;
        let documents = decode(&bytes)
            .and_then(|text| yaml::parse(&text, &self.budget))
            .map_err(|fault| fault.in_file(name))?;

        let file = Rc::new(ComposeFile {
            name: name.to_owned(),
            index: parsed.len(),
            documents,
        });
        parsed.insert(path.to_owned(), Rc::clone(&file));
        Ok(file)
    }

    pub(crate) fn parsed_files(&self) -> Vec<Rc<ComposeFile>> {
        self.parsed.borrow().values().cloned().collect()
    }

    /// Adds a warning, which must tell the user what to do.
    pub(crate) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.borrow_mut();
        let fits = warnings.len() < WARNINGS_MAX && self.budget.charge(warning.len()).is_ok();
        if fits {
            warnings.insert(warning);
        } else {
            warnings.insert("there are more warnings; resolve these to see them".to_owned());
        }
    }

    pub(crate) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner().into_iter().collect()
    }

    /// Reads a file into the cache, unless it is already there. A read error is cached too.
    fn open(&self, path: &str) -> Result<(), Fault> {
        let mut contents = self.contents.borrow_mut();
        if !contents.contains_key(path) {
            self.budget.charge(OPEN_BYTES)?;
            contents.insert(path.to_owned(), (self.read_file)(path).map(Rc::from));
        }
        Ok(())
    }
}

fn decode(bytes: &[u8]) -> Result<String, Fault> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(Fault::new(format!(
            "the file is larger than {FILE_BYTES_MAX} bytes"
        )));
    }
    let text =
        encoding::decode(bytes).map_err(|error| Fault::on_line(error.line, error.to_string()))?;
    Ok(text.replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_too_large_or_no_text_are_refused() {
        assert!(
            decode(&vec![b' '; FILE_BYTES_MAX + 1])
                .unwrap_err()
                .reason
                .contains("larger than 4194304 bytes")
        );
        assert_eq!(decode(b"a: b\nc: caf\xe9\n").unwrap_err().line, 2);
    }
}
