//! The address of a machine, and how the user's own `ssh` is run to reach it.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::process::Command;

use super::SOCKET_DEFAULT;
use super::ssh_config::SshConfig;

/// The command for the login shell. csh and fish quote differently from `sh`, so everything else is sent as its input.
pub(crate) const RUN_FIRST_LINE: &str = r#"exec sh -c 'read -r line && eval "$line"'"#;

/// Disables the user's settings for interactive sessions, as scp does.
const OPTIONS: [&str; 5] = [
    "-T",
    "-x",
    "-oClearAllForwardings=yes",
    "-oPermitLocalCommand=no",
    "-oRemoteCommand=none",
];

/// Timeout for `ssh` to print its configuration, which may involve DNS queries.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(10);

const EXPECTED: &str = "expected ssh://[USER@]HOST[:PORT][/PATH]";

/// A socket on another machine: `ssh://[USER@]HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Remote {
    /// Percent-encoded, as in a URL. If it is empty, `ssh` chooses the user.
    user: String,
    /// A name, an alias or an address, without brackets.
    host: String,
    port: Option<u16>,
    socket: String,
}

impl Remote {
    /// Parses the part after `ssh://`. `socket` is the default path.
    pub(crate) fn parse(text: &str, socket: &str) -> Result<Self, &'static str> {
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = split_port(host).ok_or(EXPECTED)?;

        if host.is_empty() || host.starts_with('-') || text.contains(char::is_control) {
            return Err(EXPECTED);
        }
        if user.contains(':') {
            return Err("the address cannot contain a password; use an ssh key");
        }

        Ok(Self {
            user: user.to_owned(),
            host: host.to_owned(),
            port,
            socket: if path.len() > 1 { path } else { socket }.to_owned(),
        })
    }

    /// Returns `[USER@]HOST[:PORT]`.
    pub(crate) fn authority(&self) -> String {
        let Self { user, host, .. } = self;
        let at = if user.is_empty() { "" } else { "@" };
        let port = match self.port {
            Some(port) => format!(":{port}"),
            None => String::new(),
        };

        if host.contains(':') {
            format!("{user}{at}[{host}]{port}")
        } else {
            format!("{user}{at}{host}{port}")
        }
    }

    pub(crate) fn socket(&self) -> &str {
        &self.socket
    }

    /// Returns an `ssh` command for the machine, to which a remote command may be appended.
    pub(super) fn ssh(&self, options: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(OPTIONS)
            .args(options)
            .args(self.destination())
            .kill_on_drop(true);
        ssh
    }

    /// Returns the command with which the user can test the login.
    pub(crate) fn login_command(&self) -> String {
        format!("ssh {}", self.destination().join(" "))
    }

    /// Returns the name or address that `ssh` connects to, which differs from the host if that is an alias.
    pub(crate) async fn real_host(&self) -> Option<String> {
        self.config().await.hostname
    }

    /// Returns the user's settings for the machine, or the defaults if `ssh` does not report them.
    pub(super) async fn config(&self) -> SshConfig {
        let output = self.ssh(&["-G"]).output();
        match tokio::time::timeout(CONFIG_TIMEOUT, output).await {
            Ok(Ok(output)) => SshConfig::parse(&String::from_utf8_lossy(&output.stdout)),
            Ok(Err(_)) | Err(_) => SshConfig::default(),
        }
    }

    /// Returns the destination as separate arguments, because `ssh` does not accept an IPv6 address in a URL.
    fn destination(&self) -> Vec<String> {
        let mut words = Vec::new();
        if !self.user.is_empty() {
            let user = percent_decode_str(&self.user).decode_utf8_lossy();
            words.extend(["-l".to_owned(), user.into_owned()]);
        }
        if let Some(port) = self.port {
            words.extend(["-p".to_owned(), port.to_string()]);
        }
        words.push(self.host.clone());
        words
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address needs brackets only if a port follows.
fn split_port(text: &str) -> Option<(&str, Option<u16>)> {
    let without_zone = text.split('%').next()?;
    let (host, rest) = match text.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?,
        None if without_zone.parse::<Ipv6Addr>().is_ok() => (text, ""),
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };

    match rest {
        "" | ":" => Some((host, None)),
        port => Some((host, Some(port.strip_prefix(':')?.parse().ok()?))),
    }
}

/// Parses the address of a node, with or without `ssh://`.
impl FromStr for Remote {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim_prefix("ssh://");
        if text.contains(char::is_whitespace) || text.contains("://") {
            return Err("expected [USER@]HOST[:PORT]");
        }
        Self::parse(text, SOCKET_DEFAULT)
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ssh://{}{}", self.authority(), self.socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_dockers_client_reads_them() {
        for (text, want) in [
            ("n1", Ok("ssh://n1/run/s")),
            ("me@n1:2222/", Ok("ssh://me@n1:2222/run/s")),
            (
                "me@[::1]/tmp/other.sock",
                Ok("ssh://me@[::1]/tmp/other.sock"),
            ),
            ("me@2001:db8::1", Ok("ssh://me@[2001:db8::1]/run/s")),
            ("", Err(EXPECTED)),
            ("n1:port", Err(EXPECTED)),
            ("n1/a\nb", Err(EXPECTED)),
            ("me@-oProxyCommand=x", Err(EXPECTED)),
            ("[-oProxyCommand=x]", Err(EXPECTED)),
            (
                "me:secret@n1",
                Err("the address cannot contain a password; use an ssh key"),
            ),
        ] {
            assert_eq!(
                Remote::parse(text, "/run/s").map(|remote| remote.to_string()),
                want.map(str::to_owned)
            );
        }
    }

    #[test]
    fn ssh_gets_user_port_and_host_separately() {
        for (text, want) in [
            ("n1", "ssh n1"),
            ("me@[2001:db8::1]:2222", "ssh -l me -p 2222 2001:db8::1"),
            ("me%40corp@fe80::1%eth0", "ssh -l me@corp fe80::1%eth0"),
        ] {
            assert_eq!(text.parse::<Remote>().unwrap().login_command(), want);
        }
    }
}
