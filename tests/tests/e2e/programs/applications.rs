//! Applications in Compose files of the shape that their manuals give. Each is set up through HTTP, updated by an edit of
//! a mounted file, removed and deployed again, and has to keep its data.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use super::ANSWER_WAIT;
use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, cluster};

/// A project on a cluster.
struct Project<'a> {
    lab: &'a Lab,
    laptop: Laptop,
}

impl Project<'_> {
    /// Deploys the project, which must not lead to a warning.
    fn deploy(&self) -> Result<()> {
        let output = self.laptop.stack_within(&["deploy", "-q"], ANSWER_WAIT)?;
        ensure!(output.code == 0, "{output:?}");
        let mut lines = output.stderr.lines();
        ensure!(lines.all(|line| line.contains(" waits for ")), "{output:?}");
        Ok(())
    }

    fn remove_and_deploy(&self) -> Result<()> {
        self.laptop
            .stack(&["rm", "--detach=false", "app"])?
            .success()?;
        self.deploy()
    }

    /// Sends a request to `PORT/PATH` of the first node, with these options of curl.
    fn curl(&self, target: &str, options: &[&str]) -> Result<String> {
        let namespace = self
            .lab
            .client_namespace()
            .context("no network of clients")?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", namespace.display()));
        command
            .args(["curl", "-fsSg", "--noproxy", "*"])
            .args(options);
        command.arg(format!("http://{}:{target}", self.lab.node(1).address()));
        run(command, WAIT)?.success()
    }

    /// Waits for an answer with all these texts.
    fn expect(&self, target: &str, options: &[&str], texts: &[&str]) -> Result<()> {
        wait_until(&format!("{target} has {texts:?}"), ANSWER_WAIT, || {
            let answer = self.curl(target, options)?;
            ensure!(
                texts.iter().all(|text| answer.contains(text)),
                "{answer:.500}"
            );
            Ok(true)
        })?;
        Ok(())
    }
}

fn with_project(images: &[&str], story: fn(&Project<'_>) -> Result<()>) -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    for image in images {
        cluster.load_packages(image, &[])?;
    }
    let project = Project {
        lab: &cluster,
        laptop: Laptop::new(&cluster, "")?,
    };
    check(&cluster, story(&project))
}

#[test]
#[ignore = "needs root"]
fn wordpress_with_mariadb_keeps_its_site() -> Result<()> {
    with_project(&["wordpress", "mariadb"], wordpress)
}

