//! Parses the host's resolv.conf(5) and derives a container's from it, by Docker Engine's rules. Source: moby,
//! `daemon/libnetwork/internal/resolvconf`.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::str::FromStr;

use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SocketType, socket};
use shoal_protocol::spec::container::Dns;

/// The host's resolver configuration.
const HOST_PATH: &str = "/etc/resolv.conf";

/// The file in which systemd-resolved lists its upstream servers.
const SYSTEMD_PATH: &str = "/run/systemd/resolve/resolv.conf";

/// Address of systemd-resolved's stub resolver, which containers cannot reach.
const SYSTEMD_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

/// Maximum size of a file in bytes. Anything beyond it is not read.
const SIZE_MAX: u64 = 1 << 20;

/// The option that sets how many dots a name needs to be looked up as is, before the search domains are tried.
const NDOTS: &str = "ndots:";

/// An option that changes nothing, as it has the default value. Source: resolv.conf(5).
const NO_OPTION: &str = "attempts:2";

/// The content of a resolv.conf file, without comments and lines that have no effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub servers: Vec<NameServer>,
    /// Domains in which names are searched.
    pub search: Vec<String>,
    pub options: Vec<String>,
    /// Lines with other keywords, such as `sortlist`.
    other: Vec<String>,
}

/// The address of a DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    pub address: IpAddr,
    /// Name or index of the interface of a link-local IPv6 address; empty for other addresses.
    zone: String,
}

impl ResolvConf {
    /// Returns the host's settings, which are empty if it has no file.
    pub fn from_host() -> Self {
        Self::read(Path::new(HOST_PATH))
    }

    /// Returns the host's settings for use in another network namespace: the stub of systemd-resolved is replaced by
    /// its upstream servers.
    pub fn from_host_upstream() -> Self {
        let own = Self::from_host();
        let uses_stub = matches!(&own.servers[..], [only] if only.address == SYSTEMD_STUB);
        if !uses_stub {
            return own;
        }

        let upstream = Self::read(Path::new(SYSTEMD_PATH));
        if upstream.servers.is_empty() {
            own
        } else {
            upstream
        }
    }

    /// Reads a file. An unreadable file is treated as empty, as other resolvers do.
    pub fn read(path: &Path) -> Self {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(SIZE_MAX).read_to_end(&mut bytes));
        if let Err(error) = read {
            tracing::debug!(path = %path.display(), %error, "failed to read this machine's DNS settings");
        }

        if bytes.len() as u64 == SIZE_MAX {
            // Drop the incomplete last line: a truncated address could parse as a different one.
            let last_newline = bytes.iter().rposition(|byte| *byte == b'\n');
            bytes.truncate(last_newline.unwrap_or_default());
        }

        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines().filter(|line| !line.starts_with(['#', ';'])) {
            let mut words = line.split_whitespace();
            let Some(keyword) = words.next() else {
                continue;
            };

            let values: Vec<String> = words.map(str::to_owned).collect();
            match (keyword, &values[..]) {
                ("nameserver" | "domain" | "search" | "options", []) => {}
                ("nameserver", [server, ..]) => conf.servers.extend(server.parse()),
                // The last such line wins.
                ("domain" | "search", _) => conf.search = values,
                ("options", _) => conf.options.extend(values),
                _ => conf.other.push(line.to_owned()),
            }
        }
        conf
    }

    /// Overrides the host's settings with those of a service.
    pub fn with_overrides(mut self, own: &Dns) -> Self {
        if !own.nameservers.is_empty() {
            self.servers = own
                .nameservers
                .iter()
                .filter_map(|server| server.parse().ok())
                .collect();
        }

        if !own.search.is_empty() {
            // A single dot means that there are no search domains.
            self.search = own
                .search
                .iter()
                .filter(|domain| *domain != ".")
                .cloned()
                .collect();
        }

        if !own.options.is_empty() {
            self.options.clone_from(&own.options);
        }
        self
    }

    /// Returns the value of the option `ndots`, if there is a valid one.
    fn ndots(&self) -> Option<u32> {
        self.options
            .iter()
            .rev()
            .find_map(|option| option.strip_prefix(NDOTS)?.parse().ok())
    }

    /// Removes the option `ndots`. Returns true if it was present, with any value.
    fn remove_ndots(&mut self) -> bool {
        let before = self.options.len();
        self.options
            .retain(|option| option != NDOTS.trim_end_matches(':') && !option.starts_with(NDOTS));
        self.options.len() < before
    }

    /// Makes service names resolve before anything else. Without `ndots:0`, the host's search domains would be tried
    /// first, which may have hosts of the same name or unresponsive servers. If `ndots` is set higher, the networks
    /// become the first search domains instead.
    pub fn prefer_services<'a>(&mut self, networks: impl Iterator<Item = &'a str>) {
        match self.ndots() {
            None => {
                self.remove_ndots();
                self.options.push(format!("{NDOTS}0"));
            }
            Some(0) => {}
            Some(_) => drop(self.search.splice(0..0, networks.map(str::to_owned))),
        }
    }

    /// Makes service names resolve first in a Docker Engine container with the given DNS settings. `self` is the host's
    /// file, which the engine reads too.
    ///
    /// The engine adds `ndots:0` itself. But if the option is set explicitly, even to 0, it does not forward
    /// single-label names to the node. Source: moby, `daemon/libnetwork/resolver.go`, `NdotsSet`.
    pub fn prefer_services_in_docker<'a>(
        self,
        own: &Dns,
        networks: impl Iterator<Item = &'a str>,
    ) -> Dns {
        let mut all = self.with_overrides(own);
        let mut dns = own.clone();

        if all.ndots().is_some_and(|dots| dots > 0) {
            all.prefer_services(networks);
            dns.search = all.search;
        } else if all.remove_ndots() {
            // An empty list would select the host's options.
            dns.options = if all.options.is_empty() {
                vec![NO_OPTION.to_owned()]
            } else {
                all.options
            };
        }
        dns
    }
}

