//! The table of shoal's labels. `docs/labels.md` shows it, and a test keeps that page and the sources in sync with it.
//!
//! A new label is a row of [`ALL`]. If code reads it through its row, the row also gets a constant.

use super::ValueType::{Choice, Duration, DurationBetween, Internal, RateFrom, Text};
use super::{Label, Place, ValueType};

/// See [`crate::spec::node_loss`].
pub const ON_NODE_LOSS: Label = service(
    "shoal.on-node-loss",
    Choice(&["reschedule", "wait", "promote"]),
    "what its tasks do [when their node is lost](services.md#when-a-node-is-lost)",
)
.with_flag("--on-node-loss");

/// See [`crate::spec::node_loss`].
pub const PATIENCE: Label = service(
    "shoal.patience",
    Duration,
    "the grace period for which its tasks wait for a lost node",
)
.with_flag("--patience");

/// See [`crate::spec::node_loss`].
pub const NODE: Label = service(
    "shoal.node",
    Text("a node's name or ID"),
    "the node on which an update starts its tasks, unless their data is elsewhere",
);

/// See [`crate::spec::volume_sharing`].
pub const VOLUMES: Label = service(
    "shoal.volumes",
    Choice(&["shared", "per-replica"]),
    "whether its replicas [share their volumes](services.md#mount-files)",
);

/// See [`crate::spec::image_volumes`].
pub const IMAGE_VOLUMES: Label = service(
    "shoal.image-volumes",
    Choice(&["keep", "discard"]),
    "whether its first replica keeps the [volumes that its image declares](stacks.md#volumes-of-an-image)",
);

/// See [`crate::spec::data`].
pub const REPLACES: Label = service(
    "shoal.replaces",
    Text("comma-separated service names"),
    "the services that [never write to its data at the same time](databases.md#one-writer-at-a-time)",
);

/// See [`crate::spec::image_volumes::Owner`].
pub const DATA_OF: Label = internal(
    "shoal.stack.data-of",
    Place::Service,
    "the service after which its anonymous volumes and those of its image are named",
);

/// See [`crate::spec::discovery`].
pub const DISCOVERY: Label = service(
    "shoal.discovery",
    Choice(&["compose", "swarm"]),
    "whether [service discovery behaves as with Compose](stacks.md#service-discovery)",
);

/// See [`crate::spec::guard`].
pub const UPDATE: Label = service(
    "shoal.update",
    Choice(&["auto", "guarded", "swarm"]),
    "how [a release](deployments.md#change-the-rules) updates it",
);

/// See [`crate::spec::guard`]. A node needs a minute to report that a task does not listen.
pub const UPDATE_START_TIMEOUT: Label = service(
    "shoal.update.start-timeout",
    DurationBetween("1m", "24h"),
    "timeout for a new task to listen, and then again to respond; by default twice what its predecessor needed, and at least 90s",
);

/// See [`crate::spec::guard`].
pub const IMPLIED_ORDER: Label = internal(
    "shoal.stack.implied-order",
    Place::Service,
    "its file does not ask for `start-first`, so a task is stopped first if its successor does not fit; `only` if it asks for the guard",
);

/// See [`crate::spec::guard`].
pub const IMPLIED_PARALLELISM: Label = internal(
    "shoal.stack.implied-parallelism",
    Place::Service,
    "its file does not set the pace of updates, so they start one extra task per node",
);

/// See [`crate::spec::ServiceSpec::has_implied_restart`].
pub const IMPLIED_RESTART: Label = internal(
    "shoal.stack.implied-restart",
    Place::Service,
    "its file has no `restart`, so an exit with 0 is final until a task has listened or run for 30 s",
);

/// See [`crate::spec::ServiceSpec::is_migration`].
pub const MIGRATION: Label = internal(
    "shoal.stack.migration",
    Place::Service,
    "another service waits for it to complete, so its task is neither moved nor started again",
);

/// Marks a secret that was made from a mounted file.
pub const SOURCE: Label = internal(
    "shoal.stack.source",
    Place::File,
    "the path in a Compose file that it represents; volumes have it too",
);

