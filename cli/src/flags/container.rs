//! Flags for the settings of a container. `service create` sets them as a whole, `service update` changes single items.
//!
//! Source: docker/cli, `service/opts.go` and `service/update.go`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use shoal_protocol::spec::container::{CAPABILITY_ALL, HOST_GATEWAY, Ulimit};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::spec::security::SecurityOption;
use shoal_protocol::spec::{ContainerSpec, DeviceMapping, LogDriver, TaskTemplate};

use super::optional::set;

/// The value with which `service update` clears earlier additions or removals. Source: docker/cli,
/// `opts.ResetCapabilities`.
const CAPABILITY_RESET: &str = "RESET";

/// The flags that `service create` and `service update` share.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct SettingArgs {
    /// Use an init inside each service container to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    init: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tty: Option<bool>,
    /// Give containers all capabilities and devices of their node
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    privileged: Option<bool>,
    /// Add Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Security options: no-new-privileges, seccomp=unconfined, apparmor=unconfined
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<SecurityOption>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    oom_score_adj: Option<i32>,
    /// Logging driver for service
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Logging driver options
    #[arg(long, value_name = "NAME=VALUE", requires = "log_driver")]
    log_opt: Vec<Pair>,
}

/// Container flags of `service create`, which set whole lists.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct NewSettingArgs {
    /// Set one or more supplementary user groups for the container
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Set one or more custom host-to-IP mappings (host:ip)
    #[arg(long, value_name = "HOST:IP")]
    host: Vec<HostEntry>,
    /// Set custom DNS servers
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set DNS options
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Sysctl options
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<Pair>,
    /// Ulimit options (name=soft[:hard])
    #[arg(long, value_name = "ULIMIT")]
    ulimit: Vec<UlimitFlag>,
    /// Add a device of the node (source[:target][:permissions])
    #[arg(long, value_name = "DEVICE")]
    device: Vec<DeviceMapping>,
}

/// Container flags of `service update`, which add and remove single items.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ChangedSettingArgs {
    /// Add an additional supplementary user group to the container
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a previously added supplementary user group from the container
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long, value_name = "HOST:IP")]
    host_add: Vec<HostEntry>,
    /// Remove a custom host-to-IP mapping (host:ip)
    #[arg(long, value_name = "HOST[:IP]")]
    host_rm: Vec<String>,
    /// Add or update a custom DNS server
    #[arg(long, value_name = "IP")]
    dns_add: Vec<IpAddr>,
    /// Remove a custom DNS server
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    /// Add or update a custom DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add or update a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Add or update a Sysctl option
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl_add: Vec<Pair>,
    /// Remove a Sysctl option
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit option (name=soft[:hard])
    #[arg(long, value_name = "ULIMIT")]
    ulimit_add: Vec<UlimitFlag>,
    /// Remove a ulimit option
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Add or update a device of the node (source[:target][:permissions])
    #[arg(long, value_name = "DEVICE")]
    device_add: Vec<DeviceMapping>,
    /// Remove a device by its target path
    #[arg(long, value_name = "PATH")]
    device_rm: Vec<String>,
}

/// A `NAME=VALUE` flag; a name alone has an empty value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pair(String, String);

impl FromStr for Pair {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        if name.is_empty() {
            Err("expected NAME=VALUE".to_owned())
        } else {
            Ok(Self(name.to_owned(), value.to_owned()))
        }
    }
}

/// A host name with its address. Source: docker/cli, `opts.ValidateExtraHost`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostEntry {
    name: String,
    address: String,
}

impl FromStr for HostEntry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // An IPv6 address contains colons itself and may be in brackets.
        let split = text.split_once('=').or_else(|| text.split_once(':'));
        let Some((name, address)) = split.filter(|(name, _)| !name.is_empty()) else {
            return Err(format!("bad format for add-host: \"{text}\""));
        };

        let address = address
            .strip_prefix('[')
            .and_then(|inner| inner.strip_suffix(']'))
            .unwrap_or(address);
        if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
            return Err(format!("invalid IP address in add-host: \"{address}\""));
        }

        Ok(Self {
            name: name.to_owned(),
            address: address.to_owned(),
        })
    }
}

/// A resource limit of each process. Source: docker/go-units, `ParseUlimit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UlimitFlag(Ulimit);

impl FromStr for UlimitFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((name, soft, hard)) = split_ulimit(text) else {
            return Err(format!("invalid ulimit argument: {text}"));
        };

        // -1 means unlimited.
        if hard != -1 && (soft == -1 || soft > hard) {
            return Err(format!(
                "ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}"
            ));
        }

        Ok(Self(Ulimit {
            name: name.to_owned(),
            soft,
            hard,
        }))
    }
}

