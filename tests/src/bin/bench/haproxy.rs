//! HAProxy in TCP mode, as a peer of published ports.

use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use shoal_tests::http;

const DEFAULTS: &str = "\
global
  nbthread 2
  maxconn 8192
defaults
  mode tcp
  timeout connect 3s
  timeout client 1m
  timeout server 1m
";

/// The side of a proxy that is encrypted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Tls {
    None,
    FromClients,
    ToServers,
}

/// A running HAProxy. It is stopped when this is dropped.
pub(crate) struct HaProxy(Child);

impl HaProxy {
    /// Starts it at an address in a network namespace, with its files in `dir`.
    pub(crate) fn start(
        namespace: Option<&Path>,
        dir: &Path,
        bind: SocketAddr,
        servers: &[SocketAddr],
        tls: Tls,
    ) -> Result<Self> {
        let path = dir.join(format!("haproxy-{}.cfg", bind.port()));

        let mut config = format!("{DEFAULTS}listen published\n  balance random(2)\n");
        match tls {
            Tls::None => writeln!(config, "  bind {bind}")?,
            Tls::ToServers => writeln!(config, "  bind {bind}\n  default-server ssl verify none")?,
            Tls::FromClients => {
                let pem = path.with_extension("pem");
                let made = rcgen::generate_simple_self_signed(["hop".to_owned()])?;
                fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem())?;
                writeln!(config, "  bind {bind} ssl crt {}", pem.display())?;
            }
        }
        for (index, server) in servers.iter().enumerate() {
            writeln!(config, "  server task{index} {server}")?;
        }
        fs::write(&path, config)?;

        let child = http::in_namespace(namespace, || {
            // In a session of its own, as the kernel first divides CPU time among sessions.
            Command::new("setsid")
                .args(["haproxy", "-db", "-f"])
                .arg(&path)
                .stdout(Stdio::null())
                .spawn()
                .context("failed to start haproxy: install the Debian package 'haproxy'")
        })?;
        Ok(Self(child))
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
