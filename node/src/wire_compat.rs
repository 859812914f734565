//! Wire compatibility test: handshake and tunnel messages must encode as they did in released versions.
//!
//! `tests/released/` has them for each released commit, in `handshakes.txt`. With `SHOAL_RELEASE=DIR` the file is
//! written into that directory: `scripts/record-release` does so.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_protocol::codec;

use crate::ingress::tunnel;
use crate::transport::wire;

#[path = "../../tests/src/released/sample.rs"]
mod sample;

/// One type of message.
struct Kind {
    name: &'static str,
    /// Returns frames of sample messages.
    write: fn() -> Vec<Vec<u8>>,
    /// Reads a frame and writes the same message again; `None` if it cannot be read.
    rewrite: fn(&[u8]) -> Option<Vec<u8>>,
}

impl Kind {
    const fn new<T: Serialize + DeserializeOwned>(name: &'static str) -> Self {
        fn write<T: Serialize + DeserializeOwned>() -> Vec<Vec<u8>> {
            sample::samples(|_: &T| true)
                .iter()
                .map(|message| codec::encode(message).unwrap())
                .collect()
        }

        fn rewrite<T: Serialize + DeserializeOwned>(frame: &[u8]) -> Option<Vec<u8>> {
            codec::decode::<T>(frame)
                .ok()
                .map(|message| codec::encode(&message).unwrap())
        }

        Self {
            name,
            write: write::<T>,
            rewrite: rewrite::<T>,
        }
    }
}

const KINDS: [Kind; 9] = [
    Kind::new::<wire::Hello>("hello"),
    Kind::new::<wire::HelloReply>("hello-reply"),
    Kind::new::<wire::JoinStep>("join"),
    Kind::new::<wire::JoinResponse>("join-reply"),
    Kind::new::<wire::RenewResponse>("renew-reply"),
    Kind::new::<wire::SecretRequest>("secret"),
    Kind::new::<wire::SecretResponse>("secret-reply"),
    Kind::new::<tunnel::Destination>("tunnel"),
    Kind::new::<tunnel::Reply>("tunnel-reply"),
];

/// Returns the lines of `handshakes.txt` for the sample messages of one type.
fn sample_lines(kind: &Kind) -> Vec<String> {
    (kind.write)()
        .iter()
        .map(|frame| format!("{} {}\n", kind.name, hex::encode(frame)))
        .collect()
}

#[test]
fn handshakes_of_released_versions_are_read_and_written_as_before() {
    if let Some(directory) = env::var_os("SHOAL_RELEASE") {
        let text: String = KINDS.iter().flat_map(sample_lines).collect();
        fs::write(PathBuf::from(directory).join("handshakes.txt"), text).unwrap();
        return;
    }

    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released");
    let files = fs::read_dir(released)
        .unwrap()
        .map(|entry| entry.unwrap().path().join("handshakes.txt"));

    let mut read = BTreeSet::new();
    for file in files.filter(|file| file.exists()) {
        for line in fs::read_to_string(&file).unwrap().lines() {
            let (name, frame) = line.split_once(' ').unwrap();
            let kind = KINDS
                .iter()
                .find(|kind| kind.name == name)
                .expect("the kind of message is gone");
            let frame = hex::decode(frame).unwrap();
            assert_eq!(
                (kind.rewrite)(&frame),
                Some(frame),
                "{}: {line}",
                file.display()
            );
            read.insert(kind.name);
        }
    }

    assert_eq!(
        read.len(),
        KINDS.len(),
        "no released version has some of the messages: {read:?}"
    );
}
