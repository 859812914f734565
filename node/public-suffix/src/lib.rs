//! Looks up names in the Public Suffix List.
//!
//! `psl` turns the list into more than a thousand generic functions, which are compiled in the package that calls
//! them. This package exists so that they are compiled once, and not with every build of `shoal-control`.

/// Returns the registered domain of a name; `None` if the name is itself a public suffix.
#[inline(never)]
pub fn registered_domain(host: &str) -> Option<&str> {
    psl::domain_str(host)
}
