//! Refuses cycles of imports between the modules of a package. The compiler refuses those between packages.
//!
//! A parent puts its parts together and they use what it defines, so that alone is no cycle. But a module that uses the
//! parent depends on the parts that the parent uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

/// A module as the names from the root of its package.
type Module = Vec<String>;

/// Modules whose children have an order, as the package, the module and the children. Each child, with all that is below it,
/// may use only those before it.
const ORDERS: [(&str, &[&str], &str); 3] = [
    (
        "cli/src",
        &["commands", "stack", "stages"],
        "record signals project plan submit watch",
    ),
    (
        "node/control/src",
        &[],
        "faults limits state status membership lease scheduler storage network task scheduling core",
    ),
    (
        "node/network/src",
        &["overlay"],
        "metrics namespace dump tun links plan_merge reachability listeners dns tunnel egress nftables conntrack \
         bridge_name host router uplink bridge paths router_thread",
    ),
];

/// Returns the source folder of each workspace member that is part of the product.
fn packages(root: &Path) -> Vec<String> {
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let (members, _) = manifest
        .split_once("members = [")
        .unwrap()
        .1
        .split_once(']')
        .unwrap();
    let product = members
        .split('"')
        .skip(1)
        .step_by(2)
        .filter(|member| !Path::new(member).starts_with("tests"));
    let folders: Vec<String> = product.map(|member| format!("{member}/src")).collect();
    assert!(
        folders.iter().any(|folder| folder == "node/src"),
        "failed to read the members of the workspace"
    );
    folders
}

/// Returns the text without comments and without `#[cfg(test)]` items.
fn production(text: &str) -> String {
    let mut lines = Vec::new();
    let mut skipped = None;
    for line in text.lines() {
        let start = line.trim_start();
        let indent = line.len() - line.trim_start().len();
        match skipped {
            Some(at) if at == indent && (line.ends_with(';') || start.starts_with('}')) => {
                skipped = None
            }
            Some(_) => {}
            None if start.starts_with("#[cfg(test)]") || start.starts_with("#[cfg(any(test") => {
                skipped = Some(indent)
            }
            None => lines.push(line.split("//").next().unwrap_or_default()),
        }
    }
    lines.join("\n")
}

/// Returns the modules of a package with their text.
fn modules(root: &Path) -> BTreeMap<Module, String> {
    let mut modules = BTreeMap::new();
    let mut left = vec![root.to_path_buf()];
    while let Some(folder) = left.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path: PathBuf = entry.unwrap().path();
            let name: Module = path
                .strip_prefix(root)
                .unwrap()
                .with_extension("")
                .iter()
                .map(|part| part.to_str().unwrap().to_owned())
                .collect();
            if name.iter().any(|part| part == "tests") {
                continue;
            }
            if path.is_dir() {
                left.push(path);
            } else if path.extension().is_some_and(|end| end == "rs") {
                let is_root = matches!(name.as_slice(), [one] if one == "lib" || one == "main");
                modules.insert(
                    if is_root { Module::new() } else { name },
                    production(&fs::read_to_string(&path).unwrap()),
                );
            }
        }
    }
    modules
}

/// Returns the paths in a text that begin at a module of the same package. Groups in braces become one path each.
fn paths(text: &str) -> Vec<Vec<String>> {
    static START: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?-u)\b(crate|super|self)((?:::\w+)*)(::\{)?").unwrap());
    let mut found = Vec::new();
    for capture in START.captures_iter(text) {
        let path = format!("{}{}", &capture[1], &capture[2]);
        match capture.get(3) {
            Some(group) => expand(&path, &text[group.end()..], &mut found),
            None => found.push(path),
        }
    }
    found
        .iter()
        .map(|path| {
            path.split("::")
                .map(|part| part.trim().to_owned())
                .collect()
        })
        .collect()
}

