//! The commands. Each module has the flags of one command and the function that executes it.

pub(crate) mod cluster;
mod container;
mod context;
mod help;
mod image;
mod import;
mod machine;
mod network;
pub(crate) mod node;
mod object;
mod registry;
mod route;
mod service;
mod stack;
mod swarm;
mod system;
pub(crate) mod tasks;
pub(crate) mod volume;

use clap::Subcommand;

use self::cluster::{alert, backup, events, recover, status, top, upgrade, web};
use self::container::{attach, cp, exec, port_forward, ps, run, stats};
use self::help::{completion, man};
use self::registry::{login, logout};
use self::swarm::{
    ca, cluster_secret, init, join, join_token, leave, swarm_update, unlock, unlock_key,
};
use crate::client::Client;
use crate::error::CliError;

/// The commands of `shoal`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Membership(MembershipCommand),
    /// Manage Swarm
    #[command(subcommand)]
    Swarm(SwarmCommand),
    /// Set up, upgrade and remove machines over ssh
    #[command(subcommand)]
    Machine(machine::MachineCommand),
    /// Manage contexts, the saved connections to clusters
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Deploy Compose files, and manage them as stacks
    #[command(subcommand)]
    Stack(stack::StackCommand),
    /// Manage networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Manage HTTP routes and their certificates
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Manage Swarm secrets
    #[command(subcommand)]
    Secret(object::SecretCommand),
    /// Manage Swarm configs
    #[command(subcommand)]
    Config(object::ConfigCommand),
    /// Manage volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Manage images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Test the cluster's alerts
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Manage the disk of this node
    #[command(subcommand)]
    System(system::SystemCommand),
    /// Authenticate to a registry
    Login(login::LoginArgs),
    /// Log out from a registry
    Logout(logout::LogoutArgs),
    /// List the images of all nodes
    Images(image::ls::LsArgs),
    /// Download an image from a registry
    Pull(image::pull::PullArgs),
    /// Upload an image of this node to a registry
    Push(image::push::PushArgs),
    /// Save images of this node to a tar archive or STDOUT
    Save(image::save::SaveArgs),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE on this node
    Tag(image::tag::TagArgs),
    /// Run a container once on any node, and exit with its status
    Run(Box<run::RunArgs>),
    /// List the tasks of all nodes
    Ps(ps::PsArgs),
    /// Fetch the logs of a service or task
    Logs(service::logs::LogsArgs),
    /// Replace the tasks of a service, as an update does
    Restart(service::update::SingleServiceArgs),
    /// Execute a command in a running task on any node
    Exec(exec::ExecArgs),
    /// Connect to the input and output of a running task on any node
    Attach(attach::AttachArgs),
    /// Copy files between a task on any node and the local file system
    Cp(cp::CpArgs),
    /// Forward local ports to a service or task on any node
    PortForward(port_forward::PortForwardArgs),
    /// Display a live stream of resource usage statistics of running tasks
    Stats(stats::StatsArgs),
    /// Get real time events from the server
    Events(events::EventsArgs),
    /// Display the health of the cluster
    Status(status::StatusArgs),
    /// Display the progress of an upgrade, or finish it
    Upgrade(upgrade::UpgradeArgs),
    /// Recover the cluster after the permanent loss of a majority of the managers
    Recover(recover::RecoverArgs),
    /// Write a backup of the cluster to STDOUT
    Backup(backup::BackupArgs),
    /// Create the networks, configs and services of a running Docker Swarm here
    Import(import::ImportArgs),
    /// Display a live view of nodes, services, tasks, leases, traffic and events
    Top(top::TopArgs),
    /// Open the cluster's web page in a browser
    Web(web::WebArgs),
    /// Generate the autocompletion script for the specified shell
    Completion(completion::CompletionArgs),
    /// Write the manual pages
    #[command(hide = true)]
    Man(man::ManArgs),
}

/// The subcommands of `shoal swarm`, which has Docker's names for the cluster commands.
#[derive(Debug, Subcommand)]
pub(crate) enum SwarmCommand {
    #[command(flatten)]
    Membership(MembershipCommand),
    /// Update the swarm
    Update(swarm_update::UpdateArgs),
}

/// The commands that work both with and without the `swarm` prefix.
#[derive(Debug, Subcommand)]
pub(crate) enum MembershipCommand {
    /// Initialize a swarm
    Init(init::InitArgs),
    /// Join a swarm as a node and/or manager
    Join(join::JoinArgs),
    /// Leave the swarm
    Leave(leave::LeaveArgs),
    /// Manage join tokens
    JoinToken(join_token::JoinTokenArgs),
    /// Display and rotate the root CA
    Ca(ca::CaArgs),
    /// Unlock swarm
    Unlock(unlock::UnlockArgs),
    /// Manage the unlock key
    UnlockKey(unlock_key::UnlockKeyArgs),
    /// Display and rotate the secret by which peers join
    ClusterSecret(cluster_secret::ClusterSecretArgs),
}

