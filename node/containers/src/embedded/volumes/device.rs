//! Volumes that mount other storage, such as a directory of an NFS server. This turns the options of Docker's `local`
//! driver into arguments of mount(2). Source: moby, `volume/local` and `moby/sys/mount`.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;

use rustix::mount::{MountFlags, mount, mount_remount};

/// The storage to mount, as arguments of mount(2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    source: String,
    kind: String,
    flags: MountFlags,
    data: String,
}

/// Why the options of a volume are invalid. The messages are Docker's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error("quota size requested but no quota support")]
    QuotaUnsupported,
    #[error("invalid option: {0:?}")]
    Unknown(String),
    #[error("missing required option: {0:?}")]
    Missing(&'static str),
}

/// Options that are flags of mount(2). The second value is true if the option clears the flag.
const FLAGS: [(&str, bool, MountFlags); 20] = [
    ("defaults", false, MountFlags::empty()),
    ("ro", false, MountFlags::RDONLY),
    ("rw", true, MountFlags::RDONLY),
    ("suid", true, MountFlags::NOSUID),
    ("nosuid", false, MountFlags::NOSUID),
    ("dev", true, MountFlags::NODEV),
    ("nodev", false, MountFlags::NODEV),
    ("exec", true, MountFlags::NOEXEC),
    ("noexec", false, MountFlags::NOEXEC),
    ("sync", false, MountFlags::SYNCHRONOUS),
    ("async", true, MountFlags::SYNCHRONOUS),
    ("dirsync", false, MountFlags::DIRSYNC),
    ("atime", true, MountFlags::NOATIME),
    ("noatime", false, MountFlags::NOATIME),
    ("diratime", true, MountFlags::NODIRATIME),
    ("nodiratime", false, MountFlags::NODIRATIME),
    ("bind", false, MountFlags::BIND),
    ("rbind", false, MountFlags::BIND.union(MountFlags::REC)),
    ("relatime", false, MountFlags::RELATIME),
    ("strictatime", false, MountFlags::STRICTATIME),
];

impl Device {
    /// Parses the options of a volume: `type`, `device` and `o`. Returns `None` for a directory of the node, which has
    /// no options.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Option<Self>, OptionsError> {
        if options.is_empty() {
            return Ok(None);
        }
        if options.contains_key("size") {
            return Err(OptionsError::QuotaUnsupported);
        }
        if let Some(unknown) = options
            .keys()
            .find(|key| !["type", "device", "o"].contains(&key.as_str()))
        {
            return Err(OptionsError::Unknown(unknown.clone()));
        }
        let kind = required(options, "type")?;
        let source = required(options, "device")?;

        let mut flags = MountFlags::empty();
        let mut data = Vec::new();
        let mount_options = options.get("o").map_or("", String::as_str);
        for word in mount_options.split(',').filter(|word| !word.is_empty()) {
            match FLAGS.iter().find(|(name, ..)| *name == word) {
                Some((_, true, flag)) => flags.remove(*flag),
                Some((_, false, flag)) => flags.insert(*flag),
                None => data.push(word),
            }
        }

        Ok(Some(Self {
            source,
            kind,
            flags,
            data: data.join(","),
        }))
    }

    /// Mounts the storage on a directory.
    pub fn mount(self, directory: &Path) -> io::Result<()> {
        let resolved = self.with_address(look_up_host)?;
        let data = CString::new(resolved.data.as_str())?;

        resolved.mount_resolved(directory, &data).map_err(|error| {
            io::Error::new(
                io::Error::from(error).kind(),
                format!("{resolved}: {error}"),
            )
        })
    }

    fn mount_resolved(&self, directory: &Path, data: &CStr) -> rustix::io::Result<()> {
        mount(
            self.source.as_str(),
            directory,
            self.kind.as_str(),
            self.flags,
            data,
        )?;
        // The kernel ignores the read-only flag when it creates a bind mount.
        if self.flags.contains(MountFlags::BIND | MountFlags::RDONLY) {
            mount_remount(directory, self.flags, c"")?;
        }
        Ok(())
    }

    /// Replaces the name of a server with its address, because the kernel cannot look up names.
    fn with_address(
        mut self,
        resolve_host: impl Fn(&str) -> io::Result<IpAddr>,
    ) -> io::Result<Self> {
        if !["nfs", "nfs4", "cifs"].contains(&self.kind.as_str()) {
            return Ok(self);
        }

        let words: Vec<&str> = self.data.split(',').collect();
        if let Some(host) = words.iter().find_map(|word| word.strip_prefix("addr=")) {
            if host.parse::<IpAddr>().is_err() {
                let address = format!("addr={}", resolve_host(host)?);
                let replaced: Vec<&str> = words
                    .iter()
                    .map(|word| {
                        if word.starts_with("addr=") {
                            address.as_str()
                        } else {
                            word
                        }
                    })
                    .collect();
                self.data = replaced.join(",");
            }
        } else if self.kind == "cifs"
            && let Some(path) = self.source.strip_prefix("//")
            && let Some((host, share)) = path.split_once('/')
            && host.parse::<IpAddr>().is_err()
        {
            self.source = format!("//{}/{share}", resolve_host(host)?);
        }
        Ok(self)
    }
}