impl fmt::Display for ResolvConf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for server in &self.servers {
            writeln!(f, "nameserver {server}")?;
        }
        for (keyword, values) in [("search", &self.search), ("options", &self.options)] {
            if !values.is_empty() {
                writeln!(f, "{keyword} {}", values.join(" "))?;
            }
        }
        for line in &self.other {
            writeln!(f, "{line}")?;
        }
        Ok(())
    }
}

impl NameServer {
    /// Returns the socket address of a port of this server. Fails if its interface is gone.
    pub fn socket_address(&self, port: u16) -> io::Result<SocketAddr> {
        match self.address {
            IpAddr::V6(address) if !self.zone.is_empty() => {
                let index = self.zone.parse().or_else(|_| {
                    let any = socket(AddressFamily::INET6, SocketType::DGRAM, None)?;
                    name_to_index(any, &self.zone)
                })?;
                Ok(SocketAddrV6::new(address, port, 0, index).into())
            }
            address => Ok(SocketAddr::new(address, port)),
        }
    }
}

impl From<Ipv4Addr> for NameServer {
    fn from(address: Ipv4Addr) -> Self {
        Self {
            address: address.into(),
            zone: String::new(),
        }
    }
}

impl FromStr for NameServer {
    type Err = std::net::AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('%') {
            Some((address, zone)) => {
                let address: std::net::Ipv6Addr = address.parse()?;
                Ok(Self {
                    address: address.into(),
                    zone: zone.to_owned(),
                })
            }
            None => Ok(Self {
                address: text.parse()?,
                zone: String::new(),
            }),
        }
    }
}

