//! Checks a configuration against the machine, for `--validate` and `shoald config --check`.
//!
//! It rejects whatever would make the daemon exit at startup, by calling the same functions. It changes nothing, so it
//! can run alongside the daemon. Something that the daemon would wait for, such as an address, is an error only if it
//! can never become available.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use shoal_api::docker_proxy::Address;
use shoal_api::server::listen::{ApiListener, ListenError, Tls, TlsError};

use super::credentials::{self, CredentialError};
use super::{Config, DriverChoice, PORT_DEFAULT};

/// The reason why the daemon would not start.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error("--data-dir {}: it is not a directory, and cannot be created as one", .0.display())]
    DataDir(PathBuf),
    #[error("--docker-host {0}: expected unix://PATH or tcp://HOST:PORT")]
    DockerHost(String),
    #[error("--join {0}: expected one IP address or host name, with an optional port")]
    Seed(String),
    #[error("--bootstrap-expect {0} needs {0} different addresses in --join")]
    DuplicateSeeds(usize),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Credential(#[from] CredentialError),
}

/// Fails if the daemon would exit at startup because of its configuration.
pub fn check(config: &Config) -> Result<(), PreflightError> {
    check_data_dir(&config.data_dir)?;
    if config.driver == DriverChoice::Docker && config.docker_host.parse::<Address>().is_err() {
        return Err(PreflightError::DockerHost(config.docker_host.clone()));
    }

    let tls = config.tls_files().as_ref().map(Tls::read).transpose()?;
    for (host, _) in config.all_hosts() {
        ApiListener::check(host, tls.as_ref())?;
    }

    // A member needs neither token nor secret, so its operator may have deleted them.
    let may_be_member = config.node_id_file().try_exists().unwrap_or(true);
    if may_be_member || config.join.is_empty() {
        return Ok(());
    }

    check_seeds(config)?;
    match &config.cluster_secret_file {
        Some(file) => drop(credentials::secret(file)?),
        None => drop(credentials::token(config)?),
    }
    Ok(())
}

/// Rejects seeds with which the daemon would wait forever.
fn check_seeds(config: &Config) -> Result<(), PreflightError> {
    let mut addresses = BTreeSet::new();
    let mut has_name = false;
    for seed in &config.join {
        match seed.parse::<super::Address>() {
            Ok(address) => {
                addresses.insert((address.ip, address.port.unwrap_or(PORT_DEFAULT)));
            }
            Err(_) if is_host_name(seed) => has_name = true,
            Err(_) => return Err(PreflightError::Seed(seed.clone())),
        }
    }

    match config.bootstrap_expect {
        Some(expected) if !has_name && addresses.len() < expected => {
            Err(PreflightError::DuplicateSeeds(expected))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns true if a seed could be `NAME[:PORT]`. Digits and dots alone are a mistyped address.
fn is_host_name(seed: &str) -> bool {
    let name = match seed.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        Some(_) | None => seed,
    };
    name.chars()
        .all(|c| c.is_alphanumeric() || ".-_".contains(c))
        && !name.chars().all(|c| c.is_ascii_digit() || c == '.')
}

fn check_data_dir(path: &Path) -> Result<(), PreflightError> {
    let is_usable = match fs::metadata(path) {
        Ok(metadata) => metadata.is_dir(),
        Err(error) => error.kind() != io::ErrorKind::NotADirectory,
    };
    if is_usable {
        Ok(())
    } else {
        Err(PreflightError::DataDir(path.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn seeds_that_can_never_work_are_rejected() {
        for (seeds, is_valid) in [
            ("10.0.0.1,10.0.0.1:7001,[fd00::1]:2377", true),
            ("seeds.example.com", true),
            ("n1:7001,n_2,fd00::3", true),
            ("10.0.0.1/24,10.0.0.2/24,10.0.0.3/24", false),
            ("10.0.0.1 10.0.0.2 10.0.0.3", false),
            ("10.0.0.1,10.0.0.2,10.0.0.2:2377", false),
            ("10.0.0.1,10.0.0.2,10.0.0.333", false),
            ("http://n1", false),
        ] {
            let config = Config::parse_from(["shoald", "--bootstrap-expect=3", "--join", seeds]);
            assert_eq!(check_seeds(&config).is_ok(), is_valid, "{seeds}");
        }
    }
}
