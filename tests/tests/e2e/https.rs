//! The proxy of a real cluster, as real clients see it: curl, nghttp2's, and Python's for WebSocket and gRPC.

mod applications;
mod availability;
mod certificates;
mod changes;
mod confinement;
mod crowds;
mod maintenance;
mod manual;
mod pebble;
mod private;
mod protocols;
mod releases;
mod site;
