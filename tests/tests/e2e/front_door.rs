//! The proxy of a real cluster, as real clients see it: curl, nghttp2's, and Python's for WebSocket and gRPC.

mod changes;
mod protocols;
mod site;
