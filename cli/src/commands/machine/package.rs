//! Chooses what to install on a machine: one of the user's packages, one of a release, or a local build.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use self::defaults::{DefaultSource, Defaults};
use super::facts::Facts;
use super::repository::{Listed, Repository, RepositoryError};

mod defaults;
mod programs;

/// Maximum size of a package, which is held in memory.
const PACKAGE_BYTES_MAX: u64 = 1 << 30;

/// The names of each CPU architecture: that of `uname -m`, and Debian's.
const ARCHITECTURES: [[&str; 2]; 2] = [["x86_64", "amd64"], ["aarch64", "arm64"]];

/// The flag that names packages.
#[derive(Debug, clap::Args)]
pub(super) struct PackageArgs {
    /// A .deb, .rpm or .tar.gz of shoal, or a directory or https:// URL with a release and its SHA256SUMS; if repeated,
    /// each machine gets the first that fits it [default: the archive that scripts/install has built, this binary and
    /// the shoald next to it, or this binary's release]
    #[arg(long = "package", value_name = "FILE|DIR|URL", value_parser = Source::parse)]
    sources: Vec<Source>,
}

#[derive(Debug, Clone)]
enum Source {
    File(PackageFile),
    Repository(Repository),
}

/// What to install on a machine.
#[derive(Debug)]
enum Choice {
    Programs,
    File(PackageFile),
    Published(Repository, Format, Listed),
}

/// A package that is ready to be sent.
pub(super) struct Package {
    pub(super) format: Format,
    pub(super) bytes: Vec<u8>,
    /// SHA-256 of the bytes, in hexadecimal.
    pub(super) digest: String,
    /// Where the package came from, for messages.
    pub(super) origin: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Deb,
    Rpm,
    Archive,
}

#[derive(Debug, Clone)]
struct PackageFile {
    path: PathBuf,
    format: Format,
}

/// The reasons why there is no package for a machine.
#[derive(Debug, thiserror::Error)]
pub(super) enum PackageError {
    #[error(transparent)]
    ReadFile(io::Error),
    #[error("{0}; name a --package")]
    PackBinaries(io::Error),
    #[error("{0}; name the location of a release's files, or a single package file")]
    ListRepository(RepositoryError),
    #[error(transparent)]
    ReadRepository(RepositoryError),
    #[error("{name} does not have the checksum that SHA256SUMS lists; download both again")]
    ChecksumMismatch { name: String },
    /// Has one reason for each `--package`.
    #[error("{}; name a package that fits with --package", reasons.join("; "))]
    NoneFits { reasons: Vec<String> },
    #[error(
        "an archive cannot replace the .deb or .rpm that the machine has; build one with 'scripts/package --all', and \
         name it with --package"
    )]
    NeedsNativePackage,
    #[error(
        "this client has no daemon to install; run 'scripts/install {architecture}' in a checkout of shoal {}, or \
         name a package with --package",
        env!("CARGO_PKG_VERSION")
    )]
    NoDaemon { architecture: String },
    #[error(
        "shoal is built for x86_64 and aarch64, and the machine is {architecture}; name a package that fits with \
         --package"
    )]
    UnsupportedArchitecture { architecture: String },
}

impl PackageArgs {
    /// Returns true if no package was named, and the machine has this version from its package manager.
    pub(super) fn is_preinstalled(&self, facts: &Facts) -> bool {
        self.sources.is_empty() && facts.is_packaged && facts.version == env!("CARGO_PKG_VERSION")
    }

    /// Reads the package that fits a machine.
    pub(super) async fn load(&self, facts: &Facts) -> Result<Package, PackageError> {
        let choice = if self.sources.is_empty() {
            choose_default(&Defaults::find(&facts.architecture), facts).await?
        } else {
            choose(&self.sources, facts).await?
        };

        match choice {
            Choice::Programs => {
                let bytes = pack_programs().map_err(PackageError::PackBinaries)?;
                Ok(Package::new(
                    Format::Archive,
                    bytes,
                    "the binaries next to this client",
                ))
            }
            Choice::File(file) => {
                let bytes = read(&file.path).map_err(PackageError::ReadFile)?;
                Ok(Package::new(file.format, bytes, file.path.display()))
            }
            Choice::Published(repository, format, Listed { name, digest }) => {
                let bytes = repository
                    .read(&name, PACKAGE_BYTES_MAX)
                    .await
                    .map_err(PackageError::ReadRepository)?;
                let package = Package::new(format, bytes, &name);
                if package.digest != digest {
                    return Err(PackageError::ChecksumMismatch { name });
                }
                Ok(package)
            }
        }
    }
}

