//! The ACME machine on a simulated cluster, against a model CA that counts.
//!
//! The test plays the daemon's shell. While the machine waits, its clock and the CA's jump ahead and the cluster's does
//! not, so that months take no longer than their writes.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use shoal_control::membership::view::Health;
use shoal_control::network::http::acme::{Acme, Failure, Step};
use shoal_control::network::http::{maintenance, status};
use shoal_control::state::store::Store;
use shoal_control::status::findings::Findings;
use shoal_protocol::http::{RenewRequest, RouteStatus};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::{ClusterObject, Runs, ServiceObject};
use shoal_protocol::write::Write;
use shoal_protocol::{ServiceId, WallTime};
use shoal_sim::{Options, Program, Sim, Situation};

use crate::suite::assert_covered;

mod model_ca;

use model_ca::{DAY, HOUR, ModelCa};

const WAIT: Duration = Duration::from_secs(60);
const MINUTE: Duration = Duration::from_secs(60);
const NAME: &str = "www.a.test";

struct World {
    sim: Sim,
    ca: ModelCa,
    holder: usize,
    machine: Acme,
    /// The manager that is down. It returns when the next one is killed.
    down: Option<usize>,
    skipped: Duration,
    /// Number of points that were passed at which a holder can die, and those at which it does.
    points: usize,
    fatal: BTreeSet<usize>,
}

impl World {
    fn new(seed: u64, names: &str) -> Self {
        Self::with_labels(seed, json!({"shoal.http.80": names}))
    }

    fn with_labels(seed: u64, labels: serde_json::Value) -> Self {
        let mut sim = Sim::new(Options::new(seed, 3));
        // One clock is a year ahead and one a month behind.
        sim.set_time_of_day(0, 24 * 365);
        sim.set_time_of_day(1, -24 * 30);
        let mut world = Self {
            sim,
            ca: ModelCa::default(),
            holder: 0,
            machine: Acme::default(),
            down: None,
            skipped: Duration::ZERO,
            points: 0,
            fatal: BTreeSet::new(),
        };
        world.find_holder();
        world.use_directory("https://model.letsencrypt.test");
        let mut spec = shoal_sim::spec("web", 1, 0);
        spec["Labels"] = labels;
        assert!(world.write(Write::CreateService {
            id: ServiceId(1),
            spec: spec.to_string(),
            credentials: None
        }));
        world
    }

    /// Returns a cluster whose two certificates need different texts in the same DNS record.
    fn with_dns_job(seed: u64, program: Program) -> Self {
        let names = "a.test,pr-1.a.test,pr-2.a.test";
        let labels = json!({"shoal.http.80": names, "shoal.http.80.tls": "wildcard"});
        let mut world = Self::with_labels(seed, labels);
        world.create_dns_job(program);
        world
    }

    fn create_dns_job(&mut self, program: Program) {
        let spec = json!({"Name": "dns", "Labels": {"shoal.on": "dns-challenge"}, "Mode": {"ReplicatedJob": {}},
            "TaskTemplate": {"ContainerSpec": {"Image": program.image()}}});
        assert!(self.write(Write::CreateService {
            id: ServiceId(2 + program as u128),
            spec: spec.to_string(),
            credentials: None
        }));
    }

    fn dns_job(&self) -> Option<(ServiceId, &ServiceObject, &Runs)> {
        let mut services = self.store().services();
        services.find_map(|(id, job, _)| Some((id, job, job.runs.as_ref()?)))
    }

    /// Returns the text that the last run of the job has set, if it has succeeded.
    fn dns_record(&self) -> Option<String> {
        let (_, job, runs) = self.dns_job()?;
        let challenge = job.dns_challenge.as_ref()?;
        assert_eq!(challenge.name, "_acme-challenge.a.test");
        (runs.active().is_none() && !runs.is_failing).then(|| challenge.value.clone())
    }

    fn use_directory(&mut self, url: &str) {
        let shown = json!({"HTTP": {"ACME": {"Directory": url}}}).to_string();
        let cluster = Box::new(ClusterObject {
            shown,
            ..self.store().cluster().expect("it is formed").clone()
        });
        assert!(self.write(Write::UpdateCluster { cluster }));
    }

    /// Does what `route renew` does, and returns its warning.
    fn renew(&mut self) -> String {
        let request = RenewRequest {
            host: NAME.to_owned(),
            ..RenewRequest::default()
        };
        if let Some(write) =
            maintenance::renew(&request, self.store()).expect("the name has a route")
        {
            assert!(self.write(write));
        }
        self.routes().remove(0).order_delay
    }

