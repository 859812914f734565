//! The files of a release, in a directory or below a URL, as its `SHA256SUMS` lists them.
//!
//! Downloads are left to `curl`, which knows the user's proxies and certificate authorities.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::Stdio;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

const CHECKSUMS: &str = "SHA256SUMS";
const CHECKSUMS_BYTES_MAX: u64 = 1 << 20;

/// The checksums come the same way as the packages, so no redirect may leave HTTPS. A download ends if it stalls for a
/// minute, or after an hour.
const CURL_OPTIONS: &str = "--fail --show-error --globoff --location --proto =https --proto-redir =https \
                            --connect-timeout 30 --speed-time 60 --max-time 3600";

#[derive(Debug, Clone)]
pub(super) enum Release {
    Directory(PathBuf),
    Url(String),
}

/// A line of `SHA256SUMS`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) name: String,
    /// In lowercase hexadecimal digits.
    pub(super) digest: String,
}

impl Release {
    pub(super) async fn list(&self) -> Result<Vec<Listed>, String> {
        let bytes = self.read(CHECKSUMS, CHECKSUMS_BYTES_MAX).await;
        let bytes = bytes.map_err(|error| {
            format!("{error}; name the place of a release's files, or one package file")
        })?;
        Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .filter_map(parse_line)
            .collect())
    }

    pub(super) async fn read(&self, name: &str, bytes_max: u64) -> Result<Vec<u8>, String> {
        match self {
            Self::Directory(directory) => {
                let path = directory.join(name);
                let read =
                    async { read_limited(tokio::fs::File::open(&path).await?, bytes_max).await };
                read.await
                    .map_err(|error| format!("failed to read {}: {error}", path.display()))
            }
            Self::Url(base) => {
                let url = format!("{}/{name}", base.trim_end_matches('/'));
                let shows_progress = name != CHECKSUMS && io::stderr().is_terminal();
                download(&url, bytes_max, shows_progress)
                    .await
                    .map_err(|error| format!("failed to download {url}: {error}"))
            }
        }
    }
}

/// Source: sha256sum(1), which marks a binary file with `*`.
fn parse_line(line: &str) -> Option<Listed> {
    let (digest, name) = line.split_once(' ')?;
    let name = name.strip_prefix([' ', '*'])?.trim_start_matches("./");
    (!name.contains('/')).then(|| Listed {
        name: name.to_owned(),
        digest: digest.to_ascii_lowercase(),
    })
}

async fn download(url: &str, bytes_max: u64, shows_progress: bool) -> io::Result<Vec<u8>> {
    let mut curl = Command::new("curl")
        .args(CURL_OPTIONS.split(' '))
        .arg(if shows_progress {
            "--progress-bar"
        } else {
            "--silent"
        })
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("failed to run curl: {error}")))?;

    let bytes = read_limited(curl.stdout.take().expect("it is a pipe"), bytes_max).await?;
    match curl.wait().await? {
        status if status.success() => Ok(bytes),
        status => Err(io::Error::other(format!("curl ended with {status}"))),
    }
}

async fn read_limited(from: impl AsyncRead + Unpin, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(bytes_max + 1).read_to_end(&mut bytes).await? as u64 > bytes_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_beside_the_checksums_are_listed() {
        for (line, want) in [
            ("AB  s.deb", true),
            ("ab *./s.deb", true),
            ("ab  ../s.deb", false),
            ("<html>", false),
        ] {
            let listed = Listed {
                name: "s.deb".to_owned(),
                digest: "ab".to_owned(),
            };
            assert_eq!(parse_line(line), want.then_some(listed), "{line}");
        }
    }
}
