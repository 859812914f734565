//! A directory or URL with the files of a published version, as its `SHA256SUMS` lists them.
//!
//! Downloads are left to `curl`, which knows the user's proxies and certificate authorities.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

const CHECKSUMS: &str = "SHA256SUMS";
const CHECKSUMS_BYTES_MAX: u64 = 1 << 20;

/// The checksums are fetched the same way as the packages, so no redirect may leave HTTPS. A download is aborted if it
/// stalls for a minute, or after an hour.
const CURL_OPTIONS: &str = "--fail --show-error --globoff --location --proto =https --proto-redir =https \
                            --connect-timeout 30 --speed-time 60 --max-time 3600";

#[derive(Debug, Clone)]
pub(super) enum Repository {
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

/// A failure to get a file of a release.
#[derive(Debug, thiserror::Error)]
pub(super) enum RepositoryError {
    #[error("failed to read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("failed to download {url}: {error}")]
    Download { url: String, error: io::Error },
}

impl Repository {
    pub(super) async fn list(&self) -> Result<Vec<Listed>, RepositoryError> {
        let bytes = self.read(CHECKSUMS, CHECKSUMS_BYTES_MAX).await?;
        Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .filter_map(parse_line)
            .collect())
    }

    pub(super) async fn read(
        &self,
        name: &str,
        bytes_max: u64,
    ) -> Result<Vec<u8>, RepositoryError> {
        match self {
            Self::Directory(directory) => {
                let path = directory.join(name);
                read_file(&path, bytes_max)
                    .await
                    .map_err(|error| RepositoryError::Read { path, error })
            }
            Self::Url(base) => {
                let url = format!("{}/{name}", base.trim_end_matches('/'));
                let shows_progress = name != CHECKSUMS && io::stderr().is_terminal();
                download(&url, bytes_max, shows_progress)
                    .await
                    .map_err(|error| RepositoryError::Download { url, error })
            }
        }
    }
}

/// Source: sha256sum(1), which marks a binary file with `*`.
fn parse_line(line: &str) -> Option<Listed> {
    let (digest, name) = line.split_once(' ')?;
    let name = name.strip_prefix([' ', '*'])?.trim_start_matches("./");
    if name.contains('/') {
        return None;
    }

    Some(Listed {
        name: name.to_owned(),
        digest: digest.to_ascii_lowercase(),
    })
}

async fn read_file(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = tokio::fs::File::open(path).await?;
    read_limited(file, bytes_max).await
}

async fn download(url: &str, bytes_max: u64, shows_progress: bool) -> io::Result<Vec<u8>> {
    let progress_flag = if shows_progress {
        "--progress-bar"
    } else {
        "--silent"
    };
    let mut curl = Command::new("curl")
        .args(CURL_OPTIONS.split(' '))
        .arg(progress_flag)
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("failed to run curl: {error}")))?;

    let bytes = read_limited(curl.stdout.take().expect("it is a pipe"), bytes_max).await?;
    let status = curl.wait().await?;
    if !status.success() {
        return Err(io::Error::other(format!("curl failed with {status}")));
    }
    Ok(bytes)
}

async fn read_limited(from: impl AsyncRead + Unpin, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(bytes_max + 1).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 > bytes_max {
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
