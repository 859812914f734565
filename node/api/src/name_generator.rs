//! Generates names such as `calm-herring-…` for services and containers that were created without one.

use shoal_protocol::ServiceId;

/// Generates a name for a service or container whose user gave none.
pub(crate) fn generate(id: u128) -> String {
    const FIRST: [&str; 16] = [
        "amber", "brisk", "calm", "deep", "eager", "fleet", "gentle", "hidden", "icy", "jolly",
        "keen", "lively", "mossy", "nimble", "quiet", "silver",
    ];
    const SECOND: [&str; 16] = [
        "anchovy", "bream", "cod", "dace", "eel", "flounder", "gar", "herring", "ide", "jack",
        "koi", "ling", "mullet", "perch", "roach", "smelt",
    ];

    let first = FIRST[(id % 16) as usize];
    let second = SECOND[((id >> 4) % 16) as usize];
    format!("{first}-{second}-{}", &ServiceId(id).short()[6..])
}
