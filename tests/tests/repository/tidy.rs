//! The rules of this repository that a script can check: which module may import which, how long files are, and
//! forbidden words.

#![expect(clippy::unwrap_used, reason = "what helps tests may fail as tests do")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Upper bound on the lines of a file, without its tests.
const LINES_MAX: usize = 500;

/// The modules of the daemon's own package that do I/O. Only the runtime may know all of them. The compiler keeps the
/// other packages apart.
const SHELLS: [&str; 6] = ["agent", "discovery", "disk", "gossip", "ingress", "transport"];

/// Names that several modules of the product may have. The first line has words that mean nothing by themselves. With
/// the others, the modules are about the same thing in different places: what `protocol` defines, `control` decides,
/// `node` does and `cli` shows.
const SHARED_NAMES: &str = "
    connection error file files filter output plan queries rank read settings time tls
    admission agent archive by_hand catalog cluster container discovery engine exec health image images inventory jobs lease level life
    lineage logs membership metrics mounts moves moving network networks node nodes object objects overlay placement ports reach
    recovery registry relay service spec standalone stats status subnet swarm task tasks traffic upgrade usage volumes
";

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
struct Source {
    /// Path relative to the root of the repository.
    path: PathBuf,
    text: String,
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
        let outer = self.path.strip_prefix("tests").unwrap_or(&self.path);
        outer.components().any(|part| part.as_os_str().to_str().is_some_and(is_tests))
    }

    /// Returns the numbered lines without comments and without `#[cfg(test)]` items.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(number, line)| (number + 1, line));
        let mut skipped: Option<usize> = None;
        let code = lines.filter(move |(_, line)| {
            let indent = line.len() - line.trim_start().len();
            let is_over = |at: usize| indent == at && (line.ends_with(';') || line.trim_start().starts_with('}'));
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
fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let (mut sources, mut left) = (Vec::new(), ["protocol", "node", "cli", "tests"].map(|dir| root.join(dir)).to_vec());
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                left.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                sources.push(Source { path: path.strip_prefix(root).unwrap().to_path_buf(), text });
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
    for source in sources.iter().filter(|source| chosen(source) && !source.is_test()) {
        for (number, line) in source.code() {
            for text in texts.iter().filter(|text| holds(line, text)) {
                findings.push(format!("{}:{number}: '{text}' in: {}", source.name(), line.trim()));
            }
        }
    }
    findings
}

/// Returns true if `line` contains `text`, but not as a part of a longer word.
fn holds(line: &str, text: &str) -> bool {
    let is_word = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    line.match_indices(text).any(|(at, _)| {
        let (before, after) = (line[..at].chars().next_back(), line[at + text.len()..].chars().next());
        let opens = text.starts_with(char::is_alphabetic) && is_word(before);
        let goes_on = matches!(text, "Instant" | "tokio" | "HashMap" | "HashSet") && is_word(after);
        !opens && !goes_on
    })
}

#[test]
fn decisions_are_pure() {
    let decides = |source: &Source| source.is_below("node/control/src") || source.is_below("cli/compose/src");
    expect_none(find(&sources(), decides, &IMPURE));
}

#[test]
fn the_protocol_does_no_io() {
    let forbidden = ["tokio", "libp2p", "async fn", "std::fs", "std::env", "std::thread", "std::net::Tcp", "Instant"];
    expect_none(find(&sources(), |source| source.is_below("protocol"), &forbidden));
}

#[test]
fn shells_do_not_know_each_other() {
    let sources = sources();
    let mut findings = Vec::new();
    for shell in SHELLS {
        let of_shell = |source: &Source| {
            source.is_below(&format!("node/src/{shell}")) || source.path.ends_with(format!("node/src/{shell}.rs"))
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
    let is_codec =
        |source: &Source| source.path.ends_with("protocol/src/codec.rs") || source.is_below("protocol/src/codec");
    let elsewhere = |source: &Source| !is_codec(source) && !source.is_below("tests/tests");
    expect_none(find(&sources(), elsewhere, &["bincode::"]));
}

#[test]
fn the_client_and_the_daemon_do_not_know_each_other() {
    let sources = sources();
    let mut findings = find(&sources, |source| source.is_below("cli/src"), &["shoal_node", "shoal_control"]);
    findings.extend(find(&sources, |source| source.is_below("node"), &["shoal_cli"]));
    expect_none(findings);
}

#[test]
fn files_are_short() {
    let long = sources().into_iter().filter(|source| !source.is_test()).filter_map(|source| {
        let lines = source.code().count();
        (lines >= LINES_MAX).then(|| format!("{} has {lines} lines", source.name()))
    });
    expect_none(long.collect());
}

/// The formatter leaves comments as they are.
#[test]
fn comments_are_no_wider_than_code() {
    const WIDTH_MAX: usize = 120;
    let mut findings = Vec::new();
    for source in sources() {
        let is_wide = |line: &str| line.trim_start().starts_with("//") && line.chars().count() > WIDTH_MAX;
        let wide = source.text.lines().zip(1..).filter(|(line, _)| is_wide(line));
        findings.extend(wide.map(|(_, number)| format!("{}:{number} is wider than {WIDTH_MAX}", source.name())));
    }
    expect_none(findings);
}

#[test]
fn modules_say_what_they_are() {
    let silent = sources().into_iter().filter(|source| !source.is_test() && !source.text.starts_with("//!"));
    expect_none(silent.map(|source| format!("{} does not open with //!", source.name())).collect());
}

/// Returns the pages of the documentation, with their absolute paths.
fn pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().canonicalize().unwrap();
    let folders = ["docs", "docs/design"].map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let files = folders.into_iter().flatten().map(|entry| entry.unwrap().path());
    let pages = files.filter(|path| path.extension().is_some_and(|end| end == "md")).chain([root.join("README.md")]);
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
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
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_' | ' '));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn links_in_the_documentation_lead_to_a_file_and_a_heading() {
    let pages = pages();
    let anchors = |text: &str| -> BTreeSet<String> {
        prose(text).filter(|line| line.starts_with('#')).map(|line| anchor(line.trim_start_matches('#'))).collect()
    };
    let anchors: BTreeMap<&Path, _> = pages.iter().map(|(path, text)| (path.as_path(), anchors(text))).collect();
    let mut findings = Vec::new();
    for (path, text) in &pages {
        let text = prose(text).collect::<Vec<_>>().join(" ");
        let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.starts_with("https://")) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let leads = file.canonicalize().is_ok_and(|file| {
                heading.is_empty() || anchors.get(&*file).is_some_and(|anchors| anchors.contains(heading))
            });
            if !leads {
                findings.push(format!("{}: the link to {target} leads nowhere", path.display()));
            }
        }
    }
    expect_none(findings);
}

