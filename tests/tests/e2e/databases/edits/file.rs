//! The Compose file of a database, and the edits that people make to it.

use std::path::Path;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use shoal_tests::database::PATHS;

/// Two versions of one image. The second declares `/data` as a volume.
pub(super) const PLAIN_IMAGE: &str = "shoal/databases:latest";
pub(super) const DECLARING_IMAGE: &str = "shoal/databases:declaring";

/// What a file mounts for the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Named(&'static str),
    PerSlot,
    Anonymous,
    /// Nothing: the image declares a volume.
    OfImage,
    /// A directory beside the file.
    Relative,
    /// A directory of the nodes.
    Host(&'static str),
}

const STORAGES: [Storage; 8] = [
    Storage::Named("one"),
    Storage::Named("two"),
    Storage::PerSlot,
    Storage::Anonymous,
    Storage::OfImage,
    Storage::Relative,
    Storage::Host("a"),
    Storage::Host("b"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct File {
    pub(super) service: &'static str,
    pub(super) storage: Storage,
    /// The path of the mount, at which the program looks too.
    pub(super) target: &'static str,
    pub(super) declares_volume: bool,
    pub(super) starts_first: bool,
    pub(super) replicas: u32,
    pub(super) is_global: bool,
    pub(super) node: Option<usize>,
    pub(super) version: u32,
}

impl File {
    pub(super) fn new(storage: Storage) -> Self {
        Self {
            service: "db",
            storage,
            target: "/data",
            declares_volume: storage == Storage::OfImage,
            starts_first: false,
            replicas: 1,
            is_global: false,
            node: None,
            version: 1,
        }
    }

    pub(super) fn draw(random: &mut StdRng) -> Self {
        Self::new(other(&STORAGES, Storage::Host(""), random))
    }

    /// Returns the file after one edit.
    pub(super) fn edited(&self, random: &mut StdRng) -> Self {
        let mut next = self.clone();
        next.version += 1;
        match random.random_range(0..13) {
            0..=2 => next.service = other(&["db", "pg", "main"], self.service, random),
            3..=6 => next.storage = other(&STORAGES, self.storage, random),
            7 => next.target = other(&["/data", "/srv/data"], self.target, random),
            8 => next.starts_first ^= true,
            9 => next.replicas = 3 - self.replicas,
            10 => next.node = other(&[None, Some(1), Some(2), Some(3)], self.node, random),
            11 => next.declares_volume ^= true,
            _ if random.random_bool(0.3) => next.is_global = true,
            _ => {}
        }

        if next.storage == Storage::OfImage {
            // Without a mount, another target would change only a setting of the program, which shoal cannot interpret.
            next.target = "/data";
            next.declares_volume |= self.storage != Storage::OfImage;
        }
        next
    }

    /// Returns the YAML. `hosts` has the directories of the nodes, and `program` is the argument of the server's script.
    pub(super) fn render(&self, stack: &str, hosts: &Path, program: &str) -> String {
        let Self {
            service,
            target,
            version,
            ..
        } = self;
        let mount = match self.storage {
            Storage::Named(name) => format!("'{name}:{target}'"),
            Storage::PerSlot => format!("'slot:{target}'"),
            Storage::Anonymous => (*target).to_owned(),
            Storage::OfImage => String::new(),
            Storage::Relative => format!("'./files:{target}'"),
            Storage::Host(name) => format!("'{}:{target}'", hosts.join(name).display()),
        };
        let image = if self.declares_volume {
            DECLARING_IMAGE
        } else {
            PLAIN_IMAGE
        };
        let order = if self.starts_first {
            "start-first"
        } else {
            "stop-first"
        };
        let mode = if self.is_global {
            "mode: global".to_owned()
        } else if self.replicas > 1 {
            let sharing = match self.storage {
                Storage::Named(_) | Storage::Relative => "shared",
                Storage::PerSlot | Storage::Anonymous | Storage::OfImage | Storage::Host(_) => {
                    "per-replica"
                }
            };
            format!(
                "replicas: {}\n      labels: {{shoal.volumes: {sharing}}}",
                self.replicas
            )
        } else {
            format!("replicas: {}", self.replicas)
        };
        let constraint = self
            .node
            .map_or_else(String::new, |node| format!("node.hostname==n{node}"));

        format!(
            "services:
  {service}:
    image: {image}
    command: [sh, /server, {program}]
    configs: [server, {{source: flock, target: /bin/flock, mode: 0555}}]
    stop_signal: SIGINT
    environment: ['{PATHS}', DATA={target}, VERSION={version}]
    volumes: [{mount}]
    deploy:
      {mode}
      placement: {{constraints: [{constraint}]}}
      update_config: {{order: {order}, monitor: 1s}}
      rollback_config: {{order: {order}, monitor: 1s}}
configs: {{server: {{file: ./server.sh}}, flock: {{file: ./flock}}}}
volumes: {{one: , two: , slot: {{name: '{stack}_slot-{{{{.Task.Slot}}}}'}}}}
"
        )
    }
}

/// Draws one of `all` that is not `current`.
fn other<T: Copy + PartialEq>(all: &[T], current: T, random: &mut StdRng) -> T {
    let others: Vec<T> = all.iter().copied().filter(|it| *it != current).collect();
    *others.choose(random).expect("there are several")
}
