//! The command `shoal login`.

use std::io::{self, IsTerminal, Read, stdin};

use serde::Deserialize;
use shoal_protocol::credentials::registry_auth::RegistryAuth;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;
use crate::prompt::{read_hidden, read_shown};
use crate::registry::{self, credential_store};

/// Maximum size of a password from standard input. Tokens of cloud providers have a few thousand bytes.
const PASSWORD_BYTES_MAX: u64 = 12 * 1024;

/// Flags of `login`.
#[derive(Debug, clap::Args)]
pub(crate) struct LoginArgs {
    /// Username
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// Password or Personal Access Token (PAT)
    #[arg(
        short,
        long,
        value_name = "PASSWORD",
        conflicts_with = "password_stdin"
    )]
    password: Option<String>,
    /// Take the Password or Personal Access Token (PAT) from stdin
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Registry, as HOST[:PORT] [default: Docker Hub]
    #[arg(value_name = "SERVER")]
    server: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Answer {
    status: String,
    identity_token: String,
}

/// Has the daemon verify the credentials with the registry, and stores them.
pub(crate) async fn run(client: &Client, args: LoginArgs) -> Result<(), CliError> {
    let registry = registry::named(args.server.as_deref());
    if args.username.is_none() && args.password.is_none() {
        let stored = registry::stored(&registry).await?;
        if !stored.is_empty() {
            eprintln!("Authenticating with existing credentials...");
            match client.post::<_, Answer>("/auth", &stored).await {
                Ok(response) => return print(&format!("{}\n", response.status)),
                Err(error @ CliError::Daemon { status: 401, .. }) => {
                    eprintln!("Login did not succeed, error: {error}")
                }
                Err(error) => return Err(error),
            }
        }
    }

    let mut auth = credentials(args)?;
    registry::key_of(&registry).clone_into(&mut auth.serveraddress);
    let response: Answer = client.post("/auth", &auth).await?;
    if !response.identity_token.is_empty() {
        auth.password.clear();
        auth.identitytoken = response.identity_token;
    }

    if let Some(file) = credential_store::store(&auth).await? {
        eprintln!(
            "WARNING! Your credentials are stored unencrypted in '{}'.\nDocker's credential helpers store them safely: \
             https://docs.docker.com/go/credential-store/",
            file.display()
        );
    }
    print(&format!("{}\n", response.status))
}

/// Returns the username and password from the flags. Prompts for whichever is missing.
fn credentials(args: LoginArgs) -> Result<RegistryAuth, CliError> {
    let is_complete = args.username.is_some() && (args.password.is_some() || args.password_stdin);
    if !is_complete && !stdin().is_terminal() {
        return Err(CliError::Failed(
            "cannot ask for the login without a terminal: use --username with --password-stdin"
                .to_owned(),
        ));
    }

    let mut auth = RegistryAuth::default();
    auth.username = match args.username {
        Some(username) => username,
        None => read_shown("Username").map_err(stdin_error)?,
    };
    auth.password = match args.password {
        Some(password) => {
            eprintln!("WARNING! Using --password via the CLI is insecure. Use --password-stdin.");
            password
        }
        None if args.password_stdin => read_password_from_stdin()?,
        None => read_hidden("Password").map_err(stdin_error)?,
    };

    if auth.username.is_empty() || auth.password.is_empty() {
        return Err(CliError::Failed(
            "a login needs a user name and a password".to_owned(),
        ));
    }
    Ok(auth)
}

/// Reads all of standard input, without a final line ending.
fn read_password_from_stdin() -> Result<String, CliError> {
    let mut text = String::new();
    stdin()
        .lock()
        .take(PASSWORD_BYTES_MAX + 1)
        .read_to_string(&mut text)
        .map_err(stdin_error)?;
    if text.len() as u64 > PASSWORD_BYTES_MAX {
        return Err(CliError::Failed(format!(
            "the password is larger than {PASSWORD_BYTES_MAX} bytes"
        )));
    }

    let line = text.trim_suffix('\n');
    Ok(line.trim_suffix('\r').to_owned())
}

fn stdin_error(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to read standard input: {error}"))
}
