//! Debian's registry for a test cluster, with a user and a password.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_tests::http;
use shoal_tests::lab::{Lab, Node, repository};
use shoal_tests::shoal::{Output, run};
use shoal_tests::wait::wait_until;

use crate::intrusion_checks::MARKER;
use crate::{START_WAIT, WAIT};

pub const USER: &str = "user";
/// The marker as a password. Source: `htpasswd -nbBC 5 user MARKER`.
const HTPASSWD: &str = "user:$2y$05$abcdefghijklmnopqrstuu9ZEwID7aZgULQki0slaMW.iAfg4NEdC\n";
const REPOSITORY: &str = "lab/web";
/// Media type of manifests.
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Environment variable that tells the versions of the test image apart.
pub const VERSION: &str = "IMAGE_VERSION";
/// Timeout of a command.
pub const COMMAND_WAIT: Duration = Duration::from_secs(60);

/// A registry on a node's address, without TLS.
pub struct Registry {
    pub address: SocketAddr,
    namespace: PathBuf,
    child: Child,
    directory: tempfile::TempDir,
}

impl Registry {
    /// Starts a registry on the first node, and has all daemons use it without TLS.
    pub fn of_cluster(lab: &Lab) -> Result<Self> {
        Self::of_cluster_with(lab, &[])
    }

    /// Same as [`Registry::of_cluster`], with further flags for the daemons.
    pub fn of_cluster_with(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let registry = Self::start(lab.node(1))?;
        let address = registry.address.to_string();
        let flags: Vec<String> = ["--insecure-registry", &address]
            .iter()
            .chain(flags)
            .map(|flag| (*flag).to_owned())
            .collect();
        for node in lab.nodes() {
            node.stop()?;
            node.start_with(&flags)?;
            node.wait_answers(START_WAIT)?;
            wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
        }
        Ok(registry)
    }

    fn start(node: Node<'_>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let address = SocketAddr::new(node.address(), 5000);
        let file = |name: &str| directory.path().join(name);
        fs::write(file("htpasswd"), HTPASSWD)?;
        let config = json!({
            "version": "0.1",
            "log": {"level": "warn"},
            "storage": {"filesystem": {"rootdirectory": file("data")}},
            "http": {"addr": address.to_string()},
            "auth": {"htpasswd": {"realm": "lab", "path": file("htpasswd")}},
        });
        fs::write(file("config.yml"), config.to_string())?; // all JSON is YAML
        let namespace = node
            .namespace()
            .context("the node has no namespace of its own")?;
        let registry = Self {
            address,
            child: serve(&namespace, directory.path())?,
            namespace,
            directory,
        };
        registry.wait_answers()?;
        Ok(registry)
    }

    fn wait_answers(&self) -> Result<()> {
        wait_until("the registry answers", WAIT, || {
            Ok(self.send("GET", "/v2/", "", &[])?.0 == 200)
        })
        .map(drop)
    }

