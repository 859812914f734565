//! Implements `docker top` with the host's `ps`. Source: moby, `daemon/top_unix.go`.

use std::collections::BTreeSet;
use std::io;
use std::process::Output;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::driver::{DriverError, Processes};
use crate::embedded::error::failed;

/// Timeout for `ps`.
const PS_TIMEOUT: Duration = Duration::from_secs(10);
/// Default arguments of `ps`.
const PS_ARGS: &str = "-ef";

/// Lists the given processes with `ps`. `args` are its arguments, separated by spaces; empty means `-ef`.
pub(crate) async fn list(pids: &BTreeSet<u32>, args: &str) -> Result<Processes, DriverError> {
    let args = if args.trim().is_empty() {
        PS_ARGS
    } else {
        args
    };
    let args: Vec<&str> = args.split_ascii_whitespace().collect();
    check(&args)?;

    let pid_list: Vec<String> = pids.iter().map(u32::to_string).collect();
    let pid_filter = format!("-q{}", pid_list.join(","));
    let mut output = run_ps(&[&args[..], &[pid_filter.as_str()]].concat()).await?;
    if !output.status.success() {
        // Some arguments cannot be combined with `-q`. Without it, `ps` lists all processes, and `parse` filters them.
        output = run_ps(&args).await?;
    }

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let first_line = stderr.lines().next().unwrap_or_default();
        return Err(DriverError::Invalid(format!("ps: {first_line}")));
    }
    parse(&String::from_utf8_lossy(&output.stdout), pids).map_err(DriverError::Invalid)
}

async fn run_ps(args: &[&str]) -> Result<Output, DriverError> {
    let run = Command::new("ps").args(args).kill_on_drop(true).output();
    let output = timeout(PS_TIMEOUT, run)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

    output.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            DriverError::Refused("ps is not installed on this node; install procps".to_owned())
        }
        _ => failed("failed to run ps")(error),
    })
}

/// Rejects arguments that give another column the title PID, because that column identifies the processes.
fn check(args: &[&str]) -> Result<(), DriverError> {
    for arg in args {
        if let Some((column, title)) = arg.split_once('=')
            && title.starts_with("PID")
            && column != "pid"
        {
            return Err(DriverError::Invalid(format!(
                "specifying \"{arg}\" is not allowed"
            )));
        }
    }
    Ok(())
}

/// Parses the output of `ps`, and keeps the lines of `pids` and of their threads. Threads follow their process, with a
/// dash in place of the ID.
fn parse(text: &str, pids: &BTreeSet<u32>) -> Result<Processes, String> {
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let titles: Vec<String> = lines
        .next()
        .unwrap_or_default()
        .split_ascii_whitespace()
        .map(str::to_owned)
        .collect();
    let pid_column = titles
        .iter()
        .position(|title| title == "PID")
        .ok_or("Couldn't find PID field in ps output")?;

    let mut rows = Vec::new();
    let mut is_ours = false;
    for line in lines {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let Some(pid) = fields.get(pid_column) else {
            continue;
        };
        if *pid != "-" {
            is_ours = pid.parse().is_ok_and(|pid| pids.contains(&pid));
        }
        if !is_ours {
            continue;
        }

        // The last column may contain spaces.
        let last = fields.len().min(titles.len()).saturating_sub(1);
        let mut row: Vec<String> = fields[..last]
            .iter()
            .map(|field| (*field).to_owned())
            .collect();
        row.push(fields[last..].join(" "));
        rows.push(row);
    }
    Ok(Processes { titles, rows })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_containers_processes_are_kept() {
        let text = "UID   PID  PPID CMD\nroot    1     0 /sbin/init a b\n7      20     1 sleep 1000\n7       -     1 thread\nroot 200 1 x\nroot - 1 thread\n";
        let listed = parse(text, &BTreeSet::from([20, 21])).unwrap();
        assert_eq!(listed.titles, ["UID", "PID", "PPID", "CMD"]);
        assert_eq!(
            listed.rows,
            [["7", "20", "1", "sleep 1000"], ["7", "-", "1", "thread"]]
        );
        assert!(parse("COMMAND\nsleep\n", &BTreeSet::new()).is_err());
        assert!(parse("", &BTreeSet::new()).is_err());
    }

    #[test]
    fn no_other_column_may_be_titled_pid() {
        for (args, want) in [
            (&["-o", "pid=PID"][..], true),
            (&["-o", "ppid=PID"], false),
            (&["-eo", "comm"], true),
        ] {
            assert_eq!(check(args).is_ok(), want, "{args:?}");
        }
    }
}
