//! Remembers that a peer has left its cluster or was removed from it.
//!
//! Its configuration still has the seeds and the cluster secret, with which it would become a manager again at its next
//! start. The record is a file, so that an operator can delete it. It contains the secret's fingerprint, so it does not
//! keep the node out of a cluster with another secret.

use std::fs;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use shoal_identity::PeerSecret;
use shoal_network::systemd;

use crate::config::{Config, credentials};

/// Name of the file, in the data directory.
const FILE: &str = "left-cluster";

#[derive(Serialize, Deserialize)]
struct Departure {
    /// Fingerprint of the configured cluster secret; `None` if its file could not be read.
    secret: Option<String>,
}

/// Records that this node has left, if it is configured as a peer.
pub(super) fn record(config: &Config) {
    let Some(secret_file) = &config.cluster_secret_file else {
        return;
    };

    let secret = credentials::secret(secret_file).ok();
    let departure = Departure {
        secret: secret.as_ref().map(PeerSecret::fingerprint),
    };
    if let Err(error) = shoal_fs::write_json_durably(&path(config), &departure) {
        tracing::error!(
            %error,
            "failed to record that this node has left; remove 'join' from its configuration, or it joins again at its \
             next start"
        );
    }
}

/// Returns true if this node has left the cluster of this secret, and tells the operator how to rejoin.
pub(super) fn prevents_joining(config: &Config, secret: &PeerSecret) -> bool {
    let path = path(config);
    let has_left = match shoal_fs::read_json::<Departure>(&path) {
        // A record without a fingerprint may be for any secret, so it keeps the node out of every cluster.
        Ok(Some(departure)) => departure
            .secret
            .is_none_or(|left| left == secret.fingerprint()),
        Ok(None) => false,
        // The file exists only after a departure.
        Err(_) => true,
    };

    if has_left {
        let text = format!(
            "this node has left its cluster, and does not rejoin by itself; to rejoin, delete {} and restart shoald",
            path.display()
        );
        tracing::warn!("{text}");
        let _ = systemd::notify(&format!("STATUS={text}"));
    }
    has_left
}

/// Deletes the record, now that this node is a member again.
pub(super) fn forget(config: &Config) {
    if let Err(error) = fs::remove_file(path(config))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "failed to delete the record of this node's departure");
    }
}

fn path(config: &Config) -> PathBuf {
    config.data_dir.join(FILE)
}
