//! Settings of the cluster as a whole.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::network::subnet::Subnet;
use crate::object::network::{POOL, POOL_PREFIX};

/// Default number of past tasks that a slot keeps. Source: Docker, `--task-history-limit`.
pub const TASK_HISTORY_DEFAULT: u64 = 5;

/// Upper bound on the past tasks that a slot keeps, so that its record can hold them.
pub const TASK_HISTORY_MAX: u64 = 20;

/// Default validity of a node's certificate. Source: Docker, `--cert-expiry`.
pub const CERTIFICATE_DEFAULT: Duration = Duration::from_hours(90 * 24);

/// The shortest validity of a certificate. Source: SwarmKit, `MinNodeCertExpiration`.
pub const CERTIFICATE_MIN: Duration = Duration::from_hours(1);

/// The longest validity of a certificate: half that of a root certificate.
pub const CERTIFICATE_MAX: Duration = Duration::from_hours(3650 * 24);

/// The default pool of a new cluster. Private networks of clouds begin at the other end of 10.0.0.0/8, and a machine
/// has no route from which their other subnets could be detected and avoided.
const NEW_CLUSTER_POOL: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 248, 0, 0), 13);

/// Upper bound on the address pools of a cluster.
pub const POOLS_MAX: usize = 32;

/// The longest prefix of a network's address block. Source: Docker, which refuses smaller blocks as well.
pub const POOL_PREFIX_MAX: u8 = 29;

/// The settings of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Number of past tasks that a slot keeps, at most [`TASK_HISTORY_MAX`]. The last past task is kept even if this
    /// is 0.
    pub task_history: u64,
    /// Validity of newly issued certificates in nanoseconds: [`CERTIFICATE_MIN`] to [`CERTIFICATE_MAX`].
    pub certificate_ns: u64,
    /// True if the managers' keys are encrypted on disk with an unlock key that operators keep.
    pub auto_lock: bool,
    /// Address ranges from which networks get their blocks, in this order; empty means 10.0.0.0/8. Set once, when the
    /// cluster is created.
    pub pools: Vec<Subnet>,
    /// Prefix length of the block that a network gets from a pool.
    pub pool_prefix: u8,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            task_history: TASK_HISTORY_DEFAULT,
            certificate_ns: nanos(CERTIFICATE_DEFAULT),
            auto_lock: false,
            pools: Vec::new(),
            pool_prefix: POOL_PREFIX,
        }
    }
}

impl ClusterSettings {
    /// Returns the validity of newly issued certificates.
    pub fn certificate(&self) -> Duration {
        Duration::from_nanos(self.certificate_ns)
    }

    /// Returns the address ranges from which networks get their blocks, with the default if none are set.
    pub fn pools(&self) -> Vec<Subnet> {
        if self.pools.is_empty() {
            vec![Subnet::new(POOL.0, POOL.1)]
        } else {
            self.pools.clone()
        }
    }

    /// Gives a new cluster the default pool, unless the user specified one or asked for larger networks than usual.
    pub fn choose_pool(&mut self) {
        if self.pools.is_empty() && self.pool_prefix >= POOL_PREFIX {
            self.pools = vec![Subnet::new(NEW_CLUSTER_POOL.0, NEW_CLUSTER_POOL.1)];
        }
    }

    /// Returns true if the pool is the default of this version or of an earlier one.
    pub fn has_default_pool(&self) -> bool {
        self.pools.is_empty() || self.pools == [Subnet::new(NEW_CLUSTER_POOL.0, NEW_CLUSTER_POOL.1)]
    }

    /// Returns the address block of the network `ingress`: the first one of the first pool.
    pub fn ingress(&self) -> Subnet {
        let first = self.pools.first().map_or(POOL.0, |pool| pool.host(0));
        Subnet::new(first, self.pool_prefix)
    }

    /// Checks the settings; the error names the one that is out of range.
    pub fn check(&self) -> Result<(), SettingsError> {
        if self.task_history > TASK_HISTORY_MAX {
            return Err(SettingsError::TaskHistory(self.task_history));
        }
        if self.certificate() < CERTIFICATE_MIN {
            return Err(SettingsError::CertificateTooShort);
        }
        if self.certificate() > CERTIFICATE_MAX {
            return Err(SettingsError::CertificateTooLong);
        }
        self.check_pools()
    }