/// Expands the braces of a name as a shell does: `a{b,c}` stands for `ab` and `ac`.
fn expand(name: &str) -> Vec<String> {
    let Some((before, rest)) = name.split_once('{') else { return vec![name.to_owned()] };
    let (list, after) = rest.split_once('}').unwrap();
    list.split(',').flat_map(|part| expand(&format!("{before}{part}{after}"))).collect()
}

/// Pages may name a file by the end of its path.
#[test]
fn source_files_that_the_documentation_names_exist() {
    let sources = sources();
    let mut findings = Vec::new();
    for (path, text) in pages() {
        let text = prose(&text).collect::<Vec<_>>().join(" ");
        let names = text.split('`').skip(1).step_by(2).filter(|code| code.ends_with(".rs") && !code.contains(' '));
        let gone = names.flat_map(expand).filter(|name| !sources.iter().any(|source| source.path.ends_with(name)));
        findings.extend(gone.map(|name| format!("{}: there is no {name}", path.display())));
    }
    expect_none(findings);
}

/// Each row of the table of shared limits names its tests in the last column. Tests name their advisories themselves.
#[test]
fn tests_that_prove_something_about_security_exist() {
    let (sources, pages) = (sources(), pages());
    let exists = |name: &str| sources.iter().any(|source| source.text.contains(&format!("fn {name}(")));
    let mut findings = Vec::new();
    let page = "design/limits.md";
    let (_, text) = pages.iter().find(|(path, _)| path.ends_with(page)).unwrap();
    let table = prose(text).skip_while(|line| !line.ends_with("| test |")).skip(2);
    let rows: Vec<&str> = table.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 10, "the table of {page} was not found");
    for row in rows {
        let named: Vec<&str> = row.rsplit('|').nth(1).unwrap().split('`').skip(1).step_by(2).collect();
        if named.is_empty() || !named.into_iter().all(exists) {
            findings.push(format!("{page}: there is no test for {row}"));
        }
    }
    let lines: Vec<&str> = sources.iter().flat_map(|source| source.text.lines()).map(str::trim).collect();
    let is_guard = |line: &str| line.starts_with("/// Guards against ");
    let is_test = |line: &str| line == "#[test]" || line == "#[tokio::test]";
    let guards = lines.windows(2).filter(|pair| is_guard(pair[0]) && (is_guard(pair[1]) || is_test(pair[1])));
    assert_eq!(guards.count(), 20, "a test of an advisory is gone, or a new one has to be counted here");
    expect_none(findings);
}

