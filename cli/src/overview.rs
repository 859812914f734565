//! The layout of `shoal --help`: examples, and the commands in groups. clap itself has one list for all commands.

use clap::Command;

use crate::wrap::wrap;

/// Width of the column with the commands' names.
const NAME_COLUMNS: usize = 16;
/// Width at which descriptions are wrapped, so that a line has at most 80 columns.
const ABOUT_COLUMNS: usize = 62;

const EXAMPLES: &str = "  \
  shoal machine init root@n1 root@n2 root@n3  # set up machines over ssh
  shoal stack deploy -c compose.yaml          # deploy a Compose file
  shoal status; shoal stack logs --follow     # see how it is doing";

/// The visible commands by task.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Deploy",
        &[
            "stack", "service", "run", "restart", "route", "network", "import",
        ],
    ),
    (
        "Inspect and debug",
        &[
            "status",
            "top",
            "web",
            "ps",
            "logs",
            "events",
            "stats",
            "exec",
            "attach",
            "cp",
            "port-forward",
            "alert",
        ],
    ),
    (
        "Cluster and machines",
        &[
            "machine", "node", "upgrade", "recover", "system", "swarm", "init", "join", "leave",
        ],
    ),
    (
        "Keys and tokens",
        &["join-token", "cluster-secret", "ca", "unlock", "unlock-key"],
    ),
    ("Data", &["volume", "secret", "config", "backup"]),
    (
        "Images",
        &[
            "image", "images", "pull", "push", "tag", "save", "login", "logout",
        ],
    ),
    ("This client", &["context", "completion"]),
];

/// Applies this layout to the root command.
pub(crate) fn apply(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let groups = groups(&root);
    root.help_template(format!(
        "{{about}}\n\n\
         {header}Examples:{header:#}\n{EXAMPLES}\n\n\
         {{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{groups}\n\
         {header}Options:{header:#}\n{{options}}"
    ))
}

/// Lists the commands. Tools that parse the help treat the first empty line as the end of the list.
fn groups(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let line_break = format!("\n  {:NAME_COLUMNS$}", "");

    let mut text = String::new();
    for (title, names) in GROUPS {
        text += &format!(" {header}{title}{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let about = wrap(&about.to_string(), ABOUT_COLUMNS).join(&line_break);
            text += &format!("  {literal}{name:NAME_COLUMNS$}{literal:#}{about}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let root = Cli::command();
        let visible = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_examples_are_accepted() {
        for line in EXAMPLES.lines() {
            let (commands, _) = line.split_once('#').unwrap();
            for command in commands.split(';') {
                Cli::try_parse_from(command.split_whitespace()).unwrap();
            }
        }
    }
}
