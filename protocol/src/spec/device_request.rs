//! Requests for GPUs and other devices that nodes describe in CDI files. A device is named `VENDOR/CLASS=NAME`.
//!
//! Any number of tasks may have the same device. Source: Docker Engine API v1.50, `DeviceRequest`; Container Device
//! Interface 1.0.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::device::DEVICES_MAX;
use super::error::{SpecError, invalid};
use super::generic::{Amount, GenericResource, requested_counts};
use super::{GenericResources, is_zero};

/// The count that asks for all GPUs of a node.
pub const COUNT_ALL: i64 = -1;

/// Upper bound on the length of a device's name in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// The name of the device that stands for all others of its kind.
const ALL: &str = "all";

/// The kind of GPU that is preferred on a machine with several, as the others are often part of the processor.
const PREFERRED_KIND: &str = "nvidia.com/gpu";

/// A request for devices by name, or for a number of GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DeviceRequest {
    /// The vendor of the GPUs, such as `nvidia`; empty for any.
    #[serde(skip_serializing_if = "is_zero")]
    pub driver: String,
    /// The number of GPUs, or [`COUNT_ALL`]; 0 if the devices are named.
    #[serde(skip_serializing_if = "is_zero")]
    pub count: i64,
    /// Whole CDI names, or the names of GPUs within their kind, such as `0`.
    #[serde(rename = "DeviceIDs", skip_serializing_if = "is_zero")]
    pub device_ids: Vec<String>,
}

/// A request that a node cannot satisfy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node has no CDI devices for {0}; 'shoal node inspect --pretty' lists those that it has"
)]
pub struct MissingDevice(DeviceRequest);

/// Splits a whole CDI name into its kind and its name within that; `None` for any other text.
pub fn split_name(device: &str) -> Option<(&str, &str)> {
    let (kind, name) = device.split_once('=')?;
    let (vendor, class) = kind.split_once('/')?;
    ([vendor, class, name].into_iter().all(is_word) && device.len() <= NAME_BYTES_MAX)
        .then_some((kind, name))
}

fn is_word(text: &str) -> bool {
    let is_allowed = |char: char| char.is_ascii_alphanumeric() || "_-.:".contains(char);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed)
}

/// Returns the devices for some requests out of those that a node offers. `reserved` are the task's generic resources.
pub fn resolve(
    requests: &[DeviceRequest],
    offered: &BTreeSet<String>,
    reserved: &GenericResources,
) -> Result<Vec<String>, MissingDevice> {
    let mut devices = Vec::new();
    for request in requests {
        let found = request.resolve(offered, reserved);
        for device in found.ok_or_else(|| MissingDevice(request.clone()))? {
            if !devices.contains(&device) {
                devices.push(device);
            }
        }
    }
    Ok(devices)
}

impl DeviceRequest {
    fn resolve(
        &self,
        offered: &BTreeSet<String>,
        reserved: &GenericResources,
    ) -> Option<Vec<String>> {
        let ids = &self.device_ids;
        if ids.iter().any(|id| split_name(id).is_some()) {
            return ids
                .iter()
                .all(|id| offered.contains(id))
                .then(|| ids.clone());
        }

        let devices = Vec::from_iter(offered.iter().filter_map(|device| split_name(device)));
        let mut kinds = Vec::from_iter(devices.iter().map(|(kind, _)| *kind));
        kinds.dedup();
        kinds.retain(|kind| self.accepts(kind));
        kinds.sort_by_key(|kind| *kind != PREFERRED_KIND);

        kinds.into_iter().find_map(|kind| {
            let of_kind = devices.iter().filter(|(other, _)| *other == kind);
            let names = Vec::from_iter(of_kind.map(|(_, name)| *name));
            let chosen = self.choose(&names, reserved)?;
            Some(chosen.iter().map(|name| format!("{kind}={name}")).collect())
        })
    }

    /// Returns true for the GPUs of the requested vendor. Kinds such as `management.nvidia.com/gpu` are for tools.
    fn accepts(&self, kind: &str) -> bool {
        let vendor = kind
            .strip_suffix("/gpu")
            .and_then(|domain| domain.rsplit_once('.'));
        vendor.is_some_and(|(vendor, _)| {
            vendor == self.driver || self.driver.is_empty() && !vendor.contains('.')
        })
    }