    fn store(&self) -> &Store {
        self.sim.hosts()[self.holder]
            .control()
            .expect("the holder runs")
            .store()
    }

    fn now(&self) -> WallTime {
        self.sim.now().wall + self.skipped
    }

    fn routes(&self) -> Vec<RouteStatus> {
        status::check(
            self.store(),
            |_| Health::Alive,
            self.now(),
            &mut Findings::default(),
        )
    }

    fn write(&mut self, write: Write) -> bool {
        let request = self.sim.request(self.holder, write);
        assert!(
            self.sim
                .run_until(WAIT, |sim| sim.response(request).is_some()),
            "a write got no answer"
        );
        self.sim.response(request).is_some_and(Result::is_ok)
    }

    fn find_holder(&mut self) {
        assert!(
            self.sim
                .run_until(WAIT, |sim| sim.holder_of(LeaseId::CATALOG).is_some()),
            "nobody took the lease"
        );
        self.holder = self.sim.holder_of(LeaseId::CATALOG).expect("just seen");
        self.machine = Acme::default();
    }

    fn kill_holder(&mut self) {
        // The whole machine: the check for tasks that run twice dates them by wall clocks, which are wrong here.
        self.sim.crash_machine(self.holder);
        if let Some(down) = self.down.replace(self.holder) {
            self.sim.start(down);
        }
        self.find_holder();
    }

    fn is_fatal_point(&mut self) -> bool {
        self.points += 1;
        self.fatal.contains(&self.points)
    }

    /// Runs the machine. A holder can die before any step, with a write in flight, and before it hears the CA's reply.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now() + duration;
        while self.now() < end {
            let time = self.sim.now().time + self.skipped;
            let mut machine = std::mem::take(&mut self.machine);
            let step = machine.next_step(self.store(), time);
            let dies = match step {
                Step::Wait(_)
                    if self
                        .dns_job()
                        .is_some_and(|(_, _, runs)| runs.active().is_some()) =>
                {
                    self.sim.run_for(Duration::from_secs(1));
                    false
                }
                Step::Wait(pause) => {
                    self.skipped += pause
                        .min(end.since(self.now()))
                        .max(Duration::from_millis(1));
                    false
                }
                Step::Write(_) | Step::Call(_) if self.is_fatal_point() => true,
                Step::Write(write) if self.is_fatal_point() => {
                    self.sim.request(self.holder, write);
                    self.sim.run_for(Duration::from_millis(15));
                    true
                }
                Step::Write(write) => {
                    assert!(self.write(write), "the holder's write was refused");
                    machine.handle_written();
                    false
                }
                Step::Call(call) => {
                    self.ca.record = self.dns_record();
                    let reply = self.ca.response(&call, self.now());
                    machine.handle_reply(*call, reply, self.store(), |_| false, time);
                    self.is_fatal_point()
                }
            };
            self.machine = machine;
            if dies {
                self.kill_holder();
            }
        }
        assert!(
            self.sim.violations().is_empty(),
            "{:?}",
            self.sim.violations()
        );
    }
}

#[test]
fn a_name_gets_one_certificate_at_whichever_step_the_holder_dies() {
    let mut undisturbed = World::new(0, NAME);
    undisturbed.run_for(HOUR);
    assert_eq!(
        (
            undisturbed.ca.orders.len(),
            undisturbed.ca.certificates.len()
        ),
        (1, 1)
    );
    for point in 1..=undisturbed.points {
        let mut world = World::new(point as u64, NAME);
        world.fatal.insert(point);
        world.run_for(HOUR);
        assert!(
            world.down.is_some() && world.ca.orders.len() <= 2,
            "point {point}"
        );
        assert_eq!(
            (world.ca.certificates.len(), world.routes()[0].days_left),
            (1, Some(89)),
            "point {point}"
        );
    }
    println!("a holder died at each of {} points", undisturbed.points);
}

#[test]
fn a_name_and_its_wildcard_take_turns_at_the_record_at_whichever_step_the_holder_dies() {
    let mut undisturbed = World::with_dns_job(0, Program::Job);
    undisturbed.run_for(HOUR);
    assert_eq!(undisturbed.ca.orders.len(), 2);

    for point in 1..=undisturbed.points {
        let mut world = World::with_dns_job(point as u64, Program::Job);
        world.fatal.insert(point);
        world.run_for(HOUR);

        let names =
            BTreeSet::from_iter(world.ca.certificates.iter().map(|(_, name)| name.as_str()));
        assert_eq!(names, ["*.a.test", "a.test"].into(), "point {point}");
        assert!(
            world.ca.certificates.len() == 2 && world.ca.orders.len() <= 3,
            "point {point}"
        );
        assert!(
            world
                .routes()
                .iter()
                .all(|route| route.days_left == Some(89)),
            "point {point}"
        );
    }
}