/// Names the first version of a secret or config.
pub const VERSION_OF: Label = internal(
    "shoal.stack.version-of",
    Place::File,
    "the name of which it is a version",
);

/// See [`crate::spec::standby`].
pub const STANDBY: Label = service(
    "shoal.standby",
    DurationBetween("1s", "168h"),
    "interval between replication cycles of a [standby copy](standby.md) of its volumes",
)
.with_flag("--standby");

/// See [`crate::spec::standby`].
pub const STANDBY_MAX_PAUSE: Label = service(
    "shoal.standby.max-pause",
    DurationBetween("1ms", "1m"),
    "longest time for which a replication cycle freezes the writers; 1s by default",
);

/// See [`crate::spec::standby`]. At a lower rate the standby would time out between two frames.
pub const STANDBY_MAX_RATE: Label = service(
    "shoal.standby.max-rate",
    RateFrom("64k"),
    "bandwidth limit of a replication cycle, after compression; 32m by default",
);

/// See [`crate::spec::schedule`].
pub const SCHEDULE: Label = service(
    "shoal.schedule",
    Text("a cron expression"),
    "the [times](schedules.md) at which a job runs",
)
.with_flag("--schedule");

/// See [`crate::spec::schedule`].
pub const SCHEDULE_ZONE: Label = service(
    "shoal.schedule.zone",
    Text("an IANA time zone"),
    "the time zone of the schedule; UTC by default",
)
.with_flag("--schedule-zone");

/// See [`crate::spec::schedule`].
pub const SCHEDULE_TIMEOUT: Label = service(
    "shoal.schedule.timeout",
    Duration,
    "time after which a run is stopped and counts as failed; 12h by default, 0s for no limit",
)
.with_flag("--schedule-timeout");

/// See [`crate::spec::schedule`].
pub const SCHEDULE_DEADLINE: Label = service(
    "shoal.schedule.deadline",
    Duration,
    "how late a run may start; 6h by default, 0s for no limit",
)
.with_flag("--schedule-deadline");

/// See [`crate::spec::schedule`].
pub const ON: Label = service(
    "shoal.on",
    Choice(&["front-doors", "dns-challenge"]),
    "runs a job whenever [the healthy ingress nodes change](https.md#keep-dns-up-to-date), or \
     [a certificate needs a DNS record](https.md#wildcards-and-internal-names)",
);

/// See [`crate::spec::rebalance`].
pub const REBALANCE: Label = service(
    "shoal.rebalance",
    Choice(&["auto", "off"]),
    "whether its replicas are [rebalanced](operations.md#rebalance-replicas) automatically",
);