    pub fn stop(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Removes all images of a registry that is stopped.
    pub fn forget(&self) -> Result<()> {
        Ok(shoal_fs::remove_tree(&self.directory.path().join("data"))?)
    }

    /// Has the registry refuse the password from now on.
    pub fn refuse_password(&self) -> Result<()> {
        Ok(fs::write(
            self.directory.path().join("htpasswd"),
            HTPASSWD.replace(USER, "another"),
        )?)
    }

    /// Undoes what kept users from their images.
    pub fn restore(&mut self) -> Result<()> {
        fs::write(self.directory.path().join("htpasswd"), HTPASSWD)?;
        if self.child.try_wait()?.is_some() {
            self.child = serve(&self.namespace, self.directory.path())?;
        }
        self.wait_answers()
    }

    /// Returns the bytes of all blobs that the registry has sent. Its log has the format of Apache's.
    pub fn sent_bytes(&self) -> Result<u64> {
        let requests = fs::read_to_string(self.directory.path().join("requests"))?;
        let of_blobs = requests
            .lines()
            .filter(|line| line.contains("\"GET /v2/") && line.contains("/blobs/"));
        Ok(of_blobs
            .filter_map(|line| line.split(' ').nth(9)?.parse::<u64>().ok())
            .sum())
    }

    pub fn image(&self, tag: &str) -> String {
        format!("{}/{REPOSITORY}:{tag}", self.address)
    }

    /// Stores a login with this password, and returns the value for `DOCKER_CONFIG`.
    pub fn log_in(&self, password: &str) -> Result<PathBuf> {
        let auth = STANDARD.encode(format!("{USER}:{password}"));
        let config = json!({"auths": {self.address.to_string(): {"auth": auth}}});
        fs::write(
            self.directory.path().join("config.json"),
            config.to_string(),
        )?;
        Ok(self.directory.path().to_owned())
    }

    /// Runs the client on a node, for a user who has logged in at the registry with `password`.
    pub fn shoal(&self, node: Node<'_>, password: &str, args: &[&str]) -> Result<Output> {
        let shoal = node.shoal();
        let mut command = Command::new(&shoal.binary);
        command
            .arg("-H")
            .arg(format!("unix://{}", shoal.socket.display()))
            .args(args);
        run(
            {
                command.env("DOCKER_CONFIG", self.log_in(password)?);
                command
            },
            COMMAND_WAIT,
        )
    }

    /// Pushes the demo image, with a variable for its version, and gives it a tag. Returns its digest.
    pub fn push(&self, tag: &str, version: u8) -> Result<String> {
        self.push_release(tag, version, 0)
    }

    /// Same as [`Registry::push`], with as many bytes in a layer that no other version has.
    pub fn push_release(&self, tag: &str, version: u8, bytes: usize) -> Result<String> {
        let archive = fs::read(repository().join("target/demo/whoami.tar"))?;
        let mut blobs = BTreeMap::new();
        for entry in tar::Archive::new(archive.as_slice()).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.to_string_lossy().into_owned();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            blobs.insert(path, bytes);
        }
        let blob = |path: &str| {
            blobs
                .get(path)
                .with_context(|| format!("the demo image has no {path}"))
        };
        let of_digest = |digest: &Value| {
            blob(&format!(
                "blobs/sha256/{}",
                digest
                    .as_str()
                    .unwrap_or_default()
                    .trim_start_matches("sha256:")
            ))
        };
        let index: Value = serde_json::from_slice(blob("index.json")?)?;
        let mut manifest: Value =
            serde_json::from_slice(of_digest(&index["manifests"][0]["digest"])?)?;
        let mut config: Value = serde_json::from_slice(of_digest(&manifest["config"]["digest"])?)?;
        let layer = of_digest(&manifest["layers"][0]["digest"])?.clone();
        config["config"]["Env"] = json!([format!("{VERSION}={version}")]);
        if bytes > 0 {
            let mut own = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_ustar();
            header.set_size(bytes as u64);
            header.set_mode(0o644);
            own.append_data(&mut header, "release", &*vec![version; bytes])?;
            let own = own.into_inner()?;
            self.upload(&own)?;
            let kind = "application/vnd.oci.image.layer.v1.tar";
            append(&mut config["rootfs"]["diff_ids"], json!(digest(&own)))?;
            append(
                &mut manifest["layers"],
                json!({"mediaType": kind, "digest": digest(&own), "size": own.len()}),
            )?;
        }
        let config = config.to_string().into_bytes();
        manifest["config"]["digest"] = json!(digest(&config));
        manifest["config"]["size"] = json!(config.len());
        self.upload(&layer)?;
        self.upload(&config)?;
        let manifest = manifest.to_string().into_bytes();
        self.put_manifest(tag, &manifest)?;
        Ok(digest(&manifest))
    }

