//! Types that cross a process boundary in shoal: identifiers, time, specs, task states, replicated records, messages
//! between nodes, and their codec.
//!
//! This package has no I/O, no async code, no clock and no decisions. The daemon and its clients depend on it; it
//! depends on neither.

#![warn(missing_docs)]

pub mod address;
pub mod catalog;
pub mod codec;
pub mod detach_keys;
pub mod discovery;
pub mod docker_api;
pub mod endpoint;
pub mod fence;
pub mod http;
pub mod id;
pub mod image;
pub mod ipv6;
pub mod json;
pub mod labels;
pub mod lease;
pub mod level;
pub mod lineage;
pub mod message;
pub mod natural_sort;
pub mod object;
pub mod overlay_path;
pub mod record;
pub mod registry_auth;
pub mod settings;
pub mod spec;
pub mod stack;
pub mod status;
pub mod subnet;
pub mod task;
pub mod text;
pub mod time;
pub mod tls;
pub mod token;
pub mod units;
pub mod value;
pub mod volume;
pub mod words;
pub mod write;

pub use self::time::{Now, Time, WallTime};
pub use id::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
pub use level::{Level, LevelTooLow};
pub use object::Kind;
pub use record::{Key, Record, Stamp};
pub use task::TaskState;
