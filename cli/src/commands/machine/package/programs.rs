//! Packs this binary and the daemon next to it as an installable archive.

use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

/// The files that an archive of `scripts/archive` contains besides the binaries.
const ARCHIVE_FILES: [(&str, &str); 6] = [
    (
        "install",
        include_str!("../../../../../scripts/packaging/archive/install"),
    ),
    (
        "etc/shoal/shoald.toml",
        include_str!("../../../../../scripts/packaging/shoald.toml"),
    ),
    (
        "etc/needrestart/conf.d/shoal.conf",
        include_str!("../../../../../scripts/packaging/needrestart.conf"),
    ),
    (
        "usr/lib/systemd/system/shoal-runtime.service",
        include_str!("../../../../../scripts/packaging/shoal-runtime.service"),
    ),
    (
        "usr/lib/systemd/system/shoald.service",
        include_str!("../../../../../scripts/packaging/shoald.service"),
    ),
    (
        "usr/lib/systemd/system/shoal-containers.service",
        include_str!("../../../../../scripts/packaging/shoal-containers.service"),
    ),
];

/// Returns the archive. It is reproducible: the same binaries yield the same bytes.
pub(super) fn pack(client: &[u8], daemon: &[u8]) -> io::Result<Vec<u8>> {
    let binaries = [
        ("usr/bin/shoald", 0o755, daemon),
        ("usr/bin/shoal", 0o755, client),
    ];
    let others = ARCHIVE_FILES.map(|(name, text)| (name, 0o644, text.as_bytes()));

    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, mode, bytes) in binaries.into_iter().chain(others) {
        let mut header = tar::Header::new_gnu();
        header.set_mode(mode);
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, Path::new("shoal").join(name), bytes)?;
    }
    archive.into_inner()?.finish()
}
