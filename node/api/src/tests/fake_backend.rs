//! How the fake node answers the calls of the API.

use sha2::{Digest, Sha256};
use shoal_protocol::http::{CheckRequest, CheckResult, NodeRequests};

use super::*;

impl SystemBackend for FakeBackend {
    fn node_status(&self) -> NodeStatus {
        status_of("n1")
    }

    fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    fn waiting_for(&self) -> Option<String> {
        self.waiting_for.clone()
    }

    fn disk_space(&self) -> Option<shoal_protocol::docker_api::DiskSpace> {
        None
    }

    fn events(&self) -> Arc<EventBus> {
        self.events.clone()
    }

    fn now(&self) -> WallTime {
        NOW
    }
}

#[async_trait]
impl SnapshotBackend for FakeBackend {
    async fn snapshot(&self, want: SnapshotQuery) -> Result<Snapshot, ApiError> {
        if !self.in_cluster && self.initialized.lock().is_empty() {
            return Err(ApiError::not_in_cluster());
        }
        let store = self.store.lock();
        let state = |node| self.state(node);
        Ok(Source {
            store: &store,
            me: ME,
            role: self.role,
            leader: Some(ME),
            rotating: false,
            state: &state,
        }
        .snapshot(&want))
    }

    async fn watch_changes(&self) -> Result<watch::Receiver<()>, ApiError> {
        Ok(watch::channel(()).1)
    }

    async fn status(&self) -> Result<StatusReport, ApiError> {
        let nodes = [ME, OTHER].map(|id| NodeFacts {
            id,
            state: self.state(id),
            status: self.store.lock().node_status(id).cloned(),
            digest: Some(1),
            link: None,
        });
        let facts = StatusFacts {
            cluster: Some(ClusterId(5)),
            me: ME,
            quorum: true,
            voters: VoterSet::default(),
            leases: vec![LeaseFacts {
                lease: LeaseId::CATALOG,
                holder: Some((ME, 1)),
                expires_in: None,
            }],
            nodes: nodes.to_vec(),
            level: Level::CURRENT,
            quarantined: 0,
            failures: Vec::new(),
            notes: Vec::new(),
            certificate: Validity {
                expires: WallTime(u64::MAX),
                lifetime: std::time::Duration::MAX,
            },
            now: WallTime(0),
        };
        Ok(facts.report())
    }
}

#[async_trait]
impl ProxyBackend for FakeBackend {
    fn engine(&self) -> Option<Arc<DockerProxy>> {
        self.engine.clone()
    }