impl std::fmt::Display for Device {
    /// Describes the mount, without passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let data: Vec<&str> = self.data.split(',').map(redact_password).collect();
        write!(
            f,
            "mount {} of type {}, data: {}",
            self.source,
            self.kind,
            data.join(",")
        )
    }
}

/// Returns the value of an option that must be present and not empty.
fn required(options: &BTreeMap<String, String>, key: &'static str) -> Result<String, OptionsError> {
    match options.get(key) {
        Some(value) if !value.is_empty() => Ok(value.clone()),
        Some(_) | None => Err(OptionsError::Missing(key)),
    }
}

fn look_up_host(host: &str) -> io::Result<IpAddr> {
    match (host, 0).to_socket_addrs()?.next() {
        Some(address) => Ok(address.ip()),
        None => Err(io::Error::other(format!("{host} has no address"))),
    }
}

fn redact_password(option: &str) -> &str {
    if option.starts_with("password=") {
        "password=********"
    } else {
        option
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &str) -> Result<Option<Device>, String> {
        let pairs = options.split(' ').filter_map(|pair| pair.split_once('='));
        Device::parse(
            &pairs
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        )
        .map_err(|error| error.to_string())
    }

    #[test]
    fn mount_options_reach_the_kernel_as_with_docker() {
        let resolve_host = |host: &str| match host {
            "nas" => Ok("10.0.0.9".parse().unwrap()),
            _ => Err(io::Error::other("unknown host")),
        };
        for (options, want) in [
            (
                "type=nfs device=:/export o=addr=nas,rw,nolock,vers=4",
                (":/export", "nfs", "", "addr=10.0.0.9,nolock,vers=4"),
            ),
            (
                "type=nfs device=:/export o=addr=10.1.2.3,ro",
                (":/export", "nfs", "RDONLY", "addr=10.1.2.3"),
            ),
            (
                "type=cifs device=//nas/share o=username=u,password=p",
                ("//10.0.0.9/share", "cifs", "", "username=u,password=p"),
            ),
            (
                "type=cifs device=//nas/share o=addr=nas",
                ("//nas/share", "cifs", "", "addr=10.0.0.9"),
            ),
            (
                "type=none device=/srv/data o=bind",
                ("/srv/data", "none", "BIND", ""),
            ),
            (
                "type=none device=/srv/data o=rbind,ro",
                ("/srv/data", "none", "BIND | RDONLY | REC", ""),
            ),
            (
                "type=tmpfs device=tmpfs o=size=100m,uid=1000,noexec",
                ("tmpfs", "tmpfs", "NOEXEC", "size=100m,uid=1000"),
            ),
            ("type=ext4 device=/dev/sdb1", ("/dev/sdb1", "ext4", "", "")),
        ] {
            let Device {
                source,
                kind,
                flags,
                data,
            } = parse(options)
                .unwrap()
                .unwrap()
                .with_address(resolve_host)
                .unwrap();
            let names = flags
                .iter_names()
                .map(|(name, _)| name)
                .collect::<Vec<_>>()
                .join(" | ");
            assert_eq!((&*source, &*kind, &*names, &*data), want, "{options}");
        }
        assert!(
            parse("type=nfs device=:/x o=addr=nowhere")
                .unwrap()
                .unwrap()
                .with_address(resolve_host)
                .is_err()
        );
        let shown = parse("type=cifs device=//a/b o=password=secret,vers=3")
            .unwrap()
            .unwrap()
            .to_string();
        assert_eq!(
            shown,
            "mount //a/b of type cifs, data: password=********,vers=3"
        );
    }

    #[test]
    fn options_that_make_no_sense_are_refused_in_dockers_words() {
        assert_eq!(parse(""), Ok(None));
        for (options, want) in [
            ("size=1g", "quota size requested but no quota support"),
            ("colour=red", "invalid option: \"colour\""),
            ("device=/dev/sdb1", "missing required option: \"type\""),
            ("type=nfs o=addr=nas", "missing required option: \"device\""),
        ] {
            assert_eq!(parse(options), Err(want.to_owned()), "{options}");
        }
    }
}