/// The site's directory has a single file, beside which the image puts all others.
fn wordpress(project: &Project<'_>) -> Result<()> {
    let file = "services:
  wordpress:
    image: shoal/wordpress
    restart: always
    ports: ['8080:80']
    volumes: ['./html:/var/www/html']
    depends_on: {db: {condition: service_healthy}}
  db:
    image: shoal/mariadb
    restart: always
    environment: {MARIADB_DATABASE: site, MARIADB_USER: site, MARIADB_PASSWORD: herring}
    volumes: ['db:/var/lib/mysql']
volumes: {db: }";
    let settings = |home: &str| {
        format!(
            "<?php
define('DB_HOST', 'db'); define('DB_NAME', 'site'); define('DB_USER', 'site'); define('DB_PASSWORD', 'herring');
define('WP_HOME', 'http://{home}'); define('WP_HTTP_BLOCK_EXTERNAL', true); define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';"
        )
    };
    project.laptop.write("compose.yml", file)?;
    project
        .laptop
        .write("html/wp-config.php", &settings("localhost"))?;
    project.deploy()?;
    project.expect("8080/wp-admin/install.php", &[], &["WordPress"])?;
    let form = "weblog_title=Fishmonger&user_name=ann&admin_password=sprat&admin_password2=sprat&pw_weak=1&\
                admin_email=ann@example.com&blog_public=0";
    project.curl("8080/wp-admin/install.php?step=2", &["--data", form])?;
    project
        .laptop
        .expect("wordpress", "echo a picture >wp-content/upload.txt", "")?;

    project
        .laptop
        .write("html/wp-config.php", &settings("new.localhost"))?;
    project.laptop.write(
        "compose.yml",
        &file.replace("MARIADB_USER", "TZ: UTC, MARIADB_USER"),
    )?;
    for step in [Project::deploy, Project::remove_and_deploy] {
        step(project)?;
        project.expect("8080/?rest_route=/", &[], &["Fishmonger", "new.localhost"])?;
        project.expect("8080/wp-content/upload.txt", &[], &["a picture"])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn radicale_keeps_its_calendar() -> Result<()> {
    with_project(&["radicale"], radicale)
}

fn radicale(project: &Project<'_>) -> Result<()> {
    let file = "services:
  radicale:
    image: shoal/radicale
    restart: unless-stopped
    init: true
    read_only: true
    ports: ['5232:5232']
    volumes: ['./config:/etc/radicale:ro', './data:/var/lib/radicale']";
    let settings = "[auth]\ntype = htpasswd\nhtpasswd_filename = /etc/radicale/users\nhtpasswd_encryption = plain\n";
    let calendar = "BEGIN:VCALENDAR\nVERSION:2.0\nBEGIN:VEVENT\nUID:1\nDTSTART:20300101T100000Z\nSUMMARY:Fish market\n\
                    END:VEVENT\nEND:VCALENDAR\n";
    project.laptop.write("compose.yml", file)?;
    project.laptop.write("config/config", settings)?;
    project.laptop.write("config/users", "ann:sprat\n")?;
    project.deploy()?;
    project.expect("5232/.web/", &[], &["Radicale"])?;
    let put = [
        "-u",
        "ann:sprat",
        "-X",
        "PUT",
        "-H",
        "Content-Type: text/calendar",
        "--data-binary",
        calendar,
    ];
    project.curl("5232/ann/work/", &put)?;

    project.laptop.write("config/users", "ann:herring\n")?;
    for step in [Project::deploy, Project::remove_and_deploy] {
        step(project)?;
        project.expect("5232/ann/work/", &["-u", "ann:herring"], &["Fish market"])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn prometheus_with_alertmanager_keeps_its_series_and_silences() -> Result<()> {
    with_project(&["prometheus", "alertmanager"], prometheus)
}

fn prometheus(project: &Project<'_>) -> Result<()> {
    let file = "services:
  prometheus:
    image: shoal/prometheus
    restart: unless-stopped
    ports: ['9090:9090']
    volumes: ['./prometheus:/etc/prometheus', 'series:/prometheus']
  alertmanager:
    image: shoal/alertmanager
    restart: unless-stopped
    ports: ['9093:9093']
    volumes: ['./alertmanager.yml:/etc/prometheus/alertmanager.yml', 'silences:/alertmanager']
volumes: {series: , silences: }";
    let write_settings = |name: &str| {
        let job = format!(
            "{{job_name: {name}, scrape_interval: 1s, static_configs: [targets: ['app-alertmanager-1:9093']]}}"
        );
        project.laptop.write(
            "prometheus/prometheus.yml",
            &format!("scrape_configs: [{job}]"),
        )?;
        project.laptop.write(
            "alertmanager.yml",
            &format!("route: {{receiver: {name}}}\nreceivers: [name: {name}]"),
        )
    };
    let silence = r#"{"matchers": [{"name": "a", "value": "b", "isRegex": false}], "createdBy": "ann",
        "comment": "Fish market", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"}"#;
    let scraped = "9090/api/v1/query?query=max_over_time(up[1h])==1";
    project.laptop.write("compose.yml", file)?;
    write_settings("first")?;
    project.deploy()?;
    project.expect(scraped, &[], &["first"])?;
    project.curl(
        "9093/api/v2/silences",
        &["-H", "Content-Type: application/json", "--data", silence],
    )?;

    write_settings("second")?;
    for step in [Project::deploy, Project::remove_and_deploy] {
        step(project)?;
        project.expect(scraped, &[], &["first", "second"])?;
        project.expect("9093/api/v2/receivers", &[], &["second"])?;
        project.expect("9093/api/v2/silences", &[], &["Fish market"])?;
    }
    Ok(())
}
