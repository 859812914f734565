//! The command `shoal recover`.

use serde::Deserialize;
use serde_json::json;
use shoal_protocol::status::StatusReport;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;
use crate::prompt::confirm;

/// Flags of `recover`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Without a majority of the managers, the cluster refuses changes, but tasks keep running. Run \
                       this command on one remaining manager. If there are several, choose the one that was connected \
                       last.\n\n\
                       Services, secrets, configs, networks, tokens and running tasks stay as they are. The other \
                       remaining nodes follow automatically, even if they return later."
)]
pub(crate) struct RecoverArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Recovered {
    node: String,
    unsure: Vec<String>,
}

/// Recovers the cluster from the state of the manager that the client is connected to.
pub(crate) async fn run(client: &Client, args: RecoverArgs) -> Result<(), CliError> {
    let status: StatusReport = client.get("/shoal/status").await?;
    if status.quorum {
        let text = "a majority of the voters is reachable; there is nothing to recover";
        return Err(CliError::Failed(text.to_owned()));
    }

    let unreachable = status.unreachable_voters();
    if !args.yes {
        eprint!(
            "A majority of the voters is unreachable: {}.\n\
             The cluster will continue from the state of this manager alone.\n\
             Writes that these voters acknowledged and this manager has not received are lost. A voter that \
             returns lists them.\n\
             If these voters still run and are only disconnected, repair the network instead.\n",
            unreachable.join(", ")
        );
        if !confirm("Recover the cluster?")? {
            return Err(CliError::Failed("nothing was changed".to_owned()));
        }
    }

    let recovered: Recovered = client.post("/shoal/recover", &json!(null)).await?;

    let mut text = format!(
        "Cluster recovered from the state of this manager ({}).\n",
        recovered.node
    );
    for write in recovered.unsure {
        text.push_str(&format!(
            "Kept, although its client may not have received a response: {write}\n"
        ));
    }
    print(&text)
}