/// Returns the first package that fits a machine.
async fn choose(sources: &[Source], facts: &Facts) -> Result<Choice, PackageError> {
    let mut reasons = Vec::new();
    for source in sources {
        match source {
            Source::File(file) => match mismatch(file.format, file.architecture(), facts) {
                Some(reason) => reasons.push(format!("{} {reason}", file.path.display())),
                None => return Ok(Choice::File(file.clone())),
            },
            Source::Repository(repository) => {
                let files = repository
                    .list()
                    .await
                    .map_err(PackageError::ListRepository)?;
                match pick(files, facts) {
                    Ok((format, listed)) => {
                        return Ok(Choice::Published(repository.clone(), format, listed));
                    }
                    Err(reason) => reasons.push(reason),
                }
            }
        }
    }

    Err(PackageError::NoneFits { reasons })
}

/// Chooses what to install without `--package`. The error explains how to build a package.
async fn choose_default(defaults: &Defaults, facts: &Facts) -> Result<Choice, PackageError> {
    let architecture = facts.architecture.clone();
    let is_supported = ARCHITECTURES.iter().any(|names| names[0] == architecture);

    match defaults.choose(facts.is_packaged) {
        Some(DefaultSource::Programs) => Ok(Choice::Programs),
        Some(DefaultSource::Archive(path)) => Ok(Choice::File(PackageFile {
            path: path.to_owned(),
            format: Format::Archive,
        })),
        Some(DefaultSource::Repository(url)) => {
            let repository = Repository::Url(url.to_owned());
            choose(&[Source::Repository(repository)], facts).await
        }
        None if facts.is_packaged => Err(PackageError::NeedsNativePackage),
        None if is_supported => Err(PackageError::NoDaemon { architecture }),
        None => Err(PackageError::UnsupportedArchitecture { architecture }),
    }
}

/// Picks a release's file for a machine. Prefers a .deb or .rpm, unless shoal is already installed from an archive.
fn pick(mut files: Vec<Listed>, facts: &Facts) -> Result<(Format, Listed), String> {
    let formats = if facts.version.is_empty() || facts.is_packaged {
        [Format::Deb, Format::Rpm, Format::Archive]
    } else {
        [Format::Archive, Format::Deb, Format::Rpm]
    };
    files.retain(|file| !file.name.contains("darwin") && !file.name.contains("macos"));

    for format in formats {
        let mut fitting = files.extract_if(.., |listed| fits(listed, format, facts));
        match (fitting.next(), fitting.next()) {
            (Some(one), Some(other)) => {
                return Err(format!(
                    "SHA256SUMS lists both {} and {}",
                    one.name, other.name
                ));
            }
            (Some(only), None) => return Ok((format, only)),
            (None, _) => {}
        }
    }

    Err(format!(
        "SHA256SUMS lists no package that this machine ({}) can install",
        facts.architecture
    ))
}

/// Reports whether a release's file has `format`, names an architecture, and can be installed on the machine.
fn fits(listed: &Listed, format: Format, facts: &Facts) -> bool {
    let Ok(file) = PackageFile::parse(&listed.name) else {
        return false;
    };
    file.format == format
        && file.architecture().is_some()
        && mismatch(format, file.architecture(), facts).is_none()
}

impl Source {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.starts_with("https://") {
            Ok(Self::Repository(Repository::Url(text.to_owned())))
        } else if text.contains("://") {
            Err("a URL must begin with https://, because the download is run as root")
        } else if Path::new(text).is_dir() {
            Ok(Self::Repository(Repository::Directory(text.into())))
        } else {
            PackageFile::parse(text).map(Self::File)
        }
    }
}

impl Package {
    fn new(format: Format, bytes: Vec<u8>, origin: impl ToString) -> Self {
        Self {
            origin: origin.to_string(),
            format,
            digest: hex::encode(Sha256::digest(&bytes)),
            bytes,
        }
    }
}

impl Format {
    /// Returns the name of the format in `remote.sh`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Deb => "deb",
            Self::Rpm => "rpm",
            Self::Archive => "archive",
        }
    }
}

impl PackageFile {
    fn parse(path: &str) -> Result<Self, &'static str> {
        let format = match path.trim_end_matches(".gz").rsplit_once('.') {
            Some((_, "deb")) => Format::Deb,
            Some((_, "rpm")) => Format::Rpm,
            Some((_, "tar" | "tgz")) => Format::Archive,
            _ => {
                return Err(
                    "expected a directory, or a file whose name ends with .deb, .rpm or .tar.gz",
                );
            }
        };
        Ok(Self {
            path: path.into(),
            format,
        })
    }

    /// Returns the architecture in the file's name. The machine checks the contents in any case.
    fn architecture(&self) -> Option<&'static str> {
        let name = self.path.file_name()?.to_str()?;
        ARCHITECTURES
            .iter()
            .find(|names| names.iter().any(|word| name.contains(word)))
            .map(|names| names[0])
    }
}

