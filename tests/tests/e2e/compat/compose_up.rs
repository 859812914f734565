//! One project is brought up with Docker Compose and with shoal on three nodes, and a probe in a container tells what it
//! sees: at the start, and after a crash, a restart of the daemon, a reboot, an edit, and down and up. The project and the
//! probe are in `tests/compose/up`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rand::Rng;
use shoal_tests::lab::{Lab, debian_image, repository};
use shoal_tests::wait::wait_until;

use super::compose::Compose;
use crate::services::deploy::laptop::Laptop;
use crate::{START_WAIT, WAIT, check, formed, seeded};

/// Something that is not as with Compose.
struct Difference {
    /// The questions that get other answers, each after the stages in which it does.
    questions: &'static [(&'static [&'static str], &'static str)],
    /// Words of the plan's line. `None` if the difference holds for every file, which the plan does not repeat.
    plan: Option<&'static str>,
    /// The beginning of its row in `docs/compatibility.md`.
    manual: &'static str,
}

/// The stages that follow the edit.
const EDITED_STAGES: &[&str] = &["edit", "down"];

const DIFFERENCES: [Difference; 6] = [
    Difference {
        questions: &[(&["down"], "/unnamed/new")],
        plan: Some("app_web keeps /unnamed in a volume, also after 'stack rm'"),
        manual: "`volumes: [/data]`",
    },
    Difference {
        questions: &[(&["up"], "mode of /key"), (&["up"], "owner of /www")],
        plan: None,
        manual: "`./key:/key:ro`",
    },
    Difference {
        questions: &[(&["up"], "/etc/timezone exists")],
        plan: Some("/timezone is not mounted"),
        manual: "`/etc/timezone:/etc/timezone:ro`",
    },
    Difference {
        questions: &[(&["crash", "restart", "reboot"], "/outside")],
        plan: None,
        manual: "`restart:`",
    },
    Difference {
        questions: &[(EDITED_STAGES, "it has its first host name")],
        plan: None,
        manual: "no `hostname:`",
    },
    Difference {
        questions: &[(&["up"], "db is the address of its container")],
        plan: None,
        manual: "a service's name",
    },
];

/// The files that are edited, with their modes. All belong to the user 1000.
const EDITED: [(&str, u32); 6] = [
    ("uploads/edited", 0o644),
    ("config/edited", 0o644),
    ("conf.d/edited", 0o644),
    ("site/edited", 0o644),
    ("plugin.jar", 0o644),
    ("key", 0o640),
];

/// Answers by `STAGE: QUESTION`.
type Answers = BTreeMap<String, String>;

/// A program that runs the project in its directory.
trait Runner {
    /// Returns the path by which a service mounts the API.
    fn socket(&self) -> String;
    /// Brings the project up, and returns what was printed.
    fn up(&self) -> Result<String>;
    fn down(&self) -> Result<()>;
    fn restart_daemons(&self) -> Result<()>;
    fn reboot(&self) -> Result<()>;
    fn exec(&self, service: &str, script: &str) -> Result<String>;
}

struct Stack<'a> {
    lab: &'a Lab,
    laptop: Laptop,
}

impl Runner for Stack<'_> {
    fn socket(&self) -> String {
        "/var/run/docker.sock".to_owned()
    }

    fn up(&self) -> Result<String> {
        let output = self.laptop.stack_within(&["deploy", "-q"], 3 * WAIT)?;
        let warnings = output.stderr.clone();
        Ok(output.success()? + &warnings)
    }

    fn down(&self) -> Result<()> {
        self.laptop
            .stack(&["rm", "--detach=false", "app"])?
            .success()
            .map(drop)
    }

    fn restart_daemons(&self) -> Result<()> {
        for node in self.lab.nodes() {
            node.stop()?;
            node.start_and_wait(START_WAIT)?;
            wait_until("all nodes are ready", WAIT, || self.lab.all_ready())?;
        }
        Ok(())
    }

    fn reboot(&self) -> Result<()> {
        self.lab.cut(&[1, 2])?;
        self.lab
            .nodes()
            .try_for_each(|node| node.crash().map(drop))?;
        self.lab.heal(&[1, 2])?;
        self.lab.start_all()
    }

    fn exec(&self, service: &str, script: &str) -> Result<String> {
        let service = format!("app_{service}");
        self.laptop
            .shoal
            .ok(&["exec", &service, "sh", "-c", script])
    }
}

impl Runner for Compose {
    fn socket(&self) -> String {
        self.host().replace("unix://", "")
    }

    fn up(&self) -> Result<String> {
        self.run(&["up", "--detach"])
    }

    fn down(&self) -> Result<()> {
        self.run(&["down"]).map(drop)
    }

    /// An engine stops its containers with itself, and starts them again.
    fn restart_daemons(&self) -> Result<()> {
        self.restart()
    }

    fn reboot(&self) -> Result<()> {
        self.restart()
    }

    fn exec(&self, service: &str, script: &str) -> Result<String> {
        self.run(&["exec", "-T", service, "sh", "-c", script])
    }
}

#[test]
#[ignore = "needs root, Docker Engine and Docker Compose"]
fn a_project_runs_as_with_compose_or_the_difference_is_told() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, compare(&cluster))
}

