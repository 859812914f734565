//! The responses by which a [`Judge`](crate::judge::Judge) compares two versions of a service.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use crate::client_key;

/// The outcome of a request. `E` is the reason for a missing response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<E> {
    Status(u16),
    Silent(E),
}

impl<E> Outcome<E> {
    pub fn is_failure(self) -> bool {
        !matches!(self, Self::Status(..500))
    }

    /// Ranks the outcomes of a probe; 0 is the best. A site that has lost its files or host name returns 404 or 400.
    pub fn severity(self) -> u8 {
        match self {
            Self::Status(400 | 404) => 1,
            Self::Status(..500) => 0,
            Self::Status(_) => 2,
            Self::Silent(_) => 3,
        }
    }

    /// Returns true for the failures that are typical of a server that is still starting.
    pub(crate) fn may_be_starting(self) -> bool {
        matches!(self, Self::Status(502..=504) | Self::Silent(_))
    }
}

impl<E: fmt::Display> fmt::Display for Outcome<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::Silent(error) => write!(f, "no response ({error})"),
        }
    }
}

/// A client and a path that it requested. Repeated requests count as one visit, so that no client outweighs the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Visit {
    pub client: IpAddr,
    /// A hash of the path.
    pub path: u64,
}

impl Visit {
    pub fn new(client: IpAddr, path: &str) -> Self {
        Self {
            client: client_key(client),
            path: Self::hash_path(path),
        }
    }

    pub fn hash_path(path: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        path.hash(&mut hasher);
        hasher.finish()
    }
}

/// The visits that a backend has had since the last sample.
#[derive(Debug)]
pub struct Sample<E> {
    pub served: BTreeSet<Visit>,
    pub failed: BTreeSet<Visit>,
    pub last_failure: Option<Outcome<E>>,
}

impl<E> Default for Sample<E> {
    fn default() -> Self {
        Self {
            served: BTreeSet::new(),
            failed: BTreeSet::new(),
            last_failure: None,
        }
    }
}

/// Request counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub served: u64,
    pub failed: u64,
}