#[test]
fn the_words_of_the_glossary_are_used() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let glossary = fs::read_to_string(root.join("docs/glossary.md")).unwrap();
    let (_, refused) = glossary.split_once("## Words that are not used").unwrap();
    // Only words that are wrong everywhere. The others are wrong with one meaning, which a script cannot see.
    let cells = refused.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let cells =
        cells.filter(|cell| !matches!(*cell, "not" | "---") && cell.split(", ").all(|word| !word.contains(' ')));
    let words: Vec<&str> = cells.flat_map(|cell| cell.split(", ")).collect();
    assert!(words.contains(&"whoever") && words.contains(&"anew"), "the table was not found: {words:?}");
    let pages = pages().into_iter().filter(|(path, _)| !path.ends_with("glossary.md"));
    let pages = pages.map(|(path, text)| (path.display().to_string(), text));
    let code = sources().into_iter().filter(|source| !source.path.ends_with("tidy.rs"));
    let mut findings = Vec::new();
    for (name, text) in code.map(|source| (source.name(), source.text)).chain(pages) {
        for (number, line) in text.lines().enumerate() {
            // Parts of identifiers count as words.
            let mut parts = line.split(|c: char| !c.is_alphanumeric());
            if let Some(word) = parts.find(|part| words.iter().any(|word| part.eq_ignore_ascii_case(word))) {
                findings.push(format!("{name}:{}: '{word}': see docs/glossary.md", number + 1));
            }
        }
    }
    expect_none(findings);
}

/// Returns true if a sentence begins with a clause in the place of a person or a part, or has a passive that hides
/// who acts. Headings and questions may begin so.
fn is_roundabout(sentence: &str) -> bool {
    let begins = ["Who ", "What "].iter().any(|word| sentence.starts_with(word)) && !sentence.ends_with('?');
    begins || ["is told", "are told", "is waited for", "are waited for"].iter().any(|words| holds(sentence, words))
}

#[test]
fn sentences_for_users_name_their_subject() {
    let help = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cli/tests/snapshots/help");
    let help = fs::read_dir(help).unwrap().map(|entry| entry.unwrap().path());
    let help = help.map(|path| (path.clone(), fs::read_to_string(path).unwrap()));
    let mut findings = Vec::new();
    for (path, text) in pages().into_iter().chain(help) {
        let text = prose(&text).map(|line| if line.starts_with('#') { "" } else { line }).collect::<Vec<_>>().join(" ");
        let sentences = text.split(". ").flat_map(|part| part.split("  ")).flat_map(|part| part.split(" | "));
        let roundabout = sentences.map(str::trim).filter(|sentence| is_roundabout(sentence));
        findings.extend(roundabout.map(|sentence| format!("{}: {sentence}", path.display())));
    }
    expect_none(findings);
}

#[test]
fn messages_name_their_subject() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| !source.name().contains("tests")) {
        for (number, line) in source.code().filter(|(_, line)| !line.trim_start().starts_with("//")) {
            let sentences = line.split('"').skip(1).step_by(2).flat_map(|text| text.split([':', ';', '.']));
            let is_bad = |sentence: &str| is_roundabout(sentence) || sentence.starts_with("who ");
            findings.extend(
                sentences
                    .map(str::trim)
                    .filter(|sentence| is_bad(sentence))
                    .map(|sentence| format!("{}:{number}: {sentence}", source.name())),
            );
        }
    }
    expect_none(findings);
}

#[test]
fn names_of_tests_name_their_subject() {
    let mut findings = Vec::new();
    for source in sources() {
        for name in source.text.split("fn ").skip(1).filter_map(|rest| rest.split('(').next()) {
            let begins = ["what_", "whatever_", "who_", "nobody_", "those_", "it_", "they_", "one_that_"];
            let hides = ["_is_told", "_are_told", "_is_waited_for", "_are_waited_for"];
            if begins.iter().any(|word| name.starts_with(word)) || hides.iter().any(|words| name.contains(words)) {
                findings.push(format!("{}: {name}", source.name()));
            }
        }
    }
    expect_none(findings);
}

#[test]
fn functions_say_what_they_do() {
    let vague = ["fn of(", "fn of<", "fn ask(", "fn ask<", "fn look(", "fn look<", "fn note(", "fn tell(", "fn told("];
    expect_none(find(&sources(), |source| !source.name().contains("test"), &vague));
}

/// Help texts are short by custom. They have no full stop.
#[test]
fn documentation_is_more_than_two_words() {
    const WORDS_MIN: usize = 3;
    let mut findings = Vec::new();
    for source in sources() {
        let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
        let comment = |number: usize| lines.get(number).and_then(|line| line.strip_prefix("///"));
        let alone = (0..lines.len()).filter(|number| comment(number + 1).is_none());
        let alone = alone.filter(|number| *number == 0 || comment(number - 1).is_none());
        for (number, text) in alone.filter_map(|number| Some((number, comment(number)?.trim()))) {
            if text.split_whitespace().count() < WORDS_MIN && text.ends_with('.') && !text.starts_with('`') {
                findings.push(format!("{}:{}: {text}", source.name(), number + 1));
            }
        }
    }
    expect_none(findings);
}