/// Splits `NAME=SOFT[:HARD]`. The hard limit defaults to the soft limit.
fn split_ulimit(text: &str) -> Option<(&str, i64, i64)> {
    let (name, limits) = text.split_once('=')?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Some((name, soft.parse().ok()?, hard.parse().ok()?))
}

impl SettingArgs {
    /// Applies the flags to a task template.
    pub(crate) fn apply(&self, template: &mut TaskTemplate) {
        let container = &mut template.container_spec;
        container.init = self.init.or(container.init);
        set(&mut container.tty, self.tty);
        set(&mut container.privileged, self.privileged);
        set(&mut container.oom_score_adj, self.oom_score_adj);

        self.apply_capabilities(container);
        for option in &self.security_opt {
            option.apply(container.privileges.get_or_insert_default());
        }

        if let Some(name) = self.log_driver.as_ref().filter(|name| !name.is_empty()) {
            let options = self
                .log_opt
                .iter()
                .map(|Pair(name, value)| (name.clone(), value.clone()))
                .collect();
            template.log_driver = Some(LogDriver {
                name: name.clone(),
                options,
            });
        }
    }

    /// Applies the capability flags. Adding a capability undoes an earlier drop and vice versa. If the flags both add
    /// and drop a capability, it is added.
    fn apply_capabilities(&self, container: &mut ContainerSpec) {
        if self.cap_add.is_empty() && self.cap_drop.is_empty() {
            return;
        }

        let mut to_add = capabilities(&self.cap_add);
        let mut to_drop = capabilities(&self.cap_drop);
        let mut added = capabilities(&container.capability_add);
        let mut dropped = capabilities(&container.capability_drop);
        if to_add.remove(CAPABILITY_RESET) {
            added.clear();
        }
        if to_drop.remove(CAPABILITY_RESET) {
            dropped.clear();
        }

        for name in to_drop.difference(&to_add) {
            if !added.remove(name) {
                dropped.insert(name.clone());
            }
        }
        for name in to_add {
            if !dropped.remove(&name) {
                added.insert(name);
            }
        }

        container.capability_add = capability_list(added);
        container.capability_drop = capability_list(dropped);
    }
}

/// Returns capabilities in upper case with the prefix `CAP_`. Source: docker/cli, `opts.CapabilitiesMap`.
fn capabilities(names: &[String]) -> BTreeSet<String> {
    names
        .iter()
        .map(|name| normalize_capability(name))
        .collect()
}

fn normalize_capability(name: &str) -> String {
    let name = name.trim().to_ascii_uppercase();
    if name == CAPABILITY_ALL || name == CAPABILITY_RESET || name.starts_with("CAP_") {
        name
    } else {
        format!("CAP_{name}")
    }
}

/// Converts capabilities to the list in a spec, where `ALL` replaces all others.
fn capability_list(names: BTreeSet<String>) -> Vec<String> {
    if names.contains(CAPABILITY_ALL) {
        vec![CAPABILITY_ALL.to_owned()]
    } else {
        names.into_iter().collect()
    }
}

impl NewSettingArgs {
    /// Applies the flags to a container's spec.
    pub(crate) fn apply(self, container: &mut ContainerSpec) {
        container.groups = self.group;
        container.dns.nameservers = self.dns.iter().map(ToString::to_string).collect();
        container.dns.search = self.dns_search;
        container.dns.options = self.dns_option;

        let rest = ChangedSettingArgs {
            host_add: self.host,
            sysctl_add: self.sysctl,
            ulimit_add: self.ulimit,
            device_add: self.device,
            ..ChangedSettingArgs::default()
        };
        rest.apply(container);
    }
}

impl ChangedSettingArgs {
    /// Applies the flags to a container's spec.
    pub(crate) fn apply(&self, container: &mut ContainerSpec) {
        change_sorted(&mut container.groups, &self.group_rm, &self.group_add);

        let servers: Vec<String> = self.dns_add.iter().map(ToString::to_string).collect();
        change_sorted(&mut container.dns.nameservers, &self.dns_rm, &servers);
        change_sorted(
            &mut container.dns.search,
            &self.dns_search_rm,
            &self.dns_search_add,
        );
        change_sorted(
            &mut container.dns.options,
            &self.dns_option_rm,
            &self.dns_option_add,
        );
        self.apply_hosts(&mut container.hosts);

        for Pair(name, value) in &self.sysctl_add {
            container.sysctls.insert(name.clone(), value.clone());
        }
        container
            .sysctls
            .retain(|name, _| !self.sysctl_rm.contains(name));

        self.apply_ulimits(&mut container.ulimits);
        self.apply_devices(&mut container.devices);
    }

