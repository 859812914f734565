//! The header of the PROXY protocol.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| shoal_proxy::fuzzing::parse_proxy_header(input));
