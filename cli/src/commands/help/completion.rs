//! The command `shoal completion`.

use clap::{Command, CommandFactory, ValueEnum};
use clap_complete::{Shell, generate};

use crate::Cli;
use crate::error::CliError;
use crate::output::print;

/// Flags of `completion`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: ShellName,
}

/// The shells that Docker's client supports, except for PowerShell.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum ShellName {
    Bash,
    Zsh,
    Fish,
}

/// Prints the script. Does not contact a daemon.
pub(crate) fn run(args: &CompletionArgs) -> Result<(), CliError> {
    print(&script(args.shell)?)
}

fn script(shell: ShellName) -> Result<String, CliError> {
    let shell = match shell {
        ShellName::Bash => Shell::Bash,
        ShellName::Zsh => Shell::Zsh,
        ShellName::Fish => Shell::Fish,
    };

    let mut script = Vec::new();
    generate(shell, &mut visible(&Cli::command()), "shoal", &mut script);
    String::from_utf8(script).map_err(|error| CliError::Failed(error.to_string()))
}

/// Copies a command without hidden subcommands and arguments, which the generators would include.
fn visible(command: &Command) -> Command {
    let aliases = command.get_visible_aliases().map(str::to_owned);
    let arguments = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set());
    let subcommands = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set());

    Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .visible_aliases(aliases)
        .version(command.get_version().unwrap_or_default().to_owned())
        .disable_version_flag(command.get_version().is_none())
        .disable_help_subcommand(true)
        .args(arguments)
        .subcommands(subcommands.map(visible))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_know_commands_and_flags_but_not_what_is_hidden() {
        for (shell, begin) in [
            (ShellName::Bash, "_shoal()"),
            (ShellName::Zsh, "#compdef shoal"),
            (ShellName::Fish, "# Print"),
        ] {
            let script = script(shell).unwrap();
            assert!(script.starts_with(begin), "{shell:?}: {}", &script[..100]);
            for word in ["join-token", "replicas-max-per-node", "availability"] {
                assert!(script.contains(word), "{shell:?}: {word}");
            }
            for word in ["Write the manual pages", "Not supported"] {
                assert!(!script.contains(word), "{shell:?}: {word}");
            }
        }
    }
}