#[test]
fn a_failing_or_missing_dns_job_is_a_problem_and_costs_no_order() {
    let mut world = World::with_dns_job(0, Program::Crashing);
    world.run_for(MINUTE * 20);
    for route in world.routes() {
        assert!(
            route.problem.contains("job dns failed to set the record"),
            "{route:?}"
        );
    }

    let (id, ..) = world.dns_job().unwrap();
    assert!(world.write(Write::RemoveService { id }));
    world.run_for(MINUTE);
    assert!(
        world.routes()[0]
            .problem
            .contains("no job sets the DNS record")
    );

    world.create_dns_job(Program::Job);
    world.run_for(MINUTE * 5);
    assert_eq!((world.ca.orders.len(), world.ca.certificates.len()), (2, 2));
}

#[test]
fn holders_that_die_again_and_again_get_one_certificate_for_each_name() {
    for seed in 0..3 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = World::new(seed, "a.test,b.test,c.test");
        world.fatal = (0..20).map(|_| random.random_range(1..200)).collect();
        world.run_for(DAY);
        assert_covered(world.sim.coverage(), &[Situation::LeaseChangedHolder]);
        assert_eq!(world.ca.certificates.len(), 3, "seed {seed}");
        assert!(
            world
                .routes()
                .iter()
                .all(|route| route.days_left == Some(89)),
            "seed {seed}: {:?}",
            world.routes()
        );
    }
}

#[test]
fn a_renewal_comes_at_two_thirds_and_a_refusal_keeps_the_old_certificate() {
    let mut world = World::new(1, NAME);
    world.run_for(DAY * 60 - HOUR);
    assert_eq!(world.ca.orders.len(), 1);
    world.ca.refusal = Some("caa");
    for _ in 0..10 {
        world.kill_holder();
        world.run_for(DAY);
    }
    let route = &world.routes()[0];
    assert!(
        route.days_left == Some(20) && route.problem.contains("CAA record"),
        "{route:?}"
    );
    assert!(
        (10..=25).contains(&world.ca.orders.len()),
        "{} orders",
        world.ca.orders.len()
    );
    world.ca.refusal = None;
    world.run_for(DAY + HOUR);
    assert_eq!(
        (world.ca.certificates.len(), &*world.routes()[0].problem),
        (2, "")
    );
}

#[test]
fn a_renewal_follows_the_window_of_the_ca_but_not_beyond_its_limits() {
    let mut world = World::new(2, NAME);
    world.ca.window = Some(DAY * 10);
    world.run_for(DAY * 10 - HOUR);
    assert_eq!(world.ca.certificates.len(), 1);
    world.run_for(HOUR * 3);
    assert_eq!((world.ca.certificates.len(), world.ca.replacements), (2, 1));
    world.ca.window = Some(Duration::ZERO);
    world.run_for(DAY * 13 + HOUR * 9);
    assert!(
        (25..=34).contains(&world.ca.certificates.len()),
        "{} certificates, not two a day",
        world.ca.certificates.len()
    );
    assert!(
        world.routes()[0]
            .problem
            .contains("limit on certificates for the name"),
        "{:?}",
        world.routes()
    );
}

#[test]
fn a_successor_obeys_the_retry_after_that_the_last_holder_got() {
    let mut world = World::new(3, NAME);
    world.ca.limited_until = world.now() + DAY * 2 + HOUR;
    for _ in 0..2 {
        world.run_for(DAY);
        world.kill_holder();
    }
    world.run_for(HOUR * 2);
    assert_eq!(
        (world.ca.limited_requests, world.ca.certificates.len()),
        (1, 1)
    );
}

#[test]
fn a_wrong_record_is_named_and_its_correction_is_noticed_within_minutes() {
    let mut world = World::new(4, NAME);
    world.ca.wrong_address = Some([192, 0, 2, 9].into());
    world.ca.refusal = Some("connection");
    world.run_for(DAY * 2);
    let problem = &world.routes()[0].problem;
    assert!(
        problem
            .starts_with("www.a.test resolves to 192.0.2.9, which is not a node of this cluster"),
        "{problem}"
    );
    (world.ca.wrong_address, world.ca.refusal) = (None, None);
    world.run_for(Duration::from_secs(150));
    assert_eq!(world.routes()[0].days_left, Some(89));
}

