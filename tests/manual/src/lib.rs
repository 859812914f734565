//! Reads the examples of the manual, so that each package can check those of its own syntax without a cluster.
//!
//! The scripts in `tests/manual/pages` run the examples on real machines; `reader.sh` describes them.

use std::fs;
use std::path::{Path, PathBuf};

mod shell;

/// The pages in `docs` that are for contributors, or that describe earlier versions. All others are checked.
const NOT_FOR_USERS: [&str; 6] = [
    "architecture.md",
    "benchmarks.md",
    "changelog.md",
    "contributing.md",
    "dependencies.md",
    "releases.md",
];

/// A page of the manual.
#[derive(Debug)]
pub struct Page {
    /// Its path in the repository.
    pub path: String,
    pub blocks: Vec<Block>,
    /// The texts between backticks in its prose and tables.
    pub spans: Vec<String>,
}

/// A fenced code block.
#[derive(Debug)]
pub struct Block {
    pub language: String,
    pub text: String,
}

/// One call of a program.
#[derive(Debug)]
pub struct Invocation {
    /// The path of its page.
    pub page: String,
    /// The program's name and its arguments.
    pub words: Vec<String>,
    /// True if it is in a sentence or a table, where it may lack arguments or have placeholders for them.
    pub is_mention: bool,
}

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Fails unless a file of the repository has this text. With `SHOAL_SNAPSHOTS=write`, writes it first.
#[track_caller]
pub fn check_generated(path: &str, text: &str) {
    let file = repository().join(path);
    if std::env::var("SHOAL_SNAPSHOTS").is_ok_and(|value| value == "write") {
        fs::write(&file, text).expect("its directory exists");
    }

    let want = fs::read_to_string(&file).unwrap_or_default();
    assert_eq!(
        text, want,
        "{path} differs: if that is meant, run the test with SHOAL_SNAPSHOTS=write"
    );
}

/// Returns the README and all pages for users.
pub fn pages() -> Vec<Page> {
    let mut paths = vec!["README.md".to_owned()];
    for folder in ["docs", "docs/guides"] {
        let entries = fs::read_dir(repository().join(folder)).expect("the repository has a manual");
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".md") && !NOT_FOR_USERS.contains(&name.as_str()) {
                paths.push(format!("{folder}/{name}"));
            }
        }
    }

    paths.sort();
    paths.iter().map(|path| Page::read(path)).collect()
}

/// Returns all calls of a program in the manual.
pub fn invocations(program: &str) -> Vec<Invocation> {
    let mut found = Vec::new();
    for page in pages() {
        let typed = page.blocks.iter().flat_map(Block::commands);
        let mentioned = page.spans.iter().map(|span| (span.clone(), true));
        for (line, is_mention) in typed.map(|line| (line, false)).chain(mentioned) {
            for words in shell::calls(&line, program) {
                found.push(Invocation {
                    page: page.path.clone(),
                    words,
                    is_mention,
                });
            }
        }
    }
    found
}

impl Page {
    /// Reads the page at a path in the repository.
    pub fn read(path: &str) -> Self {
        let text =
            fs::read_to_string(repository().join(path)).expect("a page of the manual is text");
        Self::parse(path, &text)
    }

    fn parse(path: &str, text: &str) -> Self {
        let mut blocks = Vec::new();
        let mut prose = String::new();
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some(language) = line.trim_start().strip_prefix("```") else {
                prose.push_str(line);
                prose.push(' ');
                continue;
            };
            let body = lines.by_ref().take_while(|line| line.trim_start() != "```");
            blocks.push(Block {
                language: language.to_owned(),
                text: body.flat_map(|line| [line, "\n"]).collect(),
            });
        }

        let spans = prose.split('`').skip(1).step_by(2);
        Self {
            path: path.to_owned(),
            blocks,
            spans: spans.map(|span| span.replace("\\|", "|")).collect(),
        }
    }
}

impl Block {
    /// Returns the lines that the reader types, without their prompts.
    pub fn commands(&self) -> Vec<String> {
        let text = self.text.replace("\\\n", " ");
        match self.language.as_str() {
            "sh" => text.lines().map(str::to_owned).collect(),
            "console" => text.lines().filter_map(after_prompt).collect(),
            _ => Vec::new(),
        }
    }
}

/// Returns what follows the prompt `$`, `#` or `HOST#`; `None` for a line of output.
fn after_prompt(line: &str) -> Option<String> {
    let (prompt, command) = line.split_once(' ')?;
    let is_root = prompt
        .strip_suffix('#')
        .is_some_and(|host| host.chars().all(char::is_alphanumeric));
    (prompt == "$" || is_root).then(|| command.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_blocks_and_spans() {
        let text = "Run `shoal\nps`:\n\n```console\nn1# a \\\n  b\noutput # c\n$ d\n```\n\n| `x \\| y` |\n";
        let page = Page::parse("page.md", text);
        assert_eq!(page.spans, ["shoal ps", "x | y"]);
        assert_eq!(page.blocks.len(), 1);
        assert_eq!(page.blocks[0].commands(), ["a    b", "d"]);
    }
}