    async fn forward(&self, node: NodeId, request: Request) -> Result<Response, ApiError> {
        if request.uri().path() == "/shoal/problems" {
            return Ok(r#"[{"Key": "local/disk", "Message": "its disk is full"}]"#.into_response());
        }

        assert_eq!(node, OTHER);
        if request.uri().path().contains("/exec") {
            self.peer_requests.lock().push(format!(
                "{} {}",
                request.method(),
                request.uri().path()
            ));
            return Ok("[{}]".into_response());
        }
        if request.method() == Method::POST {
            let bytes = request.into_body().collect().await.unwrap().to_bytes();
            self.loaded.lock().push(bytes.to_vec());
            return Ok("{\"stream\":\"Loaded image: lab/web:1\\n\"}\n".into_response());
        }
        if request.uri().path() == "/shoal/networks/check" {
            return Ok(format!(
                "[{{\"Error\":\"asked for {}\"}}]",
                request.uri().query().unwrap()
            )
            .into_response());
        }
        if request.uri().path() == "/shoal/tagged" {
            return Ok("[{}]".into_response());
        }
        if request.uri().path() == "/shoal/stats" {
            return Ok(r#"[{"Tasks": [{"Name": "web.2"}]}]"#.into_response());
        }
        assert!(request.uri().path().ends_with("/logs"), "{}", request.uri());
        assert!(request.headers().contains_key("x-shoal-forwarded"));
        self.peer_requests
            .lock()
            .push(request.uri().query().unwrap_or_default().to_owned());
        let remote = Body::from(frames::frame(
            LogStream::Stdout,
            &[b"1970-01-01T00:00:00.000000000Z far \n"],
        ));
        let response = self.peer_responses.lock().pop_front();
        response
            .unwrap_or(Ok(remote))
            .map(IntoResponse::into_response)
    }
}

#[async_trait]
impl SwarmBackend for FakeBackend {
    async fn write(&self, write: Write) -> Result<Written, WriteError> {
        if let Some(error) = self.write_error.lock().clone() {
            return Err(error);
        }
        let mut store = self.store.lock();
        let mut warnings = Vec::new();
        let index = match &write {
            Write::CreateService { id, spec, .. } => {
                service(&mut store, *id, spec, 1);
                1
            }
            Write::UpdateService {
                id,
                version,
                spec,
                rollback,
                ..
            } => {
                service(
                    &mut store,
                    *id,
                    if *rollback { SPEC } else { spec },
                    version + 1,
                );
                version + 1
            }
            Write::CreateObject { .. }
            | Write::UpdateObject { .. }
            | Write::RemoveObject { .. } => {
                let at = write_rules::WriteVersion {
                    index: store.last_index() + 1,
                    wall: WallTime(7_000_000_000),
                };
                let decision = write_rules::plan_write(&write, &store, |_| false, at)?;
                for (key, value) in decision.changes {
                    let stamp = Stamp {
                        lineage: 0,
                        epoch: 1,
                        seq: store.stamp(&key).map_or(1, |stamp| stamp.seq + 1),
                    };
                    store.put(key, stamp, ME, value.as_ref()).unwrap();
                }
                warnings = decision.written.warnings;
                decision.written.index
            }
            _ => 0,
        };
        self.writes.lock().push(write);
        Ok(Written { index, warnings })
    }

    async fn seal(&self, _: Purpose, data: Zeroizing<Vec<u8>>) -> Result<Sealed, WriteError> {
        // This stands in for encryption: enough to see that it was applied.
        let hidden: Vec<u8> = data.iter().map(|byte| byte ^ 0x55).collect();
        Ok(Sealed {
            key_generation: 1,
            data: [&[0; object::SEAL_BYTES], hidden.as_slice()].concat(),
        })
    }

    async fn secret_has_digest(&self, id: ObjectId, digest: [u8; 32]) -> Result<bool, WriteError> {
        let stored = self
            .store
            .lock()
            .object_with_data(Kind::Secret, id)
            .unwrap()
            .data;
        let plain = Vec::from_iter(stored[object::SEAL_BYTES..].iter().map(|byte| byte ^ 0x55));
        Ok(Sha256::digest(plain)[..] == digest)
    }

    async fn init(&self, options: InitOptions) -> Result<(), ApiError> {
        self.initialized.lock().push(options);
        Ok(())
    }

    async fn join(&self, options: JoinOptions) -> Result<(), ApiError> {
        self.joined.lock().push(options);
        Ok(())
    }

    async fn leave(&self, _: bool) -> Result<(), ApiError> {
        Ok(())
    }

    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError> {
        match Some(key) == self.lock {
            true => Ok(()),
            false => Err(ApiError::new(
                StatusCode::UNAUTHORIZED,
                "swarm could not be unlocked: invalid key provided",
            )),
        }
    }

    async fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        let is_on = self.store.lock().cluster().unwrap().settings.auto_lock;
        Ok(is_on.then(|| Zeroizing::new("SWMKEY-1-x".to_owned())))
    }

    async fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(JoinTokens {
            worker: "SWMTKN-1-w".to_owned(),
            manager: "SWMTKN-1-m".to_owned(),
        })
    }

    async fn rotate(&self, what: ClusterUpdate, version: u64) -> Result<Written, WriteError> {
        assert_eq!(version, 3);
        self.rotations.lock().push(what);
        Ok(Written {
            index: 4,
            warnings: Vec::new(),
        })
    }
}

#[async_trait]
impl LocalBackend for FakeBackend {
    async fn inventory(&self) -> Result<Arc<dyn Inventory>, ApiError> {
        self.inventory
            .clone()
            .ok_or_else(|| ApiError::unsupported("inspecting containers"))
    }

    async fn container_manager(&self) -> Result<Arc<dyn ContainerManager>, ApiError> {
        Err(ApiError::unsupported(
            "managing containers with this node's driver",
        ))
    }

    async fn execute(&self, task: TaskId, _: &Program) -> Result<ExecProcess, DriverError> {
        Err(DriverError::NoSuchTask(task))
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        Ok(local::stats::task_stats(task))
    }

    async fn processes(&self, _: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        let rows = vec![vec!["7".to_owned(), ps_args.to_owned()]];
        Ok(Processes {
            titles: vec!["PID".to_owned(), "CMD".to_owned()],
            rows,
        })
    }

    async fn remove_container(&self, _: TaskId) -> Result<(), DriverError> {
        Ok(())
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        let image = ImageInfo {
            id: "sha256:6d".to_owned(),
            tags: vec!["lab/web:1".to_owned()],
            digests: Vec::new(),
            size: 5,
            created: WallTime(7_000_000_000),
        };
        Ok(vec![image])
    }

