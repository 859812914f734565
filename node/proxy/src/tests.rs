//! Tests of the whole proxy on loopback. Each test plays the backends itself, byte by byte.

mod access;
mod backends;
mod fixture;
mod limits;
mod messages;
mod options;
mod rollouts;
mod tls;
