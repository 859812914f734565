//! Types that cross a process boundary in shoal: identifiers, time, specs, task states, replicated records, messages
//! between nodes, and their codec.
//!
//! This package has no I/O, no async code, no clock and no decisions. The daemon and its clients depend on it; it
//! depends on neither.

#![warn(missing_docs)]

pub mod codec;
pub mod credentials;
pub mod docker_api;
pub mod endpoint;
pub mod http;
pub mod id;
pub mod image;
pub mod json;
pub mod labels;
pub mod level;
pub mod network;
pub mod object;
pub mod peer;
pub mod record;
pub mod settings;
pub mod spec;
pub mod stack;
pub mod status;
pub mod task;
pub mod text;
pub mod time;
pub mod value;
pub mod volume;
pub mod write;

pub use self::time::{Now, Time, WallTime};
pub use id::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
pub use level::{Level, LevelTooLow};
pub use object::Kind;
pub use record::{Key, Record, Stamp};
pub use task::TaskState;