    fn apply_devices(&self, devices: &mut Vec<DeviceMapping>) {
        devices.retain(|device| {
            !self
                .device_rm
                .iter()
                .any(|target| clean_path(target) == device.target())
        });
        for new in &self.device_add {
            devices.retain(|device| device.target() != new.target());
            devices.push(new.clone());
        }
    }

    fn apply_hosts(&self, hosts: &mut Vec<String>) {
        hosts.retain(|entry| !self.removes_host(entry));
        for HostEntry { name, address } in &self.host_add {
            let entry = format!("{address} {name}");
            if !hosts.contains(&entry) {
                hosts.push(entry);
            }
        }
    }

    /// Reports whether a `--host-rm` flag matches an entry of the form `ADDRESS NAME`.
    fn removes_host(&self, entry: &str) -> bool {
        let mut words = entry.split_whitespace();
        let address = words.next().unwrap_or_default();
        let name = words.next().unwrap_or_default();

        self.host_rm.iter().any(|flag| {
            let (flag_name, flag_address) = flag.split_once(':').unwrap_or((flag, ""));
            flag_name == name && (flag_address.is_empty() || flag_address == address)
        })
    }

    fn apply_ulimits(&self, limits: &mut Vec<Ulimit>) {
        if self.ulimit_add.is_empty() && self.ulimit_rm.is_empty() {
            return;
        }

        limits.retain(|limit| !self.ulimit_rm.contains(&limit.name));
        for UlimitFlag(new) in &self.ulimit_add {
            // If a limit is given twice, the last one wins.
            limits.retain(|limit| limit.name != new.name);
            limits.push(new.clone());
        }
        limits.sort_by(|one, other| one.name.cmp(&other.name));
    }
}

