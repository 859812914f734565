//! What nodes keep on their disks: the data of services, standby copies, images and logs.
//!
//! Start at [`data`].

pub mod data;
pub mod history;
pub mod images;
pub mod log_retention;
pub mod volumes;