    /// Chooses among the names of one kind.
    fn choose<'a>(
        &'a self,
        names: &[&'a str],
        reserved: &GenericResources,
    ) -> Option<Vec<&'a str>> {
        if !self.device_ids.is_empty() {
            let ids = Vec::from_iter(self.device_ids.iter().map(String::as_str));
            return ids.iter().all(|id| names.contains(id)).then_some(ids);
        }

        // A task that has reserved GPUs by name gets those, and none that another task has reserved.
        let is_reserved = |name: &&str| {
            let mut amounts = reserved.0.values();
            amounts.any(|amount| matches!(amount, Amount::Names(names) if names.contains(*name)))
        };
        let own = Vec::from_iter(names.iter().copied().filter(is_reserved));
        if !own.is_empty() {
            return Some(own);
        }

        let gpus = distinct_gpus(names);
        match usize::try_from(self.count) {
            Ok(count) => gpus.get(..count).map(<[&str]>::to_vec),
            Err(_) if names.contains(&ALL) => Some(vec![ALL]),
            Err(_) => Some(gpus),
        }
    }

    /// Checks the request by itself.
    pub fn validate(&self) -> Result<(), SpecError> {
        let ids = &self.device_ids;
        if ids.is_empty() == (self.count == 0) || self.count < COUNT_ALL {
            return invalid("a request for devices needs either a count or device IDs");
        }
        if !self.driver.is_empty() && !is_word(&self.driver) {
            return invalid(format!(
                "invalid device driver {:?}: use a vendor such as nvidia",
                self.driver
            ));
        }

        let has_whole_names = ids.iter().any(|id| id.contains('='));
        let is_valid = |id: &&String| {
            if has_whole_names {
                split_name(id).is_some()
            } else {
                is_word(id)
            }
        };
        match ids.iter().find(|id| !is_valid(id)) {
            Some(id) => invalid(format!(
                "invalid device ID {id:?}: use only CDI names such as nvidia.com/gpu=0, or only numbers and UUIDs of GPUs"
            )),
            None => Ok(()),
        }
    }
}

/// Returns one name for each GPU. NVIDIA's files list each by number, by UUID, and as a part of [`ALL`].
fn distinct_gpus<'a>(names: &[&'a str]) -> Vec<&'a str> {
    let mut gpus = names.to_vec();
    if gpus.iter().any(|name| name.parse::<u32>().is_ok()) {
        gpus.retain(|name| name.parse::<u32>().is_ok());
        gpus.sort_by_key(|name| name.parse::<u32>().ok());
    } else if gpus != [ALL] {
        gpus.retain(|name| *name != ALL);
    }
    gpus
}

impl fmt::Display for DeviceRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = self.device_ids.join(", ");
        match self.count {
            0 if ids.contains('=') => return f.write_str(&ids),
            0 => write!(f, "GPU {ids}")?,
            COUNT_ALL => f.write_str("all GPUs")?,
            1 => f.write_str("1 GPU")?,
            count => write!(f, "{count} GPUs")?,
        }
        if self.driver.is_empty() {
            return Ok(());
        }
        write!(f, " of {}", self.driver)
    }
}

pub(super) fn validate(requests: &[DeviceRequest]) -> Result<(), SpecError> {
    let count: usize = requests
        .iter()
        .map(|request| request.device_ids.len().max(1))
        .sum();
    if count > DEVICES_MAX {
        return invalid(format!(
            "ContainerSpec: {count} requested devices exceed the limit of {DEVICES_MAX}"
        ));
    }
    requests.iter().try_for_each(DeviceRequest::validate)
}

