//! The command `shoal join-token`.

use clap::ValueEnum;
use shoal_protocol::docker_api::{Info, JoinTokens, Node, Swarm};

use crate::client::{Client, escape};
use crate::commands::swarm::init::{manager_address, nat_hint};
use crate::error::CliError;
use crate::output::print;

/// Flags of `join-token`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinTokenArgs {
    /// Only display token
    #[arg(short, long)]
    quiet: bool,
    /// Rotate join token
    #[arg(long)]
    rotate: bool,
    /// Role of nodes that join with the token
    role: Role,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Role {
    Worker,
    Manager,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    fn token(self, tokens: &JoinTokens) -> &str {
        match self {
            Self::Worker => &tokens.worker,
            Self::Manager => &tokens.manager,
        }
    }
}

/// Prints a join token. With `--rotate`, replaces it first.
pub(crate) async fn run(client: &Client, args: JoinTokenArgs) -> Result<(), CliError> {
    let role = args.role.name();
    if args.rotate {
        let flag = match args.role {
            Role::Worker => "&rotateWorkerToken=true",
            Role::Manager => "&rotateManagerToken=true",
        };
        let swarm: Swarm = client.get("/swarm").await?;
        client.update_swarm(&swarm, flag).await?;
        if !args.quiet {
            print(&format!("Successfully rotated {role} join token.\n\n"))?;
        }
    }

    let swarm: Swarm = client.get("/swarm").await?;
    let tokens = swarm.join_tokens.unwrap_or_default();
    let token = args.role.token(&tokens);
    if token.is_empty() {
        let text = "the daemon has withheld the join token; use a socket or an ssh key that is not read-only";
        return Err(CliError::Failed(text.to_owned()));
    }
    if args.quiet {
        return print(&format!("{token}\n"));
    }

    let info: Info = client.get("/info").await?;
    let node: Node = client
        .get(&format!("/nodes/{}", escape(&info.swarm.node_id)))
        .await?;
    let address = manager_address(&node);

    print(&format!(
        "To add a {role} to this swarm, run the following command:\n\n    shoal join --token {token} {address}\n\n"
    ))?;
    if let Some(hint) = nat_hint(&address) {
        eprintln!("{hint}");
    }
    Ok(())
}
