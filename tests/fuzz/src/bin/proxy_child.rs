//! The messages that the confined proxy sends to the daemon.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| shoal_node::ingress::fuzzing::read_reports(input));
