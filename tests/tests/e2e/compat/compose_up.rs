//! One project is brought up with Docker Compose and with shoal on three nodes, and a probe in a container tells what it
//! sees: at the start, and after an edit, a crash, and down and up. The project and the probe are in `tests/compose/up`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rand::Rng;
use shoal_tests::lab::{Lab, debian_image, repository};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, formed, seeded};

/// Something that is not as with Compose.
struct Difference {
    /// The questions that get other answers.
    questions: &'static [&'static str],
    /// Words of the plan's line. `None` if the difference holds for every file, which the plan does not repeat.
    plan: Option<&'static str>,
    /// The beginning of its row in `docs/compatibility.md`.
    manual: &'static str,
}

const DIFFERENCES: [Difference; 7] = [
    Difference {
        questions: &["edit: /app.conf", "crash: /app.conf", "down: /app.conf"],
        plan: Some("writes to ./app.conf do not persist"),
        manual: "`./app.conf:/app.conf`",
    },
    Difference {
        questions: &[
            "edit: /etc/app/new",
            "crash: /etc/app/new",
            "down: /etc/app/new",
        ],
        plan: Some("writes to ./conf.d do not persist"),
        manual: "`./app.conf:/app.conf`",
    },
    Difference {
        questions: &[
            "edit: /uploads/edited",
            "crash: /uploads/edited",
            "down: /uploads/edited",
        ],
        plan: Some("writes to ./uploads persist, but your edits are not sent"),
        manual: "`./uploads:/uploads`",
    },
    Difference {
        questions: &["down: /unnamed/new"],
        plan: Some("app_web keeps /unnamed in a volume, also after 'stack rm'"),
        manual: "`volumes: [/data]`",
    },
    Difference {
        questions: &["up: mode of /key", "up: owner of /www"],
        plan: None,
        manual: "`./key:/key:ro`",
    },
    Difference {
        questions: &["crash: /outside"],
        plan: None,
        manual: "`restart:`",
    },
    Difference {
        questions: &["up: db is the address of its container"],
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
    /// Brings the project up, and returns what was printed.
    fn up(&self) -> Result<String>;
    fn down(&self) -> Result<()>;
    fn exec(&self, service: &str, script: &str) -> Result<String>;
}

impl Runner for Laptop {
    fn up(&self) -> Result<String> {
        self.stack_within(&["deploy", "-q"], 3 * WAIT)?.success()
    }

    fn down(&self) -> Result<()> {
        self.stack(&["rm", "--detach=false", "app"])?
            .success()
            .map(drop)
    }

    fn exec(&self, service: &str, script: &str) -> Result<String> {
        self.shoal
            .ok(&["exec", &format!("app_{service}"), "sh", "-c", script])
    }
}

/// Docker Compose with an engine of its own, which is removed when this is dropped.
struct Compose {
    dir: tempfile::TempDir,
}

impl Compose {
    fn start(image: &str) -> Result<Self> {
        let compose = Self {
            dir: tempfile::Builder::new().prefix("shoal-compose").tempdir()?,
        };
        compose.engine("up")?;
        let mut load = Command::new("docker");
        load.env("DOCKER_HOST", compose.host())
            .args(["load", "-i"])
            .arg(image);
        run(load, WAIT)?.success()?;
        Ok(compose)
    }

    fn host(&self) -> String {
        format!("unix://{}/engine/docker.sock", self.dir.path().display())
    }

    fn engine(&self, action: &str) -> Result<String> {
        let mut command = Command::new(repository().join("scripts/engine"));
        command.arg(action).arg(self.dir.path().join("engine"));
        run(command, 2 * WAIT)?.success()
    }

    fn run(&self, args: &[&str]) -> Result<String> {
        let mut command =
            Command::new(repository().join("target/compat-client/usr/bin/docker-compose"));
        command.env("DOCKER_HOST", self.host());
        command.current_dir(self.dir.path().join("app")).args(args);
        run(command, WAIT)?.success()
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        if let Err(error) = self.engine("down") {
            eprintln!("failed to remove the engine: {error:#}");
        }
    }
}

impl Runner for Compose {
    fn up(&self) -> Result<String> {
        self.run(&["up", "--detach"])
    }

    fn down(&self) -> Result<()> {
        self.run(&["down"]).map(drop)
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
    let image = lab.load_packages("busybox", &[])?;
    let laptop = Laptop::new(lab, &image)?;
    let (own, plan) = observe(&laptop, &laptop.path(""), &image).context("with shoal")?;
    let compose = Compose::start(&debian_image("busybox", &[])?)?;
    let project = compose.dir.path().join("app");
    let (theirs, _) = observe(&compose, &project, &image).context("with Compose")?;

    ensure!(own.keys().eq(theirs.keys()), "{own:#?}\n{theirs:#?}");
    let mut different = BTreeSet::new();
    for (question, answer) in &own {
        let other = &theirs[question];
        if answer == other {
            println!("{question} = {answer}");
        } else {
            println!("{question} = {answer}, BUT WITH COMPOSE {other}");
            different.insert(question.as_str());
        }
    }
    let known = DIFFERENCES
        .iter()
        .flat_map(|difference| difference.questions);
    let known: BTreeSet<&str> = known.copied().collect();
    ensure!(
        different == known,
        "these differ but are not listed, or the reverse: {:?}",
        different.symmetric_difference(&known)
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
    let mut answers = Answers::new();
    let mut probe = |stage: &str, action: &str| -> Result<()> {
        for line in runner
            .exec("web", &format!("sh /probe.sh {action}"))?
            .lines()
        {
            let (question, answer) = line.split_once('=').context("a line has no answer")?;
            answers.insert(format!("{stage}: {question}"), answer.to_owned());
        }
        Ok(())
    };
    let start = || -> Result<String> {
        let output = runner.up()?;
        for (service, url) in [("web", "db:8000/ready"), ("client", "127.0.0.1:7001/hosts")] {
            wait_until(&format!("{service} gets {url}"), WAIT, || {
                runner
                    .exec(service, &format!("timeout 5 wget -q -O - http://{url}"))
                    .map(|_| true)
            })?;
        }
        Ok(output)
    };

    create(project)?;
    edit(project, image, 1)?;
    let plan = start()?;
    wait_until("web finds the last service", WAIT, || {
        runner
            .exec("web", "timeout 5 wget -q -O - http://setup:8000/hosts")
            .map(|_| true)
    })?;
    probe("up", "look")?;
    probe("up", "write")?;

    edit(project, image, 2)?;
    fs::remove_file(project.join("config/deleted"))?;
    start()?;
    probe("edit", "read")?;

    let started = || runner.exec("web", "cut -d ' ' -f 22 /proc/1/stat");
    let before = started()?;
    // The container may end before the command has answered.
    let _ = runner.exec("web", "echo written >/outside; touch /crash");
    wait_until("web runs again", WAIT, || Ok(started()? != before))?;
    probe("crash", "read")?;

    runner.down()?;
    start()?;
    probe("down", "read")?;
    Ok((answers, plan))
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
    for name in ["config/own", "config/deleted", "app.conf", "state.json"] {
        fs::write(project.join(name), "first")?;
        give_to_user(&project.join(name), 0o644)?;
    }
    for number in 1..1000 {
        fs::write(project.join(format!("site/{number}.html")), "page")?;
    }
    Ok(())
}

/// Writes a version of the files that are edited, in place as an editor may.
fn edit(project: &Path, image: &str, version: u32) -> Result<()> {
    fs::write(
        project.join(".env"),
        format!("IMAGE={image}\nVERSION={version}\n"),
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