/// Adds the paths of a group, whose text begins after its opening brace.
fn expand(prefix: &str, text: &str, found: &mut Vec<String>) {
    let mut depth = 0;
    let mut item = String::new();
    for c in text.chars() {
        match c {
            '}' if depth == 0 => break,
            ',' if depth == 0 => add(prefix, &std::mem::take(&mut item), found),
            _ => {
                depth += i32::from(c == '{') - i32::from(c == '}');
                item.push(c);
            }
        }
    }
    add(prefix, &item, found);
}

fn add(prefix: &str, item: &str, found: &mut Vec<String>) {
    match item.trim().split_once("::{") {
        Some((name, group)) => expand(&format!("{prefix}::{name}"), group, found),
        None if item.trim().is_empty() => {}
        None => found.push(format!("{prefix}::{}", item.trim())),
    }
}

/// Returns the module to which a path in `module` leads.
fn target<'a>(
    modules: &'a BTreeMap<Module, String>,
    module: &Module,
    path: &[String],
) -> Option<&'a Module> {
    let mut names = if path[0] == "crate" {
        Module::new()
    } else {
        module.clone()
    };
    for part in path {
        match part.as_str() {
            "crate" | "self" => {}
            "super" => drop(names.pop()),
            name => names.push(name.to_owned()),
        }
    }
    while !modules.contains_key(&names) {
        names.pop()?; // the rest names an item of the module
    }
    modules.get_key_value(&names).map(|(module, _)| module)
}

/// Returns true for a module and itself, its parent or the root.
fn is_family(one: &Module, other: &Module) -> bool {
    let (short, long) = if one.len() < other.len() {
        (one, other)
    } else {
        (other, one)
    };
    one == other || short.is_empty() || long.len() == short.len() + 1 && long.starts_with(short)
}

/// The modules that each module uses.
type Arrows<'a> = BTreeMap<&'a Module, BTreeSet<&'a Module>>;

fn arrows(modules: &BTreeMap<Module, String>) -> Arrows<'_> {
    let mut arrows = Arrows::new();
    for (module, text) in modules {
        let paths = paths(text);
        let used = paths
            .iter()
            .filter_map(|path| target(modules, module, path));
        arrows.insert(
            module,
            used.filter(|other| !is_family(module, other)).collect(),
        );
    }
    arrows
}

/// Returns the arrows without those to ancestors, and with those from each parent to the children that it uses.
fn downward_arrows(modules: &BTreeMap<Module, String>) -> Arrows<'_> {
    let mut arrows = arrows(modules);
    for (module, used) in &mut arrows {
        used.retain(|other| !module.starts_with(other));
    }

    for child in modules.keys() {
        if let Some((name, parent)) = child.split_last()
            && let Some((parent, text)) = modules.get_key_value(parent)
            && names_child(text, name)
        {
            arrows.entry(parent).or_default().insert(child);
        }
    }
    arrows
}

/// Returns true if a text has a path that begins with the name of a child module.
fn names_child(text: &str, name: &str) -> bool {
    let prefix = format!("{name}::");
    let mut paths = text.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
    paths.any(|path| path.trim_start_matches("self::").starts_with(&prefix))
}

/// Returns the modules that can be reached from one.
fn reached<'a>(arrows: &Arrows<'a>, from: &'a Module) -> BTreeSet<&'a Module> {
    let mut seen = BTreeSet::new();
    let mut left = vec![from];
    while let Some(module) = left.pop() {
        left.extend(
            arrows[module]
                .iter()
                .copied()
                .filter(|next| seen.insert(*next)),
        );
    }
    seen
}

/// Returns the groups of modules of which each reaches each other one.
fn cycles(arrows: &Arrows<'_>) -> BTreeSet<String> {
    let all: Arrows<'_> = arrows
        .keys()
        .map(|module| (*module, reached(arrows, module)))
        .collect();
    let mut cycles = BTreeSet::new();
    for (module, reached) in &all {
        let members = reached.iter().filter(|other| all[**other].contains(module));
        let names: Vec<String> = members.map(|member| member.join("::")).collect();
        if names.len() > 1 {
            cycles.insert(names.join(" "));
        }
    }
    cycles
}

