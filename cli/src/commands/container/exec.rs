//! `shoal exec`: `docker exec` for the tasks of all nodes. Source: docker/cli, `cli/command/container/exec.go`.

use serde_json::{Value, json};
use shoal_protocol::text::detach_keys::DetachKeys;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::flags::process::{EnvArgs, ProcessArgs};
use crate::session::{self, Session};
use crate::short_names;
use crate::terminal;

/// Flags of `exec`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExecArgs {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching from the command [default: ctrl-p,ctrl-q]
    #[arg(long, value_name = "KEYS")]
    detach_keys: Option<DetachKeys>,
    #[command(flatten)]
    env: EnvArgs,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Allocate no pseudo-TTY and forward STDIN, as 'docker compose exec -T' does
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    no_tty: bool,
    #[command(flatten)]
    process: ProcessArgs,
    /// Task name (SERVICE.SLOT) or ID, container ID, or name of a service for its first running task
    #[arg(value_name = "TASK")]
    task: String,
    /// Command to run, with its arguments
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "COMMAND"
    )]
    command: Vec<String>,
}

impl ExecArgs {
    /// Returns true if standard input is forwarded to the process. Compose forwards it without `-i`.
    fn forwards_input(&self) -> bool {
        (self.interactive || self.no_tty) && !self.detach
    }
}

/// Runs a process in a task's container and exits with its status.
pub(crate) async fn run(client: &Client, args: ExecArgs) -> Result<(), CliError> {
    let env = args.env.read()?;
    let task = short_names::any_replica(client, &args.task).await?;
    let forwards_input = args.forwards_input();
    session::check_input(forwards_input, args.tty)?;

    let size = if args.tty { terminal::size() } else { None };
    let config = json!({
        "AttachStdin": forwards_input,
        "AttachStdout": !args.detach,
        "AttachStderr": !args.detach,
        "Tty": args.tty,
        "ConsoleSize": size,
        "Privileged": args.privileged,
        "User": args.process.user,
        "WorkingDir": args.process.workdir,
        "Env": env,
        "Cmd": args.command,
    });
    let path = format!("/tasks/{}/exec", escape(&task.id));
    let created: Value = client.post(&path, &config).await?;
    let id = created["Id"]
        .as_str()
        .ok_or_else(|| CliError::Failed("the daemon's response has no ID".to_owned()))?;

    let path = format!("{path}/{}", escape(id));
    let start = json!({"Detach": args.detach, "Tty": args.tty, "ConsoleSize": size});
    if args.detach {
        return client
            .post::<_, Value>(&format!("{path}/start"), &start)
            .await
            .map(drop);
    }

    let session = Session {
        client,
        path,
        tty: args.tty,
        keys: forwards_input.then(|| args.detach_keys.unwrap_or_default()),
    };
    let upgraded = client
        .upgrade(&format!("{}/start", session.path), &start)
        .await?;
    session.relay(upgraded, || ()).await?;

    let inspected: Value = client.get(&format!("{}/json", session.path)).await?;
    match inspected["ExitCode"].as_i64() {
        Some(0) => Ok(()),
        // An exit status has only eight bits.
        Some(code) => Err(CliError::Exited((code & 0xff) as u8)),
        None => Err(CliError::Failed(
            "the connection ended before the command did".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::Cli;
    use crate::commands::Command;

    #[test]
    fn input_is_forwarded_without_a_terminal_as_in_compose() {
        for (flag, want) in [
            ("-T", true),
            ("--no-TTY", true),
            ("--no-tty", true),
            ("-iT", true),
            ("-dT", false),
            ("--env=A=1", false),
        ] {
            let cli = Cli::parse_from(["shoal", "exec", flag, "db", "psql"]);
            let Command::Exec(args) = cli.command else {
                panic!("{flag}: another command");
            };
            assert_eq!((args.forwards_input(), args.tty), (want, false), "{flag}");
        }
    }
}
