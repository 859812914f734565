//! The proxy of a real cluster, as real clients see it: curl, nghttp2's, and Python's for WebSocket and gRPC.

mod certificates;
mod changes;
mod pebble;
mod protocols;
mod site;