/// Returns the imports that go against the order of a module's children, and the children that it lacks.
fn against_order(
    modules: &BTreeMap<Module, String>,
    parent: &[&str],
    order: &str,
) -> BTreeSet<String> {
    let parent: Module = parent.iter().copied().map(str::to_owned).collect();
    let child_of = |module: &Module| module.strip_prefix(parent.as_slice())?.first().cloned();
    let position = |child: &str| order.split_whitespace().position(|name| name == child);

    let mut found = BTreeSet::new();
    for (module, used) in arrows(modules) {
        let Some(child) = child_of(module) else {
            continue;
        };
        if position(&child).is_none() {
            found.insert(format!("{child} has no place"));
            continue;
        }

        for other in used.into_iter().filter_map(child_of) {
            if position(&other) > position(&child) {
                found.insert(format!("{} uses {other}", module.join("::")));
            }
        }
    }
    found
}

#[test]
fn folders_use_only_those_before_them() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for (package, parent, order) in ORDERS {
        let found = against_order(&modules(&root.join(package)), parent, order);
        assert!(found.is_empty(), "{package}: {found:#?}");
    }
}

#[test]
fn an_import_against_the_order_is_found() {
    let mut modules = BTreeMap::new();
    for (name, text) in [
        ("state", ""),
        ("state::store", "use crate::core::event::Event;"),
        ("core", "use crate::state::store::Store;"),
        ("core::event", ""),
        ("new", ""),
    ] {
        modules.insert(
            name.split("::").map(str::to_owned).collect(),
            text.to_owned(),
        );
    }

    let found: Vec<String> = against_order(&modules, &[], "state core")
        .into_iter()
        .collect();
    assert_eq!(found, ["new has no place", "state::store uses core"]);
}

#[test]
fn no_module_uses_one_that_uses_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let found = packages(root).into_iter().flat_map(|package| {
        let modules = modules(&root.join(&package));
        assert!(!modules.is_empty(), "{package} has no modules");
        cycles(&arrows(&modules))
            .into_iter()
            .chain(cycles(&downward_arrows(&modules)))
            .map(move |cycle| format!("{package}: {cycle}"))
    });
    let found: BTreeSet<String> = found.collect();
    assert!(
        found.is_empty(),
        "modules import each other in a cycle: {found:#?}"
    );
}

#[test]
fn a_cycle_is_found() {
    let texts = [
        ("a", "use super::b::{self, B};\n"),
        ("b", "use crate::{c::C, d};\n"),
        ("c", "fn f() { crate::a::go() }\n"),
        (
            "d",
            "//! See [`crate::a`].\n#[cfg(test)]\nmod tests {\n    use crate::a::A;\n}\n",
        ),
        ("a::inner", "use super::Outer;\n"),
    ];
    let name = |name: &str| name.split("::").map(str::to_owned).collect::<Module>();
    let mut modules: BTreeMap<Module, String> = texts
        .iter()
        .map(|(module, text)| (name(module), production(text)))
        .collect();
    modules.insert(Module::new(), "mod a;".to_owned());
    assert_eq!(cycles(&arrows(&modules)), ["a b c".to_owned()].into());
}

#[test]
fn a_cycle_through_a_child_is_found() {
    let mut modules = BTreeMap::new();
    for (name, text) in [
        ("service", "use crate::volume;"),
        ("volume", "fn run() { prune::run() }"),
        (
            "volume::prune",
            "use crate::service::warn; use super::Args;",
        ),
    ] {
        modules.insert(
            name.split("::").map(str::to_owned).collect(),
            text.to_owned(),
        );
    }

    let found = cycles(&downward_arrows(&modules));
    assert_eq!(found, ["service volume volume::prune".to_owned()].into());
}