/// Returns why a package does not fit a machine.
fn mismatch(format: Format, architecture: Option<&str>, facts: &Facts) -> Option<String> {
    if let Some(other) = architecture.filter(|architecture| *architecture != facts.architecture) {
        return Some(format!(
            "is built for {other}, and the machine is {}",
            facts.architecture
        ));
    }

    let (fits, reason) = match format {
        Format::Deb => (facts.has_dpkg, "needs dpkg, which the machine lacks"),
        Format::Rpm => (facts.has_rpm, "needs rpm, which the machine lacks"),
        Format::Archive => (
            !facts.is_packaged,
            "cannot replace the .deb or .rpm that the machine has",
        ),
    };
    (!fits).then(|| reason.to_owned())
}

fn pack_programs() -> io::Result<Vec<u8>> {
    let client = std::env::current_exe()?;
    programs::pack(&read(&client)?, &read(&client.with_file_name("shoald"))?)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(path)
        .map_err(|error| io::Error::other(format!("failed to read {}: {error}", path.display())))
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(PACKAGE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > PACKAGE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_release_has_one_package_for_each_machine() {
        let all = "s-aarch64-darwin.tar.gz s-aarch64.tar.gz source.tar.gz s.cdx.json s_arm64.deb s_amd64.deb t_amd64.deb";
        for (facts, want) in [
            ("architecture=aarch64 dpkg=yes", Ok("s_arm64.deb")),
            ("architecture=aarch64 rpm=yes", Ok("s-aarch64.tar.gz")),
            (
                "architecture=aarch64 dpkg=yes version=0.3.0",
                Ok("s-aarch64.tar.gz"),
            ),
            ("architecture=x86_64 dpkg=yes", Err("lists both")),
            ("architecture=riscv64", Err("lists no package")),
        ] {
            let files = all.split(' ').map(|name| Listed {
                name: name.to_owned(),
                digest: String::new(),
            });
            let picked = pick(files.collect(), &Facts::parse(&facts.replace(' ', "\n")));
            match want {
                Ok(name) => assert_eq!(picked.unwrap().1.name, name, "{facts}"),
                Err(reason) => assert!(picked.unwrap_err().contains(reason), "{facts}"),
            }
        }
    }

    #[tokio::test]
    async fn each_machine_gets_the_first_package_that_fits() {
        let all = "s_amd64.deb amd64/s_arm64.deb s.x86_64.rpm s-x86_64.tar.gz";
        for (files, facts, want) in [
            (all, "architecture=x86_64 dpkg=yes", Ok("s_amd64.deb")),
            (
                all,
                "architecture=aarch64 dpkg=yes",
                Ok("amd64/s_arm64.deb"),
            ),
            (all, "architecture=x86_64 rpm=yes", Ok("s.x86_64.rpm")),
            (all, "architecture=x86_64", Ok("s-x86_64.tar.gz")),
            (
                all,
                "architecture=aarch64 rpm=yes",
                Err("s_arm64.deb needs dpkg"),
            ),
            ("renamed.tgz", "architecture=riscv64", Ok("renamed.tgz")),
            (
                "s.tar.gz",
                "packaged=yes",
                Err("cannot replace the .deb or .rpm"),
            ),
        ] {
            let sources = Vec::from_iter(files.split(' ').map(|file| Source::parse(file).unwrap()));
            let chosen = choose(&sources, &Facts::parse(&facts.replace(' ', "\n"))).await;
            match want {
                Ok(path) => {
                    assert_matches!(chosen, Ok(Choice::File(file)) if file.path == Path::new(path),
                        "{facts}"
                    )
                }
                Err(reason) => assert!(chosen.unwrap_err().to_string().contains(reason), "{facts}"),
            }
        }
    }

    #[tokio::test]
    async fn a_client_without_a_package_says_how_to_build_one() {
        for (facts, want) in [
            ("architecture=aarch64", "run 'scripts/install aarch64'"),
            (
                "architecture=x86_64\npackaged=yes",
                "'scripts/package --all'",
            ),
            ("architecture=m68k", "the machine is m68k; name a package"),
        ] {
            let chosen = choose_default(&Defaults::default(), &Facts::parse(facts)).await;
            assert!(chosen.unwrap_err().to_string().contains(want), "{facts}");
        }
    }
}
