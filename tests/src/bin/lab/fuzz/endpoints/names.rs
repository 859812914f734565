//! The names of objects that the fuzzer puts into paths: some that exist, and some that do not.

pub(super) const SERVICES: &[&str] = &["a", "b", "nosuch", "steady", "steady", "<service>"];
pub(super) const TASKS: &[&str] = &["<task>", "<task>", "<task>", "nosuch", "steady.1"];
pub(super) const NODES: &[&str] = &["<node>", "<node>", "self", "nosuch"];
pub(super) const OBJECTS: &[&str] = &["a", "b", "steady", "steady", "nosuch"];
pub(super) const NETWORKS: &[&str] = &["a", "b", "<network>", "ingress", "nosuch"];
pub(super) const CONTAINERS: &[&str] = &["<container>", "<container>", "nosuch", "a", "/steady"];
/// Containers that the checks of the fuzzer can do without.
pub(super) const SPARE: &[&str] = &["nosuch", "a", "own", "own", "/"];
pub(super) const TAGGED: &[&str] = &[
    "fuzz:1/tag",
    "nosuch:1/tag",
    "a/b/c@sha256:00/tag",
    "127.0.0.1:1/a/b:c/push",
];
pub(super) const IMAGES: &[&str] = &[
    "fuzz:1",
    "fuzz",
    "nosuch:1",
    "<image>",
    "a/b/c@sha256:00",
    "sha256:0",
    "127.0.0.1:1/a/b:c",
];
pub(super) const SHOWN_IMAGES: &[&str] = &[
    "shoal/whoami:latest",
    "shoal/whoami",
    "fuzz:1",
    "nosuch:1",
    "<image>",
    "a/b/c@sha256:00",
];
pub(super) const VOLUMES: &[&str] = &["vol", "vol", "nosuch"];
pub(super) const TICKETS: &[&str] = &["0123456789abcdef0123456789abcdef", "a"];
pub(super) const EXECS: &[&str] = &["<exec>", "<exec>", "nosuch", "a"];
pub(super) const NO_NAMES: &[&str] = &[];