#[test]
fn a_name_behind_nat_gets_its_certificate_although_the_self_check_fails() {
    let mut world = World::new(5, NAME);
    world.ca.wrong_address = Some([192, 0, 2, 9].into());
    world.run_for(Duration::from_secs(90));
    assert_eq!(
        (world.routes()[0].days_left, &*world.routes()[0].problem),
        (Some(89), "")
    );
}

#[test]
fn a_user_has_the_last_attempt_and_is_told_when_the_next_comes() {
    let mut world = World::new(7, NAME);
    world.ca.refusal = Some("connection");
    world.run_for(MINUTE * 8);
    assert_eq!(world.ca.orders.len(), 4);

    assert_eq!(world.renew(), "");
    world.run_for(MINUTE);
    assert_eq!(world.ca.orders.len(), 5);

    // The model would notice if impatience went beyond the CA's limit.
    for _ in 0..120 {
        world.renew();
        world.run_for(MINUTE);
    }
    assert!(world.renew().contains("limit on failed validations"));
    world.ca.refusal = None;
    world.run_for(MINUTE * 12);
    assert_eq!(world.ca.certificates.len(), 1);
}

#[test]
fn the_trouble_of_one_name_delays_no_other() {
    for (problem, retry_after) in [
        (Some("rateLimited"), Some(HOUR * 34)),
        (Some("rateLimited"), None),
        (None, Some(HOUR)),
    ] {
        let mut world = World::new(8, "bad.test,good.test");
        world.ca.trouble = Some(Failure {
            problem: problem.map(str::to_owned),
            detail: "trouble".to_owned(),
            retry_after,
        });
        world.run_for(MINUTE / 4);

        let routes = world.routes();
        assert!(routes[0].order_delay.contains("trouble"), "{routes:?}");
        assert_eq!((routes[1].days_left, &*routes[1].problem), (Some(89), ""));
    }
}

#[test]
fn a_renewal_window_is_asked_for_again_soon_and_each_attempt_names_the_old_certificate() {
    let mut world = World::new(9, NAME);
    world.ca.window = Some(HOUR);
    world.ca.window_outages = 3;
    world.run_for(MINUTE * 5);
    assert_eq!(world.ca.window_outages, 0);

    world.ca.refusal = Some("connection");
    world.run_for(HOUR * 3);
    assert!(world.ca.replacements > 1);
    assert_eq!(world.ca.replacements, world.ca.orders.len() - 1);
}

#[test]
fn a_revocation_that_keeps_failing_holds_up_no_renewal() {
    let mut world = World::new(11, NAME);
    world.ca.revocation_failure = Some(Failure {
        problem: None,
        detail: "503 Service Unavailable".to_owned(),
        retry_after: Some(DAY),
    });
    world.run_for(HOUR);

    let request = RenewRequest {
        host: NAME.to_owned(),
        revoke: true,
        ..RenewRequest::default()
    };
    let write = maintenance::renew(&request, world.store()).unwrap();
    assert!(world.write(write.unwrap()));
    world.run_for(DAY);
    assert_eq!(world.ca.certificates.len(), 2);

    world.run_for(DAY * 65);
    assert_eq!(world.ca.certificates.len(), 3);
}

#[test]
fn a_staging_ca_replaces_no_live_certificate() {
    let mut world = World::new(10, NAME);
    world.run_for(DAY * 2);
    let live = world.routes()[0].not_after;

    world.use_directory("https://acme-staging-v02.api.letsencrypt.test");
    world.run_for(HOUR);
    assert_eq!(
        (world.ca.certificates.len(), world.routes()[0].not_after),
        (2, live)
    );
}

#[test]
#[ignore = "makes thousands of writes"]
fn hundreds_of_names_stay_within_the_limits_of_the_account_and_the_domain() {
    let names = (0..60)
        .map(|number| format!("{number}.a.test"))
        .chain((0..260).map(|number| format!("n{number}.co.uk")));
    let mut world = World::new(6, &Vec::from_iter(names).join(","));
    world.ca.window = Some(DAY * 60);
    world.run_for(MINUTE * 15 + MINUTE / 3);
    assert_eq!(world.ca.certificates.len(), 250 + 25);
    world.kill_holder();
    world.run_for(HOUR * 2);
    assert_eq!(world.ca.certificates.len(), 308);
    world.skipped += DAY * 7;
    world.run_for(HOUR);
    assert_eq!(
        (world.ca.orders.len(), world.ca.certificates.len()),
        (320, 320)
    );
}
