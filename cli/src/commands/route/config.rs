//! The command `shoal route config`.

use clap::builder::BoolishValueParser;
use shoal_protocol::docker_api::Swarm;
use shoal_protocol::http::HttpSettings;

use crate::client::Client;
use crate::error::CliError;
use crate::flags::optional::set;
use crate::output::print;
use crate::table;

/// Flags of `route config`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "An empty value restores the default.")]
pub(crate) struct ConfigArgs {
    /// ACME directory for names with tls=auto (default Let's Encrypt)
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// PEM certificate to trust for that directory, in addition to the system's
    #[arg(long, value_name = "FILE")]
    acme_root: Option<String>,
    /// Contact address of the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Key ID for external account binding
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    acme_eab_id: Option<String>,
    /// Name of the secret with the MAC key for external account binding
    #[arg(long, value_name = "SECRET")]
    acme_eab_secret: Option<String>,
    /// Proxies whose X-Forwarded-* headers are trusted, separated by commas
    #[arg(long, value_name = "CIDR")]
    trusted_proxies: Option<String>,
    /// Ignore X-Forwarded-Host and -Prefix from those proxies, which may pass on a visitor's values (true|false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = BoolishValueParser::new())]
    ignore_forwarded_host: Option<bool>,
    /// Accept the PROXY protocol from those proxies (true|false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = BoolishValueParser::new())]
    proxy_protocol: Option<bool>,
    /// Write each request to the log of the daemon that serves it (true|false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = BoolishValueParser::new())]
    access_log: Option<bool>,
}

/// Changes the given settings, and prints all settings.
pub(super) async fn run(client: &Client, args: ConfigArgs) -> Result<(), CliError> {
    let mut swarm: Swarm = client.get("/swarm").await?;
    let before = swarm.spec.http.take().unwrap_or_default();
    let settings = args.apply(before.clone())?;

    if settings != before {
        swarm.spec.http = Some(settings.clone());
        client.update_swarm(&swarm, "").await?;
    }

    print(&render(&settings))
}

impl ConfigArgs {
    fn apply(self, mut settings: HttpSettings) -> Result<HttpSettings, CliError> {
        let acme_root = self
            .acme_root
            .as_deref()
            .map(read_certificate)
            .transpose()?;
        let trusted_proxies = self.trusted_proxies.as_deref().map(split_list);

        set(&mut settings.acme.directory, self.acme_directory);
        set(&mut settings.acme.root, acme_root);
        set(&mut settings.acme.email, self.acme_email);
        set(&mut settings.acme.eab_id, self.acme_eab_id);
        set(&mut settings.acme.eab_secret, self.acme_eab_secret);
        set(&mut settings.trusted_proxies, trusted_proxies);
        set(&mut settings.proxy_protocol, self.proxy_protocol);
        set(&mut settings.access_log, self.access_log);
        set(
            &mut settings.ignore_forwarded_host,
            self.ignore_forwarded_host,
        );
        Ok(settings)
    }
}

/// Reads a certificate file. An empty path yields an empty value, which restores the default.
fn read_certificate(path: &str) -> Result<String, CliError> {
    if path.is_empty() {
        return Ok(String::new());
    }
    std::fs::read_to_string(path)
        .map_err(|error| CliError::Failed(format!("failed to read {path}: {error}")))
}

/// Splits a list at commas and whitespace.
fn split_list(list: &str) -> Vec<String> {
    list.replace(',', " ")
        .split_whitespace()
        .map(str::to_owned)
        .collect()
}

fn render(settings: &HttpSettings) -> String {
    let HttpSettings {
        acme,
        trusted_proxies,
        proxy_protocol,
        access_log,
        ignore_forwarded_host,
    } = settings;

    let rows = [
        ["acme-directory", acme.directory()],
        ["acme-root", if acme.root.is_empty() { "" } else { "(set)" }],
        ["acme-email", &acme.email],
        ["acme-eab-id", &acme.eab_id],
        ["acme-eab-secret", &acme.eab_secret],
        ["trusted-proxies", &trusted_proxies.join(",")],
        ["proxy-protocol", &proxy_protocol.to_string()],
        ["access-log", &access_log.to_string()],
        ["ignore-forwarded-host", &ignore_forwarded_host.to_string()],
    ];
    table::render(
        ["SETTING", "VALUE"],
        &rows.map(|row| row.map(str::to_owned)),
    )
}
