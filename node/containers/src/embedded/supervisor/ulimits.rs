//! Finds the `ulimits` that this node refuses, for which the runtime would only report EPERM.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_protocol::spec::container::Ulimit;

use super::error::SuperviseError;

/// Raises the hard limits of this process to those of its container. Whether the kernel allows that depends on
/// capabilities, user namespaces and `fs.nr_open`, so the only way to find out is to try.
pub(super) fn check(ulimits: &[Ulimit]) -> Result<(), SuperviseError> {
    for Ulimit { name, hard, .. } in ulimits {
        let Some(resource) = resource(name) else {
            continue;
        };
        let own = getrlimit(resource);
        let wanted = u64::try_from(*hard).ok();
        let Some(allowed) = own.maximum else {
            continue;
        };
        if wanted.is_some_and(|wanted| wanted <= allowed) {
            continue;
        }

        let raised = Rlimit {
            current: own.current,
            maximum: wanted,
        };
        if setrlimit(resource, raised).is_err() {
            let setting = name.to_ascii_uppercase();
            let sysctl = match resource {
                Resource::Nofile => " and the sysctl fs.nr_open",
                _ => "",
            };
            return Err(SuperviseError::Invalid(format!(
                "ulimit {name}={hard} is above this node's limit of {allowed}; lower or remove it, or raise \
                 Limit{setting} in the unit of shoald{sysctl}"
            )));
        }
    }
    Ok(())
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "core" => Resource::Core,
        "cpu" => Resource::Cpu,
        "data" => Resource::Data,
        "fsize" => Resource::Fsize,
        "locks" => Resource::Locks,
        "memlock" => Resource::Memlock,
        "msgqueue" => Resource::Msgqueue,
        "nice" => Resource::Nice,
        "nofile" => Resource::Nofile,
        "nproc" => Resource::Nproc,
        "rss" => Resource::Rss,
        "rtprio" => Resource::Rtprio,
        "rttime" => Resource::Rttime,
        "sigpending" => Resource::Sigpending,
        "stack" => Resource::Stack,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::container::ULIMITS;

    use super::*;

    #[test]
    fn a_limit_that_no_kernel_allows_is_refused_with_the_way_out() {
        assert!(ULIMITS.into_iter().all(|name| resource(name).is_some()));
        let nofile = |hard| {
            check(&[Ulimit {
                name: "nofile".to_owned(),
                soft: 1,
                hard,
            }])
        };
        nofile(64).unwrap();
        let error = nofile(-1).unwrap_err().to_string();
        assert!(
            error.contains("lower or remove it, or raise LimitNOFILE"),
            "{error}"
        );
    }
}