    fn check_pools(&self) -> Result<(), SettingsError> {
        if self.pools.len() > POOLS_MAX {
            return Err(SettingsError::TooManyPools(self.pools.len()));
        }
        if !(1..=POOL_PREFIX_MAX).contains(&self.pool_prefix) {
            return Err(SettingsError::SubnetSize(self.pool_prefix));
        }

        let pools = self.pools();
        for (index, pool) in pools.iter().enumerate() {
            if pool.prefix() > self.pool_prefix {
                return Err(SettingsError::PoolTooSmall(*pool, self.pool_prefix));
            }
            if let Some(other) = pools[..index].iter().find(|other| other.overlaps(*pool)) {
                return Err(SettingsError::PoolsOverlap(*other, *pool));
            }
        }
        Ok(())
    }
}

/// Why the settings of a cluster are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A slot would keep too many past tasks.
    #[error("a task history of {0} is larger than the limit of {TASK_HISTORY_MAX}")]
    TaskHistory(u64),
    /// Certificates would expire too soon. The message is SwarmKit's.
    #[error("minimum certificate expiry time is: 1h0m0s")]
    CertificateTooShort,
    /// Certificates would be valid for too long.
    #[error("maximum certificate expiry time is: 87600h0m0s")]
    CertificateTooLong,
    /// There are too many address pools.
    #[error("{0} address pools exceed the limit of {POOLS_MAX}")]
    TooManyPools(usize),
    /// The prefix length of new networks is out of range.
    #[error("subnet size {0} is out of range: 1 to {POOL_PREFIX_MAX}")]
    SubnetSize(u8),
    /// A pool cannot hold one network with this prefix length.
    #[error("address pool {0} is smaller than one network of /{1}")]
    PoolTooSmall(Subnet, u8),
    /// Two pools share addresses.
    #[error("address pools overlap: {0} and {1}")]
    PoolsOverlap(Subnet, Subnet),
    /// The settings are too large. The fields are their size and the limit, in bytes.
    #[error("settings of {0} bytes are larger than the limit of {1}")]
    TooLarge(usize, usize),
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_cluster_without_a_pool_leaves_the_start_of_the_range() {
        let mut settings = ClusterSettings::default();
        assert_eq!(settings.pools()[0].to_string(), "10.0.0.0/8");
        settings.choose_pool();
        assert_eq!(settings.pools()[0].to_string(), "10.248.0.0/13");

        settings.pools = vec!["172.20.0.0/16".parse().unwrap()];
        settings.choose_pool();
        assert!(!settings.has_default_pool());
    }

    #[test]
    fn settings_out_of_range_are_refused() {
        let with = |change: fn(&mut ClusterSettings)| {
            let mut settings = ClusterSettings::default();
            change(&mut settings);
            settings.check().map_err(|error| {
                error
                    .to_string()
                    .split(' ')
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            })
        };
        let refused = |word: &str| Err(word.to_owned());
        assert_eq!(with(|_| {}), Ok(()));
        assert_eq!(with(|settings| settings.task_history = 0), Ok(()));
        assert_eq!(with(|settings| settings.task_history = 21), refused("a"));
        assert_eq!(
            with(|settings| settings.certificate_ns = nanos(CERTIFICATE_MIN)),
            Ok(())
        );
        assert_eq!(
            with(|settings| settings.certificate_ns = nanos(CERTIFICATE_MIN) - 1),
            refused("minimum")
        );
        assert_eq!(
            with(|settings| settings.certificate_ns = u64::MAX),
            refused("maximum")
        );
        let pools = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| text.parse().unwrap())
                .collect::<Vec<Subnet>>()
        };
        let with = |texts: &[&str], pool_prefix| {
            ClusterSettings {
                pools: pools(texts),
                pool_prefix,
                ..Default::default()
            }
            .check()
            .is_ok()
        };
        assert!(with(&["10.1.0.0/16", "10.2.0.0/16"], 24));
        assert!(with(&["10.1.0.0/24"], 24));
        assert!(!with(&["10.1.0.0/25"], 24), "a pool smaller than a network");
        assert!(
            !with(&["10.1.0.0/16", "10.1.2.0/24"], 24),
            "pools that overlap"
        );
        assert!(!with(&[], 30) && !with(&[], 0));
        assert!(
            with(&[], 8) && !with(&[], 7),
            "nor is the pool that nobody named"
        );
    }

    #[test]
    fn ingress_has_the_first_block() {
        assert_eq!(
            ClusterSettings::default().ingress().to_string(),
            "10.0.0.0/24"
        );
        let pools = vec![
            "172.20.0.0/16".parse().unwrap(),
            "10.1.0.0/16".parse().unwrap(),
        ];
        let settings = ClusterSettings {
            pools,
            pool_prefix: 26,
            ..Default::default()
        };
        assert_eq!(settings.ingress().to_string(), "172.20.0.0/26");
    }
}
