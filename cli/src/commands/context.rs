//! The commands `shoal context …`.

use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{OVERRIDING_VARIABLES, Remote};
use crate::context::{Context, ContextStore, DEFAULT};
use crate::error::CliError;
use crate::output::{Listing, TABLE, print};

mod create;

/// The subcommands of `shoal context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Remember a running cluster as the current context, without changing its machines
    Create(create::CreateArgs),
    /// List contexts
    #[command(visible_alias = "list")]
    Ls {
        /// Only display names
        #[arg(short, long)]
        quiet: bool,
        /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
        #[arg(long, default_value = TABLE, value_name = "FORMAT")]
        format: String,
    },
    /// Set the current context
    Use {
        /// Name of a context, or 'default' for the daemon on this machine
        context: String,
    },
    /// Forget a cluster, without changing its machines
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of a context
        context: String,
    },
}

const CONTEXTS: Listing = Listing {
    table: r"{{.Name}}\t{{.Current}}\t{{.Machines}}",
    headings: &[
        ("Name", "NAME"),
        ("Current", "CURRENT"),
        ("Cluster", "CLUSTER"),
        ("Machines", "MACHINES"),
    ],
};

impl ContextCommand {
    /// Executes the command.
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let store = ContextStore::locate()?;
        match self {
            Self::Create(args) => create::run(&store, args).await,
            Self::Ls { quiet, format } => list(&store, quiet, &format),
            Self::Use { context } => select(&store, &context),
            Self::Rm { context } => {
                store.remove(&context)?;
                print(&format!("{context}\n"))
            }
        }
    }
}

fn list(store: &ContextStore, quiet: bool, format: &str) -> Result<(), CliError> {
    let current = store.current()?;
    let rows: Vec<_> = store
        .list()
        .iter()
        .map(|context| row(context, current.as_deref()))
        .collect();

    let format = if quiet && format == TABLE {
        "{{.Name}}"
    } else {
        format
    };
    print(&CONTEXTS.render(&rows, format)?)
}

/// Makes a context the current one.
pub(super) fn select(store: &ContextStore, name: &str) -> Result<(), CliError> {
    if name != DEFAULT {
        store.load(name)?;
    }
    store.set_current(name)?;

    eprintln!("The current context is now '{name}'.");
    for variable in OVERRIDING_VARIABLES {
        if std::env::var_os(variable).is_some_and(|value| !value.is_empty()) {
            eprintln!(
                "WARNING: {variable} overrides the current context; unset it, or use 'shoal --context {name}'"
            );
        }
    }
    Ok(())
}

fn row(context: &Context, current: Option<&str>) -> Value {
    let remotes: Vec<Remote> = context
        .machines
        .iter()
        .filter_map(|machine| machine.host.parse().ok())
        .collect();
    let machines: Vec<String> = remotes.iter().map(Remote::authority).collect();

    json!({
        "Name": context.name,
        "Current": current == Some(&context.name),
        "Cluster": context.cluster,
        "Machines": machines.join(", "),
    })
}
