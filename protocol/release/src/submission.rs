//! A release that a client hands to the cluster, and the form in which its plan is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_protocol::object::Sealed;
use shoal_protocol::{Kind, ServiceId};

use crate::plan::Plan;

/// Upper bound on the JSON of a plan in bytes, and so on the body of a [`Submission`].
pub const PLAN_BYTES_MAX: usize = 8 << 20;
/// Upper bound on a compressed plan in bytes. It is half a record, so that the plan of the undo fits too.
pub const STORED_BYTES_MAX: usize = 256 << 10;

/// The body of `POST /shoal/stacks/{name}/releases`. The response is that of a service's creation.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Submission {
    /// A random number that identifies the release.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The identifier of the config with which the client has locked the stack.
    pub lock: String,
    /// The number of its entry in the stack's history; 0 if it has none.
    pub revision: u64,
    /// Who submits it.
    pub author: String,
    /// True if the client does not wait for the result.
    pub is_detached: bool,
    /// The plan. Its networks, secrets, configs and volumes exist already.
    pub plan: Plan,
    /// A value of the header `X-Registry-Auth` for each service that gets a login.
    pub logins: BTreeMap<String, String>,
    /// The names of the services whose tag has to be resolved again.
    pub new_images: BTreeSet<String>,
    /// The secrets and configs to remove after a success, by their identifiers.
    pub unused_files: Vec<(Kind, String)>,
}

/// The plan of a running release, with all that its driver needs. It has no secret in the clear.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StoredPlan {
    /// The plan, with the specs as they are written.
    pub plan: Plan,
    /// The new login of each service that gets one; `None` removes its login.
    pub logins: BTreeMap<String, Option<Sealed>>,
    /// The logins of the services that an undo would create again.
    pub restored_logins: BTreeMap<String, Option<Sealed>>,
    /// As in [`Submission`].
    pub unused_files: Vec<(Kind, String)>,
}

/// A stored release cannot be continued, since one of its parts is damaged or has a later format.
#[derive(Debug, thiserror::Error)]
#[error("failed to read the stored release: {0}")]
pub struct FormatError(#[from] serde_json::Error);

impl StoredPlan {
    /// Returns the compressed JSON. A plan has each spec up to three times, so that is far smaller.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
        encoder
            .write_all(to_json(self).as_bytes())
            .and_then(|()| encoder.finish())
            .expect("writing to memory does not fail")
    }

    /// Reads what [`Self::encode`] has returned.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut json = Vec::new();
        // Resolved images and logins make a plan larger than its submission.
        let mut decoder = ZlibDecoder::new(bytes).take(2 * PLAN_BYTES_MAX as u64);
        decoder
            .read_to_end(&mut json)
            .map_err(serde_json::Error::io)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

/// Returns the identifier of a service that a release creates. It is known in advance, since a login is sealed for it.
pub fn new_service_id(release: u64, name: &str) -> ServiceId {
    let hash = Sha256::new()
        .chain_update(release.to_le_bytes())
        .chain_update(name);
    let bytes = hash.finalize()[..16]
        .try_into()
        .expect("SHA-256 has 32 bytes");
    ServiceId(u128::from_le_bytes(bytes))
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the parts of a release have only strings as keys")
}
