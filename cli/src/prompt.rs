//! Prompts for passwords, passphrases and confirmations.

use std::fs;
use std::io::{BufRead, IsTerminal, Read, stdin};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::error::CliError;

/// Upper bound on the length of a typed line in bytes.
const LINE_BYTES_MAX: u64 = 1024;

/// Upper bound on the size of a passphrase file in bytes.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Reads a line from standard input. On a terminal, prints a prompt and hides the typed text.
pub(crate) fn read_hidden(prompt: &str) -> std::io::Result<String> {
    let input = stdin();
    let _hidden = if input.is_terminal() {
        eprint!("{prompt}: ");
        Some(NoEcho::start()?)
    } else {
        None
    };
    read_line()
}

/// Reads a line from standard input after a prompt.
pub(crate) fn read_shown(prompt: &str) -> std::io::Result<String> {
    eprint!("{prompt}: ");
    read_line()
}

fn read_line() -> std::io::Result<String> {
    let mut line = String::new();
    stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Asks a question on a terminal. Without a terminal, fails with a reference to the flag that skips the question.
pub(crate) fn confirm(question: &str) -> Result<bool, CliError> {
    if !stdin().is_terminal() {
        return Err(unanswered("--yes"));
    }
    eprint!("{question} [y/N] ");
    let answer = read_line()
        .map_err(|error| CliError::Failed(format!("failed to read the answer: {error}")))?;
    Ok(["y", "yes"].contains(&answer.to_lowercase().as_str()))
}

/// Prints a warning and asks for confirmation. As in Docker's client, only "y" means yes, and the answer may come from
/// a pipe. If there is neither a terminal nor an answer, fails with a reference to the flag that skips the question.
pub(crate) fn is_confirmed(warning: &str) -> Result<bool, CliError> {
    eprint!("{warning}Are you sure you want to continue? [y/N] ");
    let answer = read_line()
        .map_err(|error| CliError::Failed(format!("failed to read standard input: {error}")))?;

    if answer.is_empty() && !stdin().is_terminal() {
        eprintln!();
        return Err(unanswered("--force"));
    }
    Ok(answer.eq_ignore_ascii_case("y"))
}

fn unanswered(flag: &str) -> CliError {
    CliError::Failed(format!(
        "cannot ask for confirmation without a terminal; use {flag}"
    ))
}

/// The flag for the passphrase of a backup.
#[derive(Debug, clap::Args)]
pub(crate) struct PassphraseArgs {
    /// File with the passphrase of the backup [default: prompt for it]
    #[arg(long, env = "SHOAL_BACKUP_PASSPHRASE_FILE", value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseArgs {
    /// Returns the passphrase for a new backup: the first line of the file, or else one from a prompt. The prompt asks
    /// twice, because a typo would make the backup useless.
    pub(crate) fn for_sealing(&self) -> Result<String, CliError> {
        match &self.passphrase_file {
            Some(file) => decode_passphrase(file, &read_file(file)?),
            None => ask_passphrase(true),
        }
    }

    /// Returns one or more passphrases to try on a backup. Version 0.1 used a file's bytes verbatim, including a byte
    /// order mark or the zero bytes of UTF-16, and its backups open only with those bytes.
    pub(crate) fn for_opening(&self) -> Result<Vec<String>, CliError> {
        let Some(file) = &self.passphrase_file else {
            return Ok(vec![ask_passphrase(false)?]);
        };

        let bytes = read_file(file)?;
        let literal = std::str::from_utf8(&bytes)
            .ok()
            .and_then(|text| first_line(text).ok());
        match (decode_passphrase(file, &bytes), literal) {
            (Ok(decoded), Some(literal)) if decoded != literal => Ok(vec![decoded, literal]),
            (Ok(only), _) | (Err(_), Some(only)) => Ok(vec![only]),
            (Err(error), None) => Err(error),
        }
    }
}

fn read_file(file: &Path) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    fs::File::open(file)
        .and_then(|open| open.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|error| read_error(file, error))?;
    Ok(bytes)
}

/// Returns the passphrase in `bytes`, the content of `file`.
fn decode_passphrase(file: &Path, bytes: &[u8]) -> Result<String, CliError> {
    let text =
        shoal_protocol::text::encoding::decode(bytes).map_err(|error| read_error(file, error))?;
    first_line(&text)
}

fn read_error(file: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to read {}: {error}", file.display()))
}

fn ask_passphrase(is_new: bool) -> Result<String, CliError> {
    let text = prompt(is_new)
        .map_err(|error| CliError::Failed(format!("failed to read the passphrase: {error}")))?;
    first_line(&text)
}

fn first_line(text: &str) -> Result<String, CliError> {
    match text.lines().next().unwrap_or_default().trim() {
        "" => Err(CliError::Failed(
            "the passphrase is empty; enter one, or read it from a file with --passphrase-file"
                .to_owned(),
        )),
        line => Ok(line.to_owned()),
    }
}

fn prompt(is_new: bool) -> std::io::Result<String> {
    let text = read_hidden("Enter passphrase of the backup")?;
    if is_new && stdin().is_terminal() && read_hidden("Repeat it")? != text {
        return Err(std::io::Error::other("the passphrases differ"));
    }
    Ok(text)
}

/// A terminal without echo. Dropping this value restores the terminal.
struct NoEcho {
    original: Termios,
}

impl NoEcho {
    fn start() -> std::io::Result<Self> {
        let original = tcgetattr(stdin().as_fd())?;
        let mut hidden = original.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        hidden.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(stdin().as_fd(), OptionalActions::Now, &hidden)?;
        Ok(Self { original })
    }
}

impl Drop for NoEcho {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin().as_fd(), OptionalActions::Now, &self.original);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_is_the_same_however_it_was_saved_and_old_backups_still_open() {
        let utf16 = |text: &str| {
            text.encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect::<Vec<u8>>()
        };
        for (name, bytes, sealing, opening) in [
            ("plain", b"key\nmore".to_vec(), Some("key"), &["key"][..]),
            (
                "Notepad",
                "\u{feff}key\r\n".into(),
                Some("key"),
                &["key", "\u{feff}key"],
            ),
            (
                "PowerShell",
                utf16("\u{feff}key\r\n"),
                Some("key"),
                &["key"],
            ),
            ("UTF-16 without a mark", utf16("ab"), None, &["a\0b\0"]),
            ("empty", b"\n".to_vec(), None, &[]),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, bytes).unwrap();
            let args = PassphraseArgs {
                passphrase_file: Some(file.path().to_owned()),
            };
            assert_eq!(args.for_sealing().ok().as_deref(), sealing, "{name}");
            assert_eq!(args.for_opening().unwrap_or_default(), opening, "{name}");
        }
    }
}
