//! The rules of this repository that a script can check: which module may import which, and that the
//! documentation names only what exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of the daemon's own package that do I/O. Only the runtime may know all of them. The compiler keeps the
/// other packages apart.
const SHELLS: [&str; 6] = [
    "agent",
    "discovery",
    "disk",
    "gossip",
    "ingress",
    "transport",
];

/// Names that decisions must not use, because they do I/O or are not deterministic.
const IMPURE: [&str; 17] = [
    "tokio",
    "async fn",
    ".await",
    "std::fs",
    "std::env",
    "std::thread",
    "std::process",
    "std::os",
    "std::net::Tcp",
    "std::net::Udp",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "rand::rng(",
    "println!",
    "static mut",
];

/// A source file of this repository.
pub(crate) struct Source {
    /// Path relative to the root of the repository.
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl Source {
    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn is_below(&self, directory: &str) -> bool {
        self.path.starts_with(directory)
    }

    /// Returns true if the whole file is a test.
    fn is_test(&self) -> bool {
        let is_tests = |part: &str| part == "tests" || part == "tests.rs";
        let outer = self.path.trim_prefix("tests");
        outer
            .components()
            .any(|part| part.as_os_str().to_str().is_some_and(is_tests))
    }

    /// Returns the numbered lines without comments and without `#[cfg(test)]` items.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self
            .text
            .lines()
            .enumerate()
            .map(|(number, line)| (number + 1, line));
        let mut skipped: Option<usize> = None;
        let code = lines.filter(move |(_, line)| {
            let indent = line.len() - line.trim_start().len();
            let is_over = |at: usize| {
                indent == at && (line.ends_with(';') || line.trim_start().starts_with('}'))
            };
            match skipped {
                Some(at) => {
                    skipped.take_if(|_| is_over(at));
                    false
                }
                None if line.trim_start().starts_with("#[cfg(test)]") => {
                    skipped = Some(indent);
                    false
                }
                None => true,
            }
        });
        code.map(|(number, line)| (number, line.split("//").next().unwrap_or_default()))
    }
}

/// Returns all Rust files of the repository, without build results.
pub(crate) fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut sources = Vec::new();
    let mut left = ["protocol", "node", "cli", "tests"]
        .map(|dir| root.join(dir))
        .to_vec();
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                left.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                sources.push(Source {
                    path: path.strip_prefix(root).unwrap().to_path_buf(),
                    text,
                });
            }
        }
    }
    assert!(sources.len() > 40, "the sources were not found");
    sources
}

/// Fails with all findings at once.
fn expect_none(findings: Vec<String>) {
    assert!(findings.is_empty(), "\n{}", findings.join("\n"));
}

/// Returns the lines of code that contain one of `texts`.
fn find(sources: &[Source], chosen: impl Fn(&Source) -> bool, texts: &[&str]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources
        .iter()
        .filter(|source| chosen(source) && !source.is_test())
    {
        for (number, line) in source.code() {
            for text in texts.iter().filter(|text| holds(line, text)) {
                findings.push(format!(
                    "{}:{number}: '{text}' in: {}",
                    source.name(),
                    line.trim()
                ));
            }
        }
    }
    findings
}

/// Returns true if `line` contains `text`, but not as a part of a longer word.
fn holds(line: &str, text: &str) -> bool {
    let is_word = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    line.match_indices(text).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + text.len()..].chars().next();
        let opens = text.starts_with(char::is_alphabetic) && is_word(before);
        let goes_on = matches!(text, "Instant" | "tokio" | "HashMap" | "HashSet") && is_word(after);
        !opens && !goes_on
    })
}

#[test]
fn decisions_are_pure() {
    let decides = |source: &Source| {
        source.is_below("node/balancer/src")
            || source.is_below("node/quota/src")
            || source.is_below("node/control/src")
            || source.is_below("protocol/release/src")
            || source.is_below("cli/compose/src")
            || source.is_below("cli/plan/src")
    };
    expect_none(find(&sources(), decides, &IMPURE));
}

#[test]
fn the_protocol_does_no_io() {
    let forbidden = [
        "tokio",
        "libp2p",
        "async fn",
        "std::fs",
        "std::env",
        "std::thread",
        "std::net::Tcp",
        "Instant",
    ];
    expect_none(find(
        &sources(),
        |source| source.is_below("protocol"),
        &forbidden,
    ));
}