    async fn load_image(
        &self,
        mut archive: Box<dyn AsyncRead + Send + Unpin>,
    ) -> Result<Vec<String>, DriverError> {
        let mut bytes = vec![0; 4];
        let read = archive.read_exact(&mut bytes).await;
        read.map_err(|error| DriverError::Invalid(error.to_string()))?;
        if bytes == b"full" {
            return Err(DriverError::Full {
                path: "/data".into(),
            });
        }
        archive
            .read_to_end(&mut bytes)
            .await
            .map_err(|error| DriverError::Invalid(error.to_string()))?;
        self.loaded.lock().push(bytes);
        Ok(vec!["lab/web:1".to_owned()])
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        match image {
            "shoal/whoami:latest" => {
                let deleted = force.then(|| "sha256:6d".to_owned());
                Ok(RemovedImage {
                    untagged: vec![image.to_owned()],
                    deleted,
                })
            }
            "sha256:6d" => Err(DriverError::Refused("a container uses it".to_owned())),
            "sha256:7e" => Ok(RemovedImage {
                untagged: vec!["lab/web:2".to_owned()],
                deleted: Some(image.to_owned()),
            }),
            _ => Err(DriverError::NoSuchImage {
                image: image.to_owned(),
                node: "n1".to_owned(),
            }),
        }
    }

    async fn volumes(&self) -> Result<Arc<dyn Volumes>, ApiError> {
        Ok(self.inventory().await?)
    }

    async fn reserve_addresses(
        &self,
        networks: BTreeSet<ObjectId>,
    ) -> Result<AddressReservation, ApiError> {
        let attachment = |network: ObjectId| {
            let name = self
                .store
                .lock()
                .object(Kind::Network, network)
                .unwrap()
                .name
                .clone();
            let subnet = "10.0.1.0/24".parse().unwrap();
            let address = Ipv4Addr::new(10, 0, 1, 9);
            let gateway = Ipv4Addr::new(10, 0, 1, 1);
            let [engine_name, _] = engine_names(network, &name, subnet);
            (
                Attachment {
                    network,
                    name,
                    address,
                    subnet,
                    gateway,
                    ipv6: None,
                    mtu: 1420,
                    is_internal: false,
                },
                engine_name,
            )
        };
        let id = TaskId(self.reserved.fetch_add(1, Ordering::SeqCst).into());
        Ok(AddressReservation {
            id,
            node: ME,
            attachments: networks.into_iter().map(attachment).collect(),
        })
    }

    async fn release_addresses(&self, _: TaskId) {
        self.reserved.fetch_sub(1, Ordering::SeqCst);
    }
}

#[async_trait]
impl LogsBackend for FakeBackend {
    async fn logs(&self, task: TaskId, _: LogQuery) -> Result<LogLines, DriverError> {
        self.logs_read.lock().push(task);
        Ok(stream::iter([
            line("hello\n", LogStream::Stdout),
            line("oops\n", LogStream::Stderr),
        ])
        .boxed())
    }

    async fn failed_check(&self, _: TaskId) -> Option<shoal_containers::driver::FailedCheck> {
        None
    }

    fn log_archive(&self) -> Arc<LogArchive> {
        let policy = shoal_control::storage::log_retention::Policy {
            age_max: None,
            bytes_max: 0,
        };
        LogArchive::open("/nonexistent".as_ref(), policy)
    }

    fn workers_read_all_logs(&self) -> bool {
        false
    }
}

#[async_trait]
impl ShoalBackend for FakeBackend {
    async fn route_requests(&self, _: &str, _: Option<u64>) -> Result<NodeRequests, ApiError> {
        Ok(NodeRequests::default())
    }

    async fn lacks_quorum(&self) -> bool {
        false
    }

    async fn check_route_secrets(&self, _: &[HttpRoute]) -> Result<(), ApiError> {
        Ok(())
    }

    async fn check_route(&self, _: &CheckRequest) -> Result<Option<CheckResult>, ApiError> {
        Ok(None)
    }

    async fn private_root(&self) -> Result<Option<String>, ApiError> {
        Ok(None)
    }

    async fn renew_certificates(&self, _: RenewRequest) -> Result<(), ApiError> {
        Err(ApiError::not_manager())
    }

    async fn recover(&self) -> Result<Vec<String>, ApiError> {
        Err(ApiError::invalid("a majority answers"))
    }