/// Refuses named GPUs beside a reservation of any GPU. The task would get a GPU that another one may have reserved.
pub(super) fn validate_reserved(
    requests: &[DeviceRequest],
    reserved: &[GenericResource],
) -> Result<(), SpecError> {
    let mut kinds = requested_counts(reserved).into_keys();
    let Some(kind) = kinds.find(|kind| kind.to_ascii_lowercase().contains("gpu")) else {
        return Ok(());
    };

    let is_gpu = |id: &&String| split_name(id).is_none_or(|(kind, _)| kind.ends_with("/gpu"));
    match requests
        .iter()
        .flat_map(|request| &request.device_ids)
        .find(is_gpu)
    {
        Some(id) => invalid(format!(
            "the task names GPU {id}, but its reservation of {kind} may be another; use 'gpus: all' to get what it reserves"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFERED: [&str; 10] = [
        "intel.com/gpu=card0",
        "management.nvidia.com/gpu=all",
        "nvidia.com/gpu=0",
        "nvidia.com/gpu=0:1",
        "nvidia.com/gpu=1",
        "nvidia.com/gpu=GPU-a",
        "nvidia.com/gpu=GPU-b",
        "nvidia.com/gpu=all",
        "vendor.test/fpga=0",
        "vendor.test/fpga=1",
    ];

    fn request(driver: &str, count: i64, ids: &str) -> DeviceRequest {
        DeviceRequest {
            driver: driver.to_owned(),
            count,
            device_ids: ids.split_whitespace().map(str::to_owned).collect(),
        }
    }

    fn devices(request: DeviceRequest, offered: &[&str], reserved: &[&str]) -> Option<String> {
        let offered = offered.iter().map(|name| (*name).to_owned()).collect();
        let reserved = GenericResources::parse(reserved.iter().copied()).unwrap();
        Some(resolve(&[request], &offered, &reserved).ok()?.join(" "))
    }

    #[test]
    fn a_task_that_reserves_a_gpu_cannot_name_one() {
        let reserved = [GenericResource::discrete("NVIDIA-GPU", 1)];
        for (count, ids, is_valid) in [
            (COUNT_ALL, "", true),
            (0, "vendor.test/fpga=0", true),
            (0, "1", false),
            (0, "nvidia.com/gpu=all", false),
        ] {
            let result = validate_reserved(&[request("", count, ids)], &reserved);
            assert_eq!(result.is_ok(), is_valid, "{ids}");
        }
    }

    #[test]
    fn a_request_gets_the_devices_that_it_names_or_counts() {
        for (driver, count, ids, want) in [
            ("", COUNT_ALL, "", Some("nvidia.com/gpu=all")),
            ("nvidia", 1, "", Some("nvidia.com/gpu=0")),
            ("", 2, "", Some("nvidia.com/gpu=0 nvidia.com/gpu=1")),
            ("", 3, "", None),
            ("intel", COUNT_ALL, "", Some("intel.com/gpu=card0")),
            ("amd", COUNT_ALL, "", None),
            (
                "nvidia",
                0,
                "GPU-b 0:1",
                Some("nvidia.com/gpu=GPU-b nvidia.com/gpu=0:1"),
            ),
            ("nvidia", 0, "0 2", None),
            ("", 0, "vendor.test/fpga=1", Some("vendor.test/fpga=1")),
            ("", 0, "vendor.test/fpga=2", None),
        ] {
            let request = request(driver, count, ids);
            assert_eq!(request.validate(), Ok(()));
            assert_eq!(
                devices(request.clone(), &OFFERED, &[]).as_deref(),
                want,
                "{request}"
            );
        }
    }

    #[test]
    fn other_devices_and_the_kinds_for_tools_are_no_gpus() {
        let offered = ["management.nvidia.com/gpu=all", "vendor.test/fpga=0"];
        assert_eq!(devices(request("", COUNT_ALL, ""), &offered, &[]), None);
    }

    #[test]
    fn a_task_gets_the_gpus_that_it_has_reserved() {
        for count in [1, COUNT_ALL] {
            let devices = devices(request("", count, ""), &OFFERED, &["gpu=GPU-b", "ssd=1"]);
            assert_eq!(devices.as_deref(), Some("nvidia.com/gpu=GPU-b"));
        }
    }

    #[test]
    fn malformed_requests_are_refused() {
        for (driver, count, ids) in [
            ("", 0, ""),
            ("", -2, ""),
            ("", 1, "0"),
            ("a b", 1, ""),
            ("", 0, "0,1"),
            ("", 0, "gpu=0"),
            ("", 0, "nvidia.com/gpu=0 1"),
        ] {
            assert!(
                request(driver, count, ids).validate().is_err(),
                "{driver} {count} {ids}"
            );
        }
    }
}