#[test]
fn shells_do_not_know_each_other() {
    let sources = sources();
    let mut findings = Vec::new();
    for shell in SHELLS {
        let of_shell = |source: &Source| {
            source.is_below(&format!("node/src/{shell}"))
                || source.path.ends_with(format!("node/src/{shell}.rs"))
        };
        for other in SHELLS.iter().filter(|other| **other != shell) {
            findings.extend(find(&sources, of_shell, &[&format!("crate::{other}")]));
        }
        findings.extend(find(&sources, of_shell, &["crate::runtime"]));
    }
    expect_none(findings);
}

#[test]
fn only_the_codec_names_bincode() {
    let is_codec = |source: &Source| {
        source.path.ends_with("protocol/src/codec.rs") || source.is_below("protocol/src/codec")
    };
    let elsewhere = |source: &Source| !is_codec(source) && !source.is_below("tests/tests");
    expect_none(find(&sources(), elsewhere, &["bincode::"]));
}

#[test]
fn the_client_and_the_daemon_do_not_know_each_other() {
    let sources = sources();
    let mut findings = find(
        &sources,
        |source| source.is_below("cli/src"),
        &["shoal_node", "shoal_control"],
    );
    findings.extend(find(
        &sources,
        |source| source.is_below("node"),
        &["shoal_cli"],
    ));
    expect_none(findings);
}

#[test]
fn modules_say_what_they_are() {
    let silent = sources()
        .into_iter()
        .filter(|source| !source.is_test() && !source.text.starts_with("//!"));
    expect_none(
        silent
            .map(|source| format!("{} does not open with //!", source.name()))
            .collect(),
    );
}

/// Returns the pages of the documentation, with their absolute paths.
fn pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .canonicalize()
        .unwrap();
    let folders = ["docs", "docs/design", "docs/guides"]
        .map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let files = folders
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let pages = files
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .chain([root.join("README.md")]);
    pages
        .map(|path| (path.clone(), fs::read_to_string(path).unwrap()))
        .collect()
}

/// Returns the lines of a page that are not in a block of code.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let kept = heading
        .trim()
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_' | ' '));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn links_in_the_documentation_lead_to_a_file_and_a_heading() {
    let pages = pages();
    let anchors = |text: &str| -> BTreeSet<String> {
        prose(text)
            .filter(|line| line.starts_with('#'))
            .map(|line| anchor(line.trim_start_matches('#')))
            .collect()
    };
    let anchors: BTreeMap<&Path, _> = pages
        .iter()
        .map(|(path, text)| (path.as_path(), anchors(text)))
        .collect();
    let mut findings = Vec::new();
    for (path, text) in &pages {
        let text = prose(text).collect::<Vec<_>>().join(" ");
        let targets = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.starts_with("https://")) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() {
                path.clone()
            } else {
                path.with_file_name(file)
            };
            let leads = file.canonicalize().is_ok_and(|file| {
                heading.is_empty()
                    || anchors
                        .get(&*file)
                        .is_some_and(|anchors| anchors.contains(heading))
            });
            if !leads {
                findings.push(format!(
                    "{}: the link to {target} leads nowhere",
                    path.display()
                ));
            }
        }
    }
    expect_none(findings);
}

/// Expands the braces of a name as a shell does: `a{b,c}` stands for `ab` and `ac`.
fn expand(name: &str) -> Vec<String> {
    let Some((before, rest)) = name.split_once('{') else {
        return vec![name.to_owned()];
    };
    let (list, after) = rest.split_once('}').unwrap();
    list.split(',')
        .flat_map(|part| expand(&format!("{before}{part}{after}")))
        .collect()
}

/// Pages may name a file by the end of its path.
#[test]
fn source_files_that_the_documentation_names_exist() {
    let sources = sources();
    let mut findings = Vec::new();
    for (path, text) in pages() {
        let text = prose(&text).collect::<Vec<_>>().join(" ");
        let names = text
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|code| code.ends_with(".rs") && !code.contains(' '));
        let gone = names
            .flat_map(expand)
            .filter(|name| !sources.iter().any(|source| source.path.ends_with(name)));
        findings.extend(gone.map(|name| format!("{}: there is no {name}", path.display())));
    }
    expect_none(findings);
}