    /// Pushes an image of `scripts/debian-image` and gives it a tag.
    pub fn push_archive(&self, path: &str, tag: &str) -> Result<()> {
        let mut archive = tar::Archive::new(fs::File::open(path)?);
        let mut files = BTreeMap::new();
        for entry in archive.entries()? {
            let mut entry = entry?;
            let name = entry.path()?.to_string_lossy().into_owned();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            files.insert(name, bytes);
        }
        let file = |name: &Value| {
            let name = name
                .as_str()
                .context("the archive's manifest is not one of Docker's")?;
            files
                .get(name)
                .with_context(|| format!("the archive has no {name}"))
        };
        let shown: Value = serde_json::from_slice(file(&json!("manifest.json"))?)?;
        let push = |name: &Value, kind: &str| -> Result<Value> {
            let bytes = file(name)?;
            self.upload(bytes)?;
            let kind = format!("application/vnd.oci.image.{kind}");
            Ok(json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len()}))
        };
        let layers = shown[0]["Layers"]
            .as_array()
            .context("the image has no layers")?;
        let layers: Vec<Value> = layers
            .iter()
            .map(|layer| push(layer, "layer.v1.tar"))
            .collect::<Result<_>>()?;
        let config = push(&shown[0]["Config"], "config.v1+json")?;
        let manifest =
            json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers});
        self.put_manifest(tag, manifest.to_string().as_bytes())
    }

    fn put_manifest(&self, tag: &str, manifest: &[u8]) -> Result<()> {
        let path = format!("/v2/{REPOSITORY}/manifests/{tag}");
        let (status, _) = self.send("PUT", &path, MANIFEST, manifest)?;
        ensure!(status == 201, "status {status} for {path}");
        Ok(())
    }

    fn upload(&self, bytes: &[u8]) -> Result<()> {
        let (status, place) =
            self.send("POST", &format!("/v2/{REPOSITORY}/blobs/uploads/"), "", &[])?;
        ensure!(status == 202, "status {status} for an upload");
        let path = place
            .split_once(&self.address.to_string())
            .map_or(&*place, |(_, path)| path);
        let mark = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{mark}digest={}", digest(bytes));
        let (status, _) = self.send("PUT", &path, "application/octet-stream", bytes)?;
        ensure!(status == 201, "status {status} for a blob");
        Ok(())
    }

    /// Sends a request as the user. Returns the status and the `Location` header.
    fn send(&self, method: &str, path: &str, kind: &str, body: &[u8]) -> Result<(u16, String)> {
        http::in_namespace(Some(&self.namespace), || {
            let mut stream = TcpStream::connect_timeout(&self.address, COMMAND_WAIT)?;
            stream.set_read_timeout(Some(COMMAND_WAIT))?;
            stream.set_write_timeout(Some(COMMAND_WAIT))?;
            let auth = STANDARD.encode(format!("{USER}:{MARKER}"));
            let address = self.address;
            let length = body.len();
            write!(
                stream,
                "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nAuthorization: Basic {auth}\r\n\
                 Content-Type: {kind}\r\nContent-Length: {length}\r\n\r\n"
            )?;
            stream.write_all(body)?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer)?;
            let answer = String::from_utf8_lossy(&answer);
            let status = answer
                .split(' ')
                .nth(1)
                .and_then(|status| status.parse().ok());
            let places = answer.lines().filter_map(|line| line.split_once(": "));
            let place = places
                .filter(|(name, _)| name.eq_ignore_ascii_case("location"))
                .map(|(_, place)| place)
                .next();
            Ok((
                status.context("no status")?,
                place.unwrap_or_default().to_owned(),
            ))
        })
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The registry may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn serve(namespace: &Path, directory: &Path) -> Result<Child> {
    let requests = fs::File::options()
        .create(true)
        .append(true)
        .open(directory.join("requests"))?;
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", namespace.display()))
        .args(["--", "docker-registry", "serve"]);
    command
        .arg(directory.join("config.yml"))
        .stdin(Stdio::null())
        .stdout(requests);
    command
        .spawn()
        .context("run docker-registry (Debian's package docker-registry)")
}

fn append(list: &mut Value, entry: Value) -> Result<()> {
    list.as_array_mut()
        .context("the demo image has no layers")?
        .push(entry);
    Ok(())
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}