/// Removes strings from a list and adds others. The result is sorted and has no duplicates.
fn change_sorted(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    if remove.is_empty() && add.is_empty() {
        return;
    }
    let sorted: BTreeSet<String> = list.drain(..).chain(add.iter().cloned()).collect();
    list.extend(sorted.into_iter().filter(|item| !remove.contains(item)));
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Map, Value, json};
    use shoal_protocol::json::read_value;

    use super::*;

    #[derive(Parser)]
    struct Create {
        #[command(flatten)]
        shared: SettingArgs,
        #[command(flatten)]
        new: NewSettingArgs,
    }

    #[derive(Parser)]
    struct Update {
        #[command(flatten)]
        shared: SettingArgs,
        #[command(flatten)]
        changed: ChangedSettingArgs,
    }

    fn update(before: Value, line: &[&str]) -> ContainerSpec {
        let args = Update::try_parse_from([&["update"], line].concat()).unwrap();
        let mut template: TaskTemplate = read_value(json!({"ContainerSpec": before})).unwrap();
        args.changed.apply(&mut template.container_spec);
        args.shared.apply(&mut template);
        template.container_spec
    }

    #[test]
    fn flags_give_the_spec_that_dockers_client_sends() {
        let line = "create --init --tty --group 5 --group 12 --host h:1.2.3.4 --host six=::1 --host gate:host-gateway --dns 8.8.8.8 \
                    --dns 1.1.1.1 --dns-search a.b --dns-option ndots:1 --sysctl net.core.somaxconn=7 --cap-add net_admin \
                    --cap-drop CAP_MKNOD --ulimit nofile=1024:2048 --ulimit core=-1 --oom-score-adj -5 --log-driver json-file \
                    --log-opt max-size=1m";
        let args = Create::try_parse_from(line.split_whitespace()).unwrap();
        let mut template = TaskTemplate::default();
        args.new.apply(&mut template.container_spec);
        args.shared.apply(&mut template);
        let want = json!({"LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}, "ContainerSpec":
            {"Init": true, "TTY": true, "Groups": ["5", "12"], "Hosts": ["1.2.3.4 h", "::1 six", "host-gateway gate"],
            "DNSConfig": {"Nameservers": ["8.8.8.8", "1.1.1.1"], "Search": ["a.b"], "Options": ["ndots:1"]},
            "Sysctls": {"net.core.somaxconn": "7"}, "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["CAP_MKNOD"],
            "Ulimits": [{"Name": "core", "Hard": -1, "Soft": -1}, {"Name": "nofile", "Hard": 2048, "Soft": 1024}],
            "OomScoreAdj": -5}});
        assert_eq!(template, read_value(want).unwrap());
    }

    #[test]
    fn an_update_changes_items() {
        for (before, line, want) in [
            (
                json!({"Init": true}),
                "--init=false",
                json!({"Init": false}),
            ),
            (
                json!({"Groups": ["b", "c"]}),
                "--group-rm c --group-add a",
                json!({"Groups": ["a", "b"]}),
            ),
            (json!({"Groups": ["c"]}), "--group-rm c", json!({})),
            (json!({"Privileged": true}), "--privileged=false", json!({})),
            (
                json!({"Devices": [{"PathOnHost": "/dev/a"}, {"PathOnHost": "/dev/b"}]}),
                "--device-rm /dev/a --device-add /dev/c:/dev/b:r",
                json!({"Devices": [{"PathOnHost": "/dev/c", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}]}),
            ),
            (
                json!({"Hosts": ["1.1.1.1 a", "2.2.2.2 a", "3.3.3.3 b"]}),
                "--host-rm a:2.2.2.2 --host-rm b --host-add c:4.4.4.4",
                json!({"Hosts": ["1.1.1.1 a", "4.4.4.4 c"]}),
            ),
            (
                json!({"Hosts": ["1.1.1.1 a", "2.2.2.2 a"]}),
                "--host-rm a",
                json!({}),
            ),
            (
                json!({"DNSConfig": {"Nameservers": ["1.1.1.1"], "Search": ["x"]}}),
                "--dns-add 2.2.2.2 --dns-rm 1.1.1.1 --dns-search-rm x --dns-option-add rotate",
                json!({"DNSConfig": {"Nameservers": ["2.2.2.2"], "Options": ["rotate"]}}),
            ),
            (
                json!({"Sysctls": {"a.b": "1", "c.d": "2"}}),
                "--sysctl-rm a.b --sysctl-add c.d=3",
                json!({"Sysctls": {"c.d": "3"}}),
            ),
            (
                json!({"Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}, {"Name": "nofile", "Soft": 1, "Hard": 1}]}),
                "--ulimit-rm core --ulimit-add nofile=2 --ulimit-add nofile=3",
                json!({"Ulimits": [{"Name": "nofile", "Soft": 3, "Hard": 3}]}),
            ),
        ] {
            assert_eq!(
                update(before, &line.split(' ').collect::<Vec<_>>()),
                read_value(want).unwrap(),
                "{line}"
            );
        }
    }

    #[test]
    fn capabilities_that_are_added_and_dropped_undo_each_other() {
        let lists = |add: &[&str], drop: &[&str]| {
            let mut lists = Map::new();
            for (name, list) in [("CapabilityAdd", add), ("CapabilityDrop", drop)] {
                if !list.is_empty() {
                    lists.insert(name.to_owned(), json!(list));
                }
            }
            Value::Object(lists)
        };
        for (before, line, want) in [
            (
                lists(&["CAP_A"], &["CAP_B"]),
                "--cap-drop a --cap-add b",
                lists(&[], &[]),
            ),
            (
                lists(&[], &[]),
                "--cap-add A --cap-drop CAP_A --cap-drop c",
                lists(&["CAP_A"], &["CAP_C"]),
            ),
            (
                lists(&["CAP_A"], &["CAP_B"]),
                "--cap-add reset --cap-add d",
                lists(&["CAP_D"], &["CAP_B"]),
            ),
            (
                lists(&["CAP_A"], &["CAP_B"]),
                "--cap-drop RESET --cap-drop ALL",
                lists(&["CAP_A"], &["ALL"]),
            ),
            (
                lists(&["CAP_A"], &[]),
                "--cap-add all",
                lists(&["ALL"], &[]),
            ),
        ] {
            assert_eq!(
                update(before, &line.split(' ').collect::<Vec<_>>()),
                read_value(want).unwrap(),
                "{line}"
            );
        }
    }

    #[test]
    fn values_that_dockers_client_refuses_are_refused() {
        for (flag, value) in [
            ("--host", "h"),
            ("--host", ":1.2.3.4"),
            ("--host", "h:1.2.3"),
            ("--dns", "dns.example"),
            ("--ulimit", "nofile"),
            ("--ulimit", "nofile=2:1"),
            ("--ulimit", "nofile=x"),
            ("--sysctl", "=1"),
            ("--log-opt", "a=b"),
        ] {
            assert!(
                Create::try_parse_from(["create", flag, value]).is_err(),
                "{flag} {value}"
            );
        }
    }
}