impl MembershipCommand {
    async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Init(args) => init::run(client, args).await,
            Self::Join(args) => join::run(client, args).await,
            Self::Leave(args) => leave::run(client, args).await,
            Self::JoinToken(args) => join_token::run(client, args).await,
            Self::Ca(args) => ca::run(client, args).await,
            Self::Unlock(args) => unlock::run(client, args).await,
            Self::UnlockKey(args) => unlock_key::run(client, args).await,
            Self::ClusterSecret(args) => cluster_secret::run(client, args).await,
        }
    }
}

impl Command {
    /// Returns true if the command only shows objects that the user names. Suggestions for misspelled names are then
    /// safe.
    pub(crate) fn is_read_only(&self) -> bool {
        use {node::NodeCommand as Node, service::ServiceCommand as Service};
        match self {
            Self::Node(command) => matches!(command, Node::Ps(_) | Node::Inspect(_)),
            Self::Service(command) => matches!(
                command,
                Service::Ps(_) | Service::Inspect(_) | Service::Logs(_)
            ),
            Self::Logs(_) => true,
            _ => false,
        }
    }

    /// Returns true if the command lists objects of the cluster, as one node knows them.
    pub(crate) fn is_listing(&self) -> bool {
        use {
            node::NodeCommand as Node, service::ServiceCommand as Service,
            stack::StackCommand as Stack,
        };
        matches!(
            self,
            Self::Ps(_)
                | Self::Node(Node::Ls(_) | Node::Ps(_))
                | Self::Service(Service::Ls(_) | Service::Ps(_))
                | Self::Stack(Stack::Ls(_) | Stack::Ps(_) | Stack::Services(_))
                | Self::Network(network::NetworkCommand::Ls(_))
                | Self::Route(route::RouteCommand::Ls(_))
                | Self::Secret(object::SecretCommand::Ls(_))
                | Self::Config(object::ConfigCommand::Ls(_))
        )
    }

    /// Returns true if the command changes the membership or prunes the disk of the node that receives it, so the
    /// choice of node matters.
    pub(crate) fn needs_named_node(&self) -> bool {
        use MembershipCommand::{Init, Join, Leave, Unlock};
        if let Self::Membership(command) | Self::Swarm(SwarmCommand::Membership(command)) = self {
            return matches!(command, Init(_) | Join(_) | Leave(_) | Unlock(_));
        }

        matches!(
            self,
            Self::Recover(_) | Self::System(system::SystemCommand::Prune(_))
        )
    }

    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Membership(command) | Self::Swarm(SwarmCommand::Membership(command)) => {
                command.run(client).await
            }
            Self::Swarm(SwarmCommand::Update(args)) => swarm_update::run(client, args).await,
            Self::Machine(command) => command.run(client).await,
            Self::Context(command) => command.run().await,
            Self::Node(command) => command.run(client).await,
            Self::Service(command) => command.run(client).await,
            Self::Stack(command) => command.run(client).await,
            Self::Network(command) => command.run(client).await,
            Self::Route(command) => command.run(client).await,
            Self::Secret(command) => command.run(client).await,
            Self::Config(command) => command.run(client).await,
            Self::Image(command) => command.run(client).await,
            Self::Volume(command) => command.run(client).await,
            Self::Alert(command) => command.run(client).await,
            Self::Login(args) => login::run(client, args).await,
            Self::Logout(args) => logout::run(args).await,
            Self::Images(args) => image::ls::run_on_all_nodes(client, args).await,
            Self::Pull(args) => image::pull::run(client, args).await,
            Self::Push(args) => image::push::run(client, args).await,
            Self::Save(args) => image::save::run(client, args).await,
            Self::System(command) => command.run(client).await,
            Self::Tag(args) => image::tag::run(client, args).await,
            Self::Run(args) => run::run(client, *args).await,
            Self::Ps(args) => ps::run(client, args).await,
            Self::Logs(args) => service::logs::run(client, args).await,
            Self::Restart(args) => service::update::run_restart(client, args).await,
            Self::Exec(args) => exec::run(client, args).await,
            Self::Attach(args) => attach::run(client, args).await,
            Self::Cp(args) => cp::run(client, args).await,
            Self::PortForward(args) => port_forward::run(client, args).await,
            Self::Stats(args) => stats::run(client, args).await,
            Self::Events(args) => events::run(client, args).await,
            Self::Status(args) => status::run(client, args).await,
            Self::Upgrade(args) => upgrade::run(client, args).await,
            Self::Recover(args) => recover::run(client, args).await,
            Self::Backup(args) => backup::run(client, args).await,
            Self::Import(args) => import::run(client, args).await,
            Self::Top(args) => top::run(client, args).await,
            Self::Web(args) => web::run(client, args).await,
            Self::Completion(args) => completion::run(&args),
            Self::Man(args) => man::run(&args),
        }
    }
}

/// Executes an action for each name and continues after a failure. Prints all errors but the last, which it returns.
pub(crate) async fn for_each<F>(names: &[String], mut action: F) -> Result<(), CliError>
where
    F: AsyncFnMut(&str) -> Result<(), CliError>,
{
    let mut failed = None;
    for name in names {
        if let Err(error) = action(name).await {
            if matches!(error, CliError::Unreachable { .. }) {
                return Err(error);
            }
            if let Some(previous) = failed.replace(error) {
                eprintln!("{previous}");
            }
        }
    }

    failed.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests;
