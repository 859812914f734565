//! The capabilities of a container. Source: moby, `oci/caps` and `daemon/pkg/oci/defaults.go`.

use std::fs;

use shoal_protocol::spec::ContainerSpec;
use shoal_protocol::spec::container::{CAPABILITIES, CAPABILITY_ALL, capability};

/// Docker's default capabilities, except `MKNOD`, which is granted only if the container's cgroup limits its devices.
const DEFAULT: [&str; 13] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
];

/// Returns the capabilities of a container. `limited_devices` is true if its cgroup limits devices.
pub fn granted(settings: &ContainerSpec, limited_devices: bool) -> Vec<&'static str> {
    let mut default: Vec<&str> = DEFAULT.to_vec();
    if limited_devices {
        default.push("CAP_MKNOD");
    }

    // As with Docker 23 and later, "all" means those that the daemon can have. The host may be a container itself.
    let has_all = settings.privileged
        || settings
            .capability_add
            .iter()
            .any(|name| capability(name) == Some(CAPABILITY_ALL));
    let possible = if has_all { bounding_set() } else { u64::MAX };
    let known = CAPABILITIES
        .into_iter()
        .take(known_to_kernel())
        .zip(0..)
        .filter(|(_, bit)| possible >> bit & 1 == 1);

    let wanted = combine(settings, &default);
    known
        .map(|(name, _)| name)
        .filter(|name| wanted.contains(name))
        .collect()
}

/// Returns a bit for each capability that this process can pass on. Source: proc_pid_status(5).
fn bounding_set() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let digits = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    digits
        .and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok())
        .unwrap_or(u64::MAX)
}

/// Applies a container's added and dropped capabilities to the default ones.
fn combine(settings: &ContainerSpec, default: &[&'static str]) -> Vec<&'static str> {
    let added = canonical_names(&settings.capability_add);
    let dropped = canonical_names(&settings.capability_drop);

    let mut granted = CAPABILITIES.to_vec();
    granted.retain(|name| {
        if settings.privileged {
            true
        } else if added.contains(&CAPABILITY_ALL) {
            !dropped.contains(name)
        } else if dropped.contains(&CAPABILITY_ALL) {
            added.contains(name)
        } else {
            added.contains(name) || (default.contains(name) && !dropped.contains(name))
        }
    });
    granted
}

fn canonical_names(names: &[String]) -> Vec<&'static str> {
    names.iter().filter_map(|name| capability(name)).collect()
}

/// Returns how many of [`CAPABILITIES`] this kernel supports.
fn known_to_kernel() -> usize {
    let text = fs::read_to_string("/proc/sys/kernel/cap_last_cap").unwrap_or_default();
    match text.trim().parse::<usize>() {
        Ok(last) => CAPABILITIES.len().min(last.saturating_add(1)),
        Err(_) => CAPABILITIES.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_and_dropped_capabilities_are_combined_as_docker_does() {
        for (add, drop, want) in [
            (&[][..], &[][..], &["CAP_CHOWN", "CAP_KILL"][..]),
            (
                &["net_admin"],
                &[],
                &["CAP_CHOWN", "CAP_KILL", "CAP_NET_ADMIN"],
            ),
            (&[], &["CAP_KILL"], &["CAP_CHOWN"]),
            (&["CAP_KILL"], &["kill"], &["CAP_CHOWN", "CAP_KILL"]),
            (&["CAP_NET_RAW"], &["all"], &["CAP_NET_RAW"]),
            (&[], &["ALL"], &[]),
        ] {
            let texts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            let settings = ContainerSpec {
                capability_add: texts(add),
                capability_drop: texts(drop),
                ..ContainerSpec::default()
            };
            assert_eq!(
                combine(&settings, &["CAP_CHOWN", "CAP_KILL"]),
                want,
                "{add:?} {drop:?}"
            );
        }
        let all_but = ContainerSpec {
            capability_add: vec!["ALL".to_owned()],
            capability_drop: vec!["CAP_SYS_ADMIN".to_owned()],
            ..ContainerSpec::default()
        };
        let got = combine(&all_but, &[]);
        assert_eq!(
            (got.len(), got.contains(&"CAP_SYS_ADMIN")),
            (CAPABILITIES.len() - 1, false)
        );
    }
}
