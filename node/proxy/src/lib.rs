//! The front door: a reverse proxy for HTTP and HTTPS.