/// Returns the files of those modules that a file declares for tests only.
fn test_modules(source: &Source) -> impl Iterator<Item = PathBuf> {
    let is_root = source.path.ends_with("lib.rs") || source.path.ends_with("main.rs");
    let folder = if is_root { source.path.with_file_name("") } else { source.path.with_extension("") };
    let lines = source.text.lines().zip(source.text.lines().skip(1));
    let names = lines.filter(|(attribute, _)| *attribute == "#[cfg(test)]").filter_map(|(_, line)| {
        let (_, name) = line.strip_suffix(';')?.rsplit_once("mod ")?;
        Some(name.to_owned())
    });
    names.map(move |name| folder.join(name).with_extension("rs"))
}

#[test]
fn a_module_name_has_one_meaning() {
    let sources = sources();
    let for_tests: BTreeSet<PathBuf> = sources.iter().flat_map(test_modules).collect();
    // Commands are named after those of Docker's client, and what is in `tests` after what it tests.
    let is_free = |source: &Source| {
        let is_example = source.path.iter().any(|part| part == "examples" || part == "conformance");
        source.is_below("tests") || source.is_below("cli/src/commands") || source.is_test() || is_example
    };
    let mut modules: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for source in sources.iter().filter(|source| !is_free(source) && !for_tests.contains(&source.path)) {
        let name = source.path.file_stem().and_then(|name| name.to_str()).unwrap();
        modules.entry(name).or_default().push(source.name());
    }
    modules.retain(|name, files| files.len() > 1 && !matches!(*name, "lib" | "main"));
    let shared: BTreeSet<&str> = SHARED_NAMES.split_whitespace().collect();
    let new = modules.iter().filter(|(name, _)| !shared.contains(*name)).map(|(name, files)| {
        format!(
            "'{name}' is the name of {}: rename what means something else, or add the name to SHARED_NAMES",
            files.join(" and ")
        )
    });
    let unused = shared.iter().filter(|name| !modules.contains_key(*name));
    expect_none(
        new.chain(unused.map(|name| format!("SHARED_NAMES has '{name}', which only one module has"))).collect(),
    );
}

#[test]
fn modules_are_named_files() {
    let sources = sources();
    let unnamed = sources.iter().filter(|source| source.path.ends_with("mod.rs"));
    expect_none(unnamed.map(|source| format!("{} should be named after its module", source.name())).collect());
}

/// The tests of a file that no `mod` names would never run.
#[test]
fn every_file_is_a_module() {
    let sources = sources();
    let is_root = |path: &Path| {
        let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
        path.ends_with("lib.rs") || path.ends_with("main.rs") || folder == "bin" || folder == "examples"
    };
    let is_declared = |path: &Path| {
        let (folder, name) = (path.parent().unwrap(), path.file_stem().unwrap().display());
        let parents = [folder.with_extension("rs"), folder.join("lib.rs"), folder.join("main.rs")];
        sources.iter().any(|source| parents.contains(&source.path) && source.text.contains(&format!("mod {name};")))
    };
    let forgotten = sources.iter().filter(|source| !is_root(&source.path) && !is_declared(&source.path));
    expect_none(forgotten.map(|source| format!("no 'mod' names {}", source.name())).collect());
}

#[test]
fn nothing_is_left_undone_or_silenced() {
    let not_here = |source: &Source| !source.path.ends_with("repository/tidy.rs");
    let forbidden = ["todo!", "unimplemented!", "dbg!", "#[allow(", "#![allow(", "FIXME", "XXX"];
    expect_none(find(&sources(), not_here, &forbidden));
}

#[test]
fn unsafe_code_says_why_it_is_sound() {
    let mut findings = Vec::new();
    for source in sources() {
        let lines: Vec<&str> = source.text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            if !code.contains("unsafe {") && !code.contains("unsafe impl") || source.path.ends_with("tidy.rs") {
                continue;
            }
            let reasons = lines[number.saturating_sub(6)..number].iter().any(|line| line.contains("// SAFETY:"));
            if !reasons {
                findings.push(format!("{}:{}: unsafe without // SAFETY:", source.name(), number + 1));
            }
        }
    }
    expect_none(findings);
}

#[test]
fn code_after_a_test_is_read() {
    let text = "use a;\n#[cfg(test)]\nmod tests;\nfn b() {}\n#[cfg(test)]\nfn c() {\n    d();\n}\nfn e() {} // f\n";
    let source = Source { path: PathBuf::from("x.rs"), text: text.to_owned() };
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
    for (sentence, want) in [
        ("Who may open the socket is root", true),
        ("What was refused never happens", true),
        ("A lost node is waited for", true),
        ("What does it cost?", false),
        ("The log says who changed it", false),
    ] {
        assert_eq!(is_roundabout(sentence), want, "{sentence}");
    }
}