/// Each row of the table of shared limits names its tests in the last column. Tests name their advisories themselves.
#[test]
fn tests_that_prove_something_about_security_exist() {
    let sources = sources();
    let pages = pages();
    let exists = |name: &str| {
        sources
            .iter()
            .any(|source| source.text.contains(&format!("fn {name}(")))
    };
    let mut findings = Vec::new();
    let page = "design/limits.md";
    let (_, text) = pages.iter().find(|(path, _)| path.ends_with(page)).unwrap();
    let table = prose(text)
        .skip_while(|line| !line.ends_with("| test |"))
        .skip(2);
    let rows: Vec<&str> = table.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 10, "the table of {page} was not found");
    for row in rows {
        let named: Vec<&str> = row
            .rsplit('|')
            .nth(1)
            .unwrap()
            .split('`')
            .skip(1)
            .step_by(2)
            .collect();
        if named.is_empty() || !named.into_iter().all(exists) {
            findings.push(format!("{page}: there is no test for {row}"));
        }
    }
    let lines: Vec<&str> = sources
        .iter()
        .flat_map(|source| source.text.lines())
        .map(str::trim)
        .collect();
    let is_guard = |line: &str| line.starts_with("/// Guards against ");
    let is_test = |line: &str| line == "#[test]" || line == "#[tokio::test]";
    let guards = lines
        .windows(2)
        .filter(|pair| is_guard(pair[0]) && (is_guard(pair[1]) || is_test(pair[1])));
    assert_eq!(
        guards.count(),
        21,
        "a test of an advisory is gone, or a new one has to be counted here"
    );
    expect_none(findings);
}

#[test]
fn modules_are_named_files() {
    let sources = sources();
    let unnamed = sources
        .iter()
        .filter(|source| source.path.ends_with("mod.rs"));
    expect_none(
        unnamed
            .map(|source| format!("{} should be named after its module", source.name()))
            .collect(),
    );
}

/// The tests of a file that no `mod` names would never run.
#[test]
fn every_file_is_a_module() {
    let sources = sources();
    let is_root = |path: &Path| {
        let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
        path.ends_with("lib.rs")
            || path.ends_with("main.rs")
            || folder == "bin"
            || folder == "examples"
    };
    let is_declared = |path: &Path| {
        let folder = path.parent().unwrap();
        let name = path.file_stem().unwrap().display();
        let parents = [
            folder.with_extension("rs"),
            folder.join("lib.rs"),
            folder.join("main.rs"),
        ];
        sources.iter().any(|source| {
            parents.contains(&source.path) && source.text.contains(&format!("mod {name};"))
        })
    };
    let forgotten = sources
        .iter()
        .filter(|source| !is_root(&source.path) && !is_declared(&source.path));
    expect_none(
        forgotten
            .map(|source| format!("no 'mod' names {}", source.name()))
            .collect(),
    );
}

#[test]
fn nothing_is_left_undone_or_silenced() {
    let not_here = |source: &Source| !source.path.ends_with("repository/tidy.rs");
    let forbidden = [
        "todo!",
        "unimplemented!",
        "dbg!",
        "#[allow(",
        "#![allow(",
        "FIXME",
        "XXX",
    ];
    expect_none(find(&sources(), not_here, &forbidden));
}

#[test]
fn unsafe_code_says_why_it_is_sound() {
    let mut findings = Vec::new();
    for source in sources() {
        let lines: Vec<&str> = source.text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            if !code.contains("unsafe {") && !code.contains("unsafe impl")
                || source.path.ends_with("tidy.rs")
            {
                continue;
            }
            let reasons = lines[number.saturating_sub(6)..number]
                .iter()
                .any(|line| line.contains("// SAFETY:"));
            if !reasons {
                findings.push(format!(
                    "{}:{}: unsafe without // SAFETY:",
                    source.name(),
                    number + 1
                ));
            }
        }
    }
    expect_none(findings);
}

#[test]
fn code_after_a_test_is_read() {
    let text = "use a;\n#[cfg(test)]\nmod tests;\nfn b() {}\n#[cfg(test)]\nfn c() {\n    d();\n}\nfn e() {} // f\n";
    let source = Source {
        path: PathBuf::from("x.rs"),
        text: text.to_owned(),
    };
    let lines: Vec<&str> = source.code().map(|(_, line)| line.trim()).collect();
    assert_eq!(lines, ["use a;", "fn b() {}", "fn e() {}"]);
}

#[test]
fn the_rules_find_what_they_forbid() {
    for (line, text, want) in [
        ("use tokio::time;", "tokio", true),
        ("let tokio_like = 1;", "tokio", false),
        ("let start = Instant::now();", "Instant", true),
        ("fn instantly() {}", "Instant", false),
        ("use std::collections::HashMap;", "HashMap", true),
        ("use crate::transport::Swarm;", "crate::transport", true),
        ("stream.await?", ".await", true),
    ] {
        assert_eq!(holds(line, text), want, "{line}");
    }
}
