//! The user's ssh settings for a machine, and the timeouts that shoal adds where they have none.

use std::time::Duration;

/// The default of `ServerAliveCountMax`. Source: ssh_config(5).
const ALIVE_COUNT_DEFAULT: u32 = 3;

/// The effective settings. `ssh` does not report whether a default value was set explicitly, so it counts as unset.
#[derive(Debug, Default)]
pub(super) struct SshConfig {
    pub(super) hostname: Option<String>,
    pub(super) connect_timeout: Option<Duration>,
    /// True if there is a `ProxyJump` or a `ProxyCommand`.
    has_proxy: bool,
    has_alive_interval: bool,
    has_alive_count: bool,
}

impl SshConfig {
    /// Parses the output of `ssh -G`.
    pub(super) fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once(' ')) {
            let number = value.parse::<u32>().ok();
            match key {
                "hostname" => config.hostname = Some(value.to_owned()),
                "connecttimeout" => {
                    config.connect_timeout = number.map(u64::from).map(Duration::from_secs);
                }
                "proxyjump" | "proxycommand" => config.has_proxy |= value != "none",
                "serveraliveinterval" => config.has_alive_interval = number != Some(0),
                "serveralivecountmax" => {
                    config.has_alive_count = number != Some(ALIVE_COUNT_DEFAULT);
                }
                _ => {}
            }
        }
        config
    }

    /// Returns the options for the timeouts that the user has not set.
    pub(super) fn missing_timeouts(&self, connect_timeout: Duration) -> Vec<String> {
        let mut options = Vec::new();

        // ConnectTimeout also runs while a jump host waits for a password or a code.
        if self.connect_timeout.is_none() && !self.has_proxy {
            options.push(format!("-oConnectTimeout={}", connect_timeout.as_secs()));
        }

        // A dead connection is detected after 30 s.
        if !self.has_alive_interval {
            options.push("-oServerAliveInterval=5".to_owned());
            if !self.has_alive_count {
                options.push("-oServerAliveCountMax=6".to_owned());
            }
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_timeouts_that_the_user_has_not_set_are_added() {
        let alive = "-oServerAliveInterval=5 -oServerAliveCountMax=6";
        for (config, want) in [
            (
                "connecttimeout none\nserveraliveinterval 0\nserveralivecountmax 3",
                &*format!("-oConnectTimeout=10 {alive}"),
            ),
            ("connecttimeout 60", alive),
            ("connecttimeout none\nproxyjump root@jump", alive),
            ("proxycommand nc %h %p", alive),
            ("serveraliveinterval 60", "-oConnectTimeout=10"),
            (
                "connecttimeout 5\nserveralivecountmax 20",
                "-oServerAliveInterval=5",
            ),
        ] {
            let options = SshConfig::parse(config).missing_timeouts(Duration::from_secs(10));
            assert_eq!(options.join(" "), want, "{config}");
        }
    }
}