/// All labels, in the order of the reference page.
pub const ALL: &[Label] = &[
    ON_NODE_LOSS,
    PATIENCE,
    NODE,
    VOLUMES,
    IMAGE_VOLUMES,
    REPLACES,
    DISCOVERY,
    UPDATE,
    UPDATE_START_TIMEOUT,
    STANDBY,
    STANDBY_MAX_PAUSE,
    STANDBY_MAX_RATE,
    SCHEDULE,
    SCHEDULE_ZONE,
    SCHEDULE_TIMEOUT,
    SCHEDULE_DEADLINE,
    ON,
    REBALANCE,
    service(
        "shoal.http.PORT",
        Text("comma-separated host names"),
        "the [routes](https.md#routes) to that port of its containers",
    ),
    service(
        "shoal.http.PORT.tls",
        Text("auto, dns, wildcard, internal, secret:NAME or off"),
        "the source of their certificates; auto by default",
    ),
    service(
        "shoal.http.PORT.protocol",
        Choice(&["http", "h2c", "https"]),
        "the protocol that the containers use; http by default",
    ),
    service(
        "shoal.http.PORT.timeout",
        Duration,
        "time to wait for a response to start, after which the client gets 504; 60s by default",
    ),
    service(
        "shoal.http.PORT.hsts",
        Duration,
        "`max-age` of `Strict-Transport-Security`, such as 8760h; no header by default",
    ),
    service(
        "shoal.http.PORT.sticky",
        Choice(&["cookie", "off"]),
        "whether a cookie pins each browser to one task; off by default",
    ),
    service(
        "shoal.http.PORT.canonical",
        Text("a host name"),
        "the host name to which the others redirect with 308",
    ),
    service(
        "shoal.http.PORT.strip-prefix",
        Choice(&["true", "false"]),
        "whether tasks get the path without the route's prefix; false by default",
    ),
    service(
        "shoal.http.PORT.check",
        Text("a path"),
        "the path by which [a release](deployments.md) is judged, as its tasks see it; the route's root by default",
    ),
    service(
        "shoal.http.PORT.allow",
        Text("comma-separated addresses and networks"),
        "the only clients that [may visit](https.md#private-routes) these routes",
    ),
    service(
        "shoal.http.PORT.users",
        Text("the name of a secret"),
        "the users who [may visit](https.md#private-routes) these routes, as `htpasswd -B` writes them",
    ),
    service(
        "shoal.http.PORT.error-page",
        Text("the name of a config"),
        "the [page](https.md#error-page-and-maintenance) that visitors get when no task responds",
    ),
    service(
        "shoal.publish.PORT",
        Text("an IP address"),
        "the only address on which nodes open that [published port](services.md#publish-a-port)",
    ),
    service(
        "shoal.proxy.PORT",
        Choice(&["v1", "v2"]),
        "the version of the PROXY protocol that tells tasks their client's address",
    ),
    service(
        "shoal.connections.PORT",
        Text("a number, at least 1"),
        "maximum number of concurrent connections that each node forwards",
    ),
    row(
        "shoal.stdin-once",
        Place::Container,
        Choice(&["true"]),
        "closes its stdin when the first attached client closes its own",
    ),
    row(
        "shoal.await-client",
        Place::Container,
        Choice(&["true"]),
        "holds back its output until a client attaches",
    ),
    row(
        "shoal.front-door",
        Place::Node,
        Choice(&["true", "false"]),
        "whether it [serves routes](https.md#choose-the-ingress-nodes)",
    ),
    row(
        "shoal.public-address",
        Place::Node,
        Text("comma-separated IP addresses"),
        "[the addresses at which visitors reach it](https.md#keep-dns-up-to-date)",
    ),
    row(
        "shoal.encryption",
        Place::Network,
        Choice(&["on", "off"]),
        "as a driver option: whether its packets are [encrypted](networks.md#turn-encryption-off-on-a-trusted-lan)",
    ),
    internal(
        "shoal.stack.node",
        Place::Service,
        "the node that has its directories, or whose network it shares",
    ),
    internal("shoal.cluster.id", Place::Container, "its cluster"),
    internal("shoal.node.id", Place::Container, "its node"),
    internal("shoal.task.slot", Place::Container, "its slot"),
    internal(
        "shoal.task.networks",
        Place::Container,
        "its networks and addresses",
    ),
    internal(
        "shoal.task.outside",
        Place::Container,
        "its address for outbound traffic",
    ),
    internal(
        "shoal.drained",
        Place::Node,
        "its availability before it drained itself",
    ),
    DATA_OF,
    IMPLIED_ORDER,
    IMPLIED_PARALLELISM,
    IMPLIED_RESTART,
    MIGRATION,
    internal(
        "shoal.network.id",
        Place::Network,
        "the overlay network that an engine's bridge carries",
    ),
    internal(
        "shoal.set-aside",
        Place::Volume,
        "its name before it was set aside",
    ),
    internal(
        "shoal.standby-copy",
        Place::Volume,
        "the volume of which it is a copy",
    ),
    SOURCE,
    internal(
        "shoal.stack.files",
        Place::File,
        "the archive of which it is a part; the volumes that get its files have it too",
    ),
    VERSION_OF,
];

const fn row(name: &'static str, place: Place, value: ValueType, meaning: &'static str) -> Label {
    Label {
        name,
        place,
        value,
        flag: None,
        meaning,
    }
}

const fn service(name: &'static str, value: ValueType, meaning: &'static str) -> Label {
    row(name, Place::Service, value, meaning)
}

const fn internal(name: &'static str, place: Place, meaning: &'static str) -> Label {
    row(name, place, Internal, meaning)
}

impl Label {
    const fn with_flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }
}
