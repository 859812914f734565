//! The devices of a service: files of the node, and requests for GPUs and other CDI devices. Source: compose-spec,
//! `devices`, `gpus`, `runtime` and `deploy.resources.reservations.devices`.

use shoal_protocol::spec::device_request::{COUNT_ALL, split_name};
use shoal_protocol::spec::{DeviceMapping, DeviceRequest};

use crate::error::Fault;
use crate::model::{self, Service};

/// The driver for whole CDI names.
const CDI: &str = "cdi";

/// The name of NVIDIA's runtime, and the driver of its GPUs.
const NVIDIA: &str = "nvidia";

/// The variable from which NVIDIA's runtime takes the GPUs of a container.
const VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";

/// The capabilities by which Docker Engine chooses GPUs. A CDI device always has all of them.
const GPU_CAPABILITIES: [&str; 8] = [
    "gpu", "nvidia", "compute", "compat32", "display", "graphics", "utility", "video",
];

/// Returns the entries of `devices` that are files.
pub(super) fn mappings(service: &Service) -> Result<Vec<DeviceMapping>, Fault> {
    let mut mappings = Vec::new();
    for device in &service.devices {
        let source = &device.source;
        if source.starts_with('/') {
            mappings.push(DeviceMapping {
                path_on_host: source.clone(),
                path_in_container: device.target.clone(),
                cgroup_permissions: device.permissions.clone(),
            });
        } else if split_name(source).is_none() {
            return Err(Fault::new(format!(
                "'{source}' is not a path; name the device's file in /dev, or a CDI device such as nvidia.com/gpu=all"
            ))
            .within("devices"));
        }
    }
    Ok(mappings)
}

/// Returns the requests of `gpus`, of the reservations, of the CDI names in `devices`, and of `runtime`.
pub(super) fn requests(service: &Service) -> Result<Vec<DeviceRequest>, Fault> {
    let mut requests = Vec::new();
    for gpus in &service.gpus {
        requests.extend(request(gpus, true).map_err(|fault| fault.within("gpus"))?);
    }

    let reservations = service.deploy().resources.reservations.iter();
    for devices in reservations.flat_map(|reserved| &reserved.devices) {
        let mut capabilities = devices.capabilities.iter();
        let is_gpu = capabilities.any(|name| GPU_CAPABILITIES.contains(&name.as_str()));
        requests.extend(
            request(devices, is_gpu)
                .map_err(|fault| fault.within("deploy.resources.reservations.devices"))?,
        );
    }

    let mut names = Vec::from_iter(service.devices.iter().map(|device| device.source.clone()));
    names.retain(|name| split_name(name).is_some());
    if !names.is_empty() {
        requests.push(DeviceRequest {
            device_ids: names,
            ..DeviceRequest::default()
        });
    }

    if service.runtime == NVIDIA && !chooses_gpus(service) {
        requests.extend(
            visible_gpus(service)
                .map_err(|fault| fault.within(VISIBLE_DEVICES).within("environment"))?,
        );
    }
    Ok(requests)
}

/// Reports whether a key other than `runtime` says which GPUs a service gets, even if that is none.
fn chooses_gpus(service: &Service) -> bool {
    let reservations = service.deploy().resources.reservations.as_ref();
    let mut cdi_names = service
        .devices
        .iter()
        .filter_map(|device| split_name(&device.source));

    !service.gpus.is_empty()
        || reservations.is_some_and(|reserved| !reserved.devices.is_empty())
        || cdi_names.any(|(kind, _)| kind.ends_with("/gpu"))
}

/// Returns the request that `runtime: nvidia` stands for. Without the variable that is all GPUs, which is its value in
/// CUDA's images. Source: NVIDIA Container Toolkit, "GPU Enumeration".
fn visible_gpus(service: &Service) -> Result<Option<DeviceRequest>, Fault> {
    let visible = service.environment.get(VISIBLE_DEVICES);
    let device_ids = match visible.and_then(Option::as_deref) {
        None | Some("all") => Vec::new(),
        Some("" | "void") => return Ok(None),
        Some("none") => {
            return Err(Fault::new(
                "a task gets the driver's libraries only with a GPU; write all, or void for neither",
            ));
        }
        Some(ids) => vec![ids.to_owned()],
    };

    let written = model::DeviceRequest {
        driver: NVIDIA.to_owned(),
        device_ids,
        ..model::DeviceRequest::default()
    };
    request(&written, true)
}

/// Returns `None` for a count of 0, by which files turn their GPUs off.
fn request(written: &model::DeviceRequest, is_gpu: bool) -> Result<Option<DeviceRequest>, Fault> {
    // Docker's client takes "0,1" for two IDs, and files copy that.
    let ids = written.device_ids.iter().flat_map(|ids| ids.split(','));
    let device_ids = Vec::from_iter(ids.map(|id| id.trim().to_owned()));
    let has_whole_names = device_ids.iter().any(|id| id.contains('='));
    if !has_whole_names && (!is_gpu || written.driver == CDI) {
        return Err(Fault::new(
            "add capabilities: [gpu] and a driver such as nvidia, or give device_ids such as vendor.com/class=name",
        ));
    }

    let count = match written.count {
        Some(0) if device_ids.is_empty() => return Ok(None),
        None if device_ids.is_empty() => COUNT_ALL,
        count => count.unwrap_or(0),
    };
    let request = DeviceRequest {
        driver: if has_whole_names {
            String::new()
        } else {
            written.driver.clone()
        },
        count,
        device_ids,
    };
    request
        .validate()
        .map_err(|error| Fault::new(error.to_string()))?;
    Ok(Some(request))
}