fn compare(lab: &Lab) -> Result<()> {
    let image = lab.load_packages("curl", &["curl"])?;
    let laptop = Laptop::new(lab, &image)?;
    let project = laptop.path("");
    let (own, plan) = observe(&Stack { lab, laptop }, &project, &image).context("with shoal")?;
    let compose = Compose::start(&debian_image("curl", &["curl"])?, None)?;
    let (theirs, _) = observe(&compose, &compose.project(), &image).context("with Compose")?;

    ensure!(own.keys().eq(theirs.keys()), "{own:#?}\n{theirs:#?}");
    let mut different = BTreeSet::new();
    for (question, answer) in &own {
        let other = &theirs[question];
        if answer == other {
            println!("{question} = {answer}");
        } else {
            println!("{question} = {answer}, BUT WITH COMPOSE {other}");
            different.insert(question.clone());
        }
    }

    let mut known = BTreeSet::new();
    for (stages, question) in DIFFERENCES
        .iter()
        .flat_map(|difference| difference.questions)
    {
        known.extend(stages.iter().map(|stage| format!("{stage}: {question}")));
    }
    ensure!(
        different == known,
        "these differ but are not listed, or the reverse: {:?}",
        Vec::from_iter(different.symmetric_difference(&known))
    );

    let manual = fs::read_to_string(repository().join("docs/compatibility.md"))?;
    for difference in DIFFERENCES {
        let row = format!("\n| {}", difference.manual);
        ensure!(manual.contains(&row), "the manual has no row for {row}");
        let line = difference.plan.unwrap_or_default();
        ensure!(
            plan.contains(line),
            "the plan does not say '{line}': {plan}"
        );
    }
    Ok(())
}

/// Takes a project through all stages. Returns the probe's answers, and the output of the first start.
fn observe(runner: &impl Runner, project: &Path, image: &str) -> Result<(Answers, String)> {
    let elsewhere = tempfile::tempdir()?;
    let missing = elsewhere.path().join("timezone");
    let variables = format!(
        "IMAGE={image}\nSOCKET={}\nMISSING={}\n",
        runner.socket(),
        missing.display()
    );

    let mut answers = Answers::new();
    let mut probe = |stage: &str, action: &str| -> Result<()> {
        wait_until_ready(runner).with_context(|| format!("after '{stage}'"))?;
        for (service, action) in [("web", action), ("agent", "agent")] {
            for line in runner
                .exec(service, &format!("sh /probe.sh {action}"))?
                .lines()
            {
                let (question, answer) = line.split_once('=').context("a line has no answer")?;
                answers.insert(format!("{stage}: {question}"), answer.to_owned());
            }
        }
        Ok(())
    };

    create(project)?;
    edit(project, &variables, 1)?;
    let plan = runner.up()?;
    probe("up", "look")?;
    probe("up", "write")?;

    let started = || runner.exec("web", "cut -d ' ' -f 22 /proc/1/stat");
    let before = started()?;
    // The container may end before the command has answered.
    let _ = runner.exec("web", "touch /crash");
    wait_until("web runs again", WAIT, || Ok(started()? != before))?;
    probe("crash", "read")?;

    runner.restart_daemons()?;
    probe("restart", "read")?;
    runner.reboot()?;
    probe("reboot", "read")?;

    edit(project, &variables, 2)?;
    fs::remove_file(project.join("config/deleted"))?;
    runner.up()?;
    probe("edit", "read")?;

    runner.down()?;
    runner.up()?;
    probe("down", "read")?;
    Ok((answers, plan))
}

fn wait_until_ready(runner: &impl Runner) -> Result<()> {
    for (service, url) in [
        ("web", "db:8000/ready"),
        ("agent", "setup:8000/hosts"),
        ("web", "setup:8000/hosts"),
        ("client", "127.0.0.1:7001/hosts"),
    ] {
        let script = format!("timeout 5 wget -q -O - http://{url}");
        wait_until(&format!("{service} gets {url}"), WAIT, || {
            runner.exec(service, &script).map(|_| true)
        })?;
    }
    Ok(())
}

fn create(project: &Path) -> Result<()> {
    for directory in ["uploads", "config", "conf.d", "site"] {
        let path = project.join(directory);
        fs::create_dir_all(&path)?;
        give_to_user(&path, 0o755)?;
    }
    for name in ["compose.yml", "probe.sh"] {
        fs::copy(
            repository().join("tests/compose/up").join(name),
            project.join(name),
        )?;
    }
    for name in [
        "config/own",
        "config/deleted",
        "app.conf",
        "state.json",
        "table",
    ] {
        fs::write(project.join(name), "first")?;
        give_to_user(&project.join(name), 0o644)?;
    }
    for number in 1..1000 {
        fs::write(project.join(format!("site/{number}.html")), "page")?;
    }
    Ok(())
}

/// Writes a version of the files that are edited, in place as an editor may.
fn edit(project: &Path, variables: &str, version: u32) -> Result<()> {
    fs::write(
        project.join(".env"),
        format!("{variables}VERSION={version}\n"),
    )?;
    for (name, mode) in EDITED {
        let mut content = format!("version {version}\n").into_bytes();
        if name == "plugin.jar" {
            let mut code = vec![0; 2_000_000];
            seeded()?.fill_bytes(&mut code);
            content.extend(code);
        }
        fs::write(project.join(name), content)?;
        if version == 1 {
            give_to_user(&project.join(name), mode)?;
        }
    }
    Ok(())
}

fn give_to_user(path: &Path, mode: u32) -> Result<()> {
    chown(path, Some(1000), Some(1000))?;
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}