    async fn rebalance_status(
        &self,
        _: ServiceId,
    ) -> Result<shoal_protocol::docker_api::RebalanceStatus, ApiError> {
        Err(ApiError::unsupported("rebalancing"))
    }

    async fn service_states(
        &self,
        _: Option<String>,
        _: Option<ServiceId>,
    ) -> Result<shoal_protocol::docker_api::ServiceStates, ApiError> {
        Err(ApiError::unsupported("the state of a release"))
    }

    async fn stack(&self, name: String) -> Result<shoal_protocol::stack::StoredStack, ApiError> {
        Ok(shoal_control::state::stacks::read(
            &self.store.lock(),
            &name,
        ))
    }

    async fn stack_releases(
        &self,
        stack: String,
    ) -> Result<shoal_protocol::docker_api::StackReleases, ApiError> {
        Ok(shoal_control::scheduling::releases::of_stack(
            &self.store.lock(),
            &stack,
            true,
        ))
    }

    async fn backup(&self) -> Result<Backup, ApiError> {
        let store = self.store.lock();
        let records = store.keys().filter_map(|key| store.record(key)).collect();
        let key = ManagerKey::generate().unwrap();
        Ok(Backup {
            created: NOW,
            key,
            applied: Default::default(),
            records,
        })
    }

    async fn restore(
        &self,
        backup: Backup,
        availability: Availability,
        force: bool,
    ) -> Result<(), ApiError> {
        self.restored
            .lock()
            .push((backup.records.len(), availability, force));
        Ok(())
    }

    async fn neighbours(&self) -> Result<Vec<NodeId>, ApiError> {
        Ok(vec![OTHER])
    }

    async fn scene(&self) -> Result<shoal_control::scheduling::forecast::Scene, ApiError> {
        Err(ApiError::unsupported("a forecast"))
    }

    fn shares_images(&self) -> bool {
        true
    }

    async fn may_fetch_image(&self, _: NodeId, _: String) -> Result<bool, ApiError> {
        Ok(false)
    }

    async fn spares_kept_by(
        &self,
        _: NodeId,
        _: ServiceId,
    ) -> Result<Vec<shoal_protocol::spec::ContainerSpec>, ApiError> {
        Ok(Vec::new())
    }

    async fn image_keepers(&self, _: ServiceId) -> Result<BTreeSet<NodeId>, ApiError> {
        Ok(BTreeSet::new())
    }

    async fn keep_image(
        &self,
        _: ServiceId,
        _: &shoal_protocol::spec::ServiceSpec,
    ) -> Result<(), ApiError> {
        Ok(())
    }

    async fn unseal_credentials(
        &self,
        _: ServiceId,
        _: Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, ApiError> {
        Err(ApiError::not_manager())
    }

    async fn cluster_secret(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        Ok(None)
    }

    async fn data_warnings(
        &self,
        _: ServiceId,
        _: shoal_protocol::spec::ServiceSpec,
    ) -> Result<Vec<String>, ApiError> {
        Ok(Vec::new())
    }

    async fn image_volumes(
        &self,
    ) -> Result<std::collections::BTreeMap<ServiceId, BTreeSet<String>>, ApiError> {
        Ok(Default::default())
    }

    async fn known_volumes(&self) -> Result<Vec<KnownVolume>, ApiError> {
        Ok(Vec::new())
    }

    async fn protected_volumes(&self, _: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
        Ok(BTreeSet::new())
    }

    async fn plan_promotion(&self, _: promotion::Request) -> Result<PlannedPromotion, ApiError> {
        Err(ApiError::unsupported("promoting volumes"))
    }

    async fn standby(&self) -> Result<Arc<Standby>, ApiError> {
        Err(ApiError::unsupported("standby copies"))
    }

    async fn send_test_alert(&self) -> Result<(), ApiError> {
        Err(ApiError::unsupported("alerts"))
    }

    async fn volume_moves(&self) -> Result<Arc<Moves>, ApiError> {
        Err(ApiError::unsupported("moving volumes"))
    }

    async fn links(&self) -> Result<Vec<shoal_protocol::docker_api::PeerLink>, ApiError> {
        Ok(Vec::new())
    }

    async fn check_networks(
        &self,
        service: Option<String>,
    ) -> Result<Vec<TaskReachability>, ApiError> {
        if service.as_deref() == Some("silent") {
            return std::future::pending().await;
        }
        let task = format!("{}.1", service.unwrap_or_default());
        Ok(vec![TaskReachability {
            network: "skynet".to_owned(),
            task,
            address: "10.0.1.2".to_owned(),
            milliseconds: Some(0.5),
        }])
    }
}
