//! The frames of a trunk with the tunnels in it, and those of a standby's replication cycle.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    shoal_node::ingress::fuzzing::serve_trunk(input);
    shoal_volumes::standby::fuzzing::read_cycle(input);
});