impl fmt::Display for NameServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.zone {
            "" => write!(f, "{}", self.address),
            zone => write!(f, "{}%{zone}", self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn files_are_read_as_docker_reads_them() {
        for (name, file, want) in [
            ("nothing", "", ""),
            (
                "comments",
                "# a\n; b\nnameserver 10.0.0.1 # c\n",
                "nameserver 10.0.0.1\n",
            ),
            (
                "tabs and other line ends",
                "nameserver\t10.0.0.1\r\n",
                "nameserver 10.0.0.1\n",
            ),
            ("no server", "nameserver\nnameserver dns.example\n", ""),
            (
                "an interface",
                "nameserver fe80::1%eth0\n",
                "nameserver fe80::1%eth0\n",
            ),
            ("no interface for IPv4", "nameserver 10.0.0.1%eth0\n", ""),
            (
                "the last search list",
                "domain a\nsearch b c\n",
                "search b c\n",
            ),
            (
                "all options",
                "options a\noptions\noptions b c\n",
                "options a b c\n",
            ),
            (
                "other keywords",
                "sortlist 10.0.0.0\n",
                "sortlist 10.0.0.0\n",
            ),
        ] {
            assert_eq!(ResolvConf::parse(file).to_string(), want, "{name}");
        }
    }

    #[test]
    fn dns_settings_of_a_service_replace_those_of_the_machine() {
        let machine = ResolvConf::parse("nameserver 10.0.0.1\nsearch a.b\noptions edns0\n");
        for (servers, search, options, want) in [
            (
                &[][..],
                &[][..],
                &[][..],
                "nameserver 10.0.0.1\nsearch a.b\noptions edns0\n",
            ),
            (
                &["1.1.1.1", "::2"],
                &[],
                &[],
                "nameserver 1.1.1.1\nnameserver ::2\nsearch a.b\noptions edns0\n",
            ),
            (
                &[],
                &["c", "d"],
                &["ndots:1"],
                "nameserver 10.0.0.1\nsearch c d\noptions ndots:1\n",
            ),
            (&[], &["."], &[], "nameserver 10.0.0.1\noptions edns0\n"),
        ] {
            let dns = Dns {
                nameservers: texts(servers),
                search: texts(search),
                options: texts(options),
            };
            assert_eq!(
                machine.clone().with_overrides(&dns).to_string(),
                want,
                "{dns:?}"
            );
        }
    }

    #[test]
    fn services_are_found_before_hosts_of_the_machines_domains() {
        for (name, file, want) in [
            (
                "a search domain",
                "search a.b\n",
                "search a.b\noptions ndots:0\n",
            ),
            (
                "other options",
                "options edns0\n",
                "options edns0 ndots:0\n",
            ),
            ("no number", "options ndots:x ndots\n", "options ndots:0\n"),
            (
                "as it would be anyway",
                "search a.b\noptions ndots:0\n",
                "search a.b\noptions ndots:0\n",
            ),
            (
                "names are searched first",
                "search a.b\noptions ndots:2\n",
                "search skynet a.b\noptions ndots:2\n",
            ),
            (
                "the last number counts",
                "options ndots:0 ndots:1\n",
                "search skynet\noptions ndots:0 ndots:1\n",
            ),
        ] {
            let mut conf = ResolvConf::parse(file);
            conf.prefer_services(["skynet"].into_iter());
            assert_eq!(conf.to_string(), want, "{name}");
        }
    }

    #[test]
    fn an_engine_gets_no_ndots_that_would_hide_services() {
        for (name, file, options, want) in [
            (
                "as usual",
                "search a.b\noptions edns0\n",
                &[][..],
                (&[][..], &[][..]),
            ),
            (
                "options of the service",
                "options ndots:2\n",
                &["edns0"],
                (&[], &["edns0"]),
            ),
            (
                "names are searched first",
                "search a.b\noptions ndots:2\n",
                &[],
                (&["skynet", "a.b"], &[]),
            ),
            (
                "the service says so",
                "search a.b\n",
                &["ndots:1"],
                (&["skynet", "a.b"], &["ndots:1"]),
            ),
            ("none", "options ndots:0 edns0\n", &[], (&[], &["edns0"])),
            (
                "none, says the service",
                "options ndots:2\n",
                &["ndots:0"],
                (&[], &[NO_OPTION]),
            ),
        ] {
            let own = Dns {
                options: texts(options),
                ..Dns::default()
            };
            let dns =
                ResolvConf::parse(file).prefer_services_in_docker(&own, ["skynet"].into_iter());
            assert_eq!(
                (dns.search, dns.options),
                (texts(want.0), texts(want.1)),
                "{name}"
            );
        }
    }

    #[test]
    fn a_file_without_end_is_read_up_to_a_whole_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let comment = format!("#{}\n", "x".repeat(SIZE_MAX as usize - 40));
        std::fs::write(
            file.path(),
            format!("nameserver 10.0.0.1\n{comment}nameserver 10.0.0.123\n"),
        )
        .unwrap();
        assert_eq!(
            ResolvConf::read(file.path()).to_string(),
            "nameserver 10.0.0.1\n"
        );
        assert_eq!(
            ResolvConf::read(Path::new("/nonexistent")),
            ResolvConf::default()
        );
        std::fs::write(file.path(), b"search caf\xe9\nnameserver 10.0.0.1\n").unwrap();
        assert_eq!(
            ResolvConf::read(file.path()).servers,
            [Ipv4Addr::new(10, 0, 0, 1).into()]
        );
    }

    #[test]
    fn the_interface_of_an_address_is_part_of_it() {
        let port = |server: &str| {
            server
                .parse::<NameServer>()
                .unwrap()
                .socket_address(53)
                .map(|address| address.to_string())
        };
        assert_eq!(port("10.0.0.1").unwrap(), "10.0.0.1:53");
        assert_eq!(port("fe80::1%lo").unwrap(), "[fe80::1%1]:53");
        assert_eq!(port("fe80::1%7").unwrap(), "[fe80::1%7]:53");
        assert!(port("fe80::1%gone").is_err());
    }
}
