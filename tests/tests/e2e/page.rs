//! The page for browsers, in a real browser, while the daemon behind it dies.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, formed, load_busybox, serve};

const URL: &str = "http://127.0.0.1:2375/";
const HOST: [&str; 2] = ["--host", "tcp://127.0.0.1:2375"];

/// A script that returns whether anything is green, and whether a notice is in view at the end of the page.
const GREEN_AND_NOTICE: &str = "
    scrollTo(0, document.body.scrollHeight);
    const quiet = getComputedStyle(document.querySelector('footer')).color;
    const inView = ({ top, bottom }) => top >= 0 && bottom > top && bottom <= innerHeight;
    return [
        [...document.querySelectorAll('.good')].some(element => getComputedStyle(element).color !== quiet),
        [...document.querySelectorAll('.notice')].some(element => inView(element.getBoundingClientRect())),
    ]";

/// Widths and heights of the screens of a phone, a tablet and a desktop computer.
const SIZES: [(u32, u32); 3] = [(390, 844), (820, 1180), (1280, 900)];

#[test]
#[ignore = "needs root"]
fn a_browser_shows_the_cluster_as_it_changes() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, check_page(&cluster))
}

/// Lets n1 serve its API on TCP, and opens its page.
fn open_page(lab: &Lab, directory: &Path) -> Result<Browser> {
    let node = lab.node(1);
    node.stop()?;
    node.start_with(&HOST.map(str::to_owned))?;
    node.wait_answers(START_WAIT)?;

    let browser = Browser::start(node.namespace().as_deref(), directory)?;
    browser.open(URL)?;
    Ok(browser)
}

fn check_page(lab: &Lab) -> Result<()> {
    serve(lab, 2)?;
    let directory = tempfile::tempdir()?;
    let browser = open_page(lab, directory.path())?;
    browser.wait("the service runs", WAIT, |text| {
        text.contains("http") && text.contains("2 of 2")
    })?;
    browser.wait("processor and memory are shown", WAIT, |text| {
        text.contains('%') && text.contains("iB")
    })?;
    let log = browser.run("return document.querySelector('main a').href")?;
    browser.open(log.as_str().context("no task has a link")?)?;
    browser.wait("a task's log is shown", WAIT, |text| {
        text.contains("listening")
    })?;
    browser.open(URL)?;
    browser.run("window.first = true")?;

    let shoal = lab.node(2).shoal();
    let markup = "<img src=x onerror=document.title=1>";
    shoal.ok(&[
        "node",
        "update",
        "--label-add",
        &format!("zone={markup}"),
        "n2",
    ])?;
    shoal.ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "unplaced",
        "--constraint",
        "node.labels.a==b",
        IMAGE,
    ])?;
    shoal.ok(&[
        "service",
        "update",
        "--detach",
        "--label-add",
        "com.docker.stack.namespace=shop",
        "unplaced",
    ])?;
    shoal.ok(&["service", "scale", "http=3"])?;
    browser.wait("the change is shown", WAIT, |text| {
        text.contains("3 of 3")
            && text.contains(markup)
            && text.contains("no suitable node")
            && text.contains("Stack shop")
    })?;
    ensure!(
        browser.run("return window.first")? == true,
        "the page was loaded again to show a change"
    );
    ensure!(
        browser.run("return document.images.length")? == 0,
        "a label became markup"
    );

    for (width, height) in SIZES {
        browser.resize(width, height)?;
        let seen =
            browser.run("return [document.documentElement.scrollWidth, window.innerWidth]")?;
        let pixels = |index: usize| seen[index].as_u64().context("no width");
        ensure!(
            pixels(0)? <= pixels(1)?,
            "on a screen of {width} pixels the page is {seen} wide"
        );
        ensure!(pixels(1)? == u64::from(width), "the screen is {seen} wide");
        evidence(&browser, &format!("page-{width}"))?;
    }
    let elsewhere = "return performance.getEntriesByType('resource').map(entry => entry.name)\
                     .filter(name => !name.startsWith(location.origin))";
    ensure!(
        browser.run(elsewhere)? == json!([]),
        "something was loaded from elsewhere"
    );

    let node = lab.node(1);
    browser.resize(390, 400)?;
    node.kill_daemon()?;
    browser.wait("the silence is told", WAIT, |text| {
        text.contains("No response from 127.0.0.1:2375")
    })?;
    ensure!(browser.run(GREEN_AND_NOTICE)? == json!([false, true]));
    ensure!(browser.text()?.contains("http"), "what was known is gone");
    evidence(&browser, "page-silent")?;
    node.start_with(&HOST.map(str::to_owned))?;
    browser.wait("it continues", WAIT, |text| {
        !text.contains("No response") && text.contains("3 of 3")
    })
}

#[test]
#[ignore = "needs root"]
fn nothing_is_green_without_a_quorum() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, lose_the_quorum(&cluster))
}

fn lose_the_quorum(lab: &Lab) -> Result<()> {
    serve(lab, 3)?;
    let directory = tempfile::tempdir()?;
    let browser = open_page(lab, directory.path())?;
    browser.resize(390, 400)?;
    let wait_for = |what, want| {
        wait_until(what, WAIT, || {
            Ok(browser.run(GREEN_AND_NOTICE)? == json!(want))
        })
    };
    wait_for("the page is green", [true, false])?;

    lab.cut(&[1])?;
    wait_for("a notice is in view, and nothing is green", [false, true])?;
    let text = browser.text()?;
    ensure!(
        text.contains("has no quorum") && !text.contains("leader"),
        "{text}"
    );
    evidence(&browser, "page-no-quorum")?;

    lab.heal(&[1])?;
    wait_for("the page is green again", [true, false]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn problems_come_first_and_a_refresh_keeps_the_focus() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, show_troubled_services(&cluster))
}

fn show_troubled_services(lab: &Lab) -> Result<()> {
    serve(lab, 2)?;
    let busybox = load_busybox(lab)?;
    let directory = tempfile::tempdir()?;
    let browser = open_page(lab, directory.path())?;
    browser.resize(390, 844)?;
    browser.wait("the service runs", WAIT, |text| text.contains("2 of 2"))?;
    browser.run(
        "window.link = document.querySelector('main a'); link.focus();
         getSelection().selectAllChildren(link); window.selected = getSelection().toString()",
    )?;

    let shoal = lab.node(1).shoal();
    let create = |flags: &str, command: &str| {
        let line = format!("service create --detach {flags} {busybox} {command}");
        shoal.ok(&Vec::from_iter(line.split(' ')))
    };
    create("--name=a-done --mode=replicated-job", "sh -c exit")?;
    create(
        "--name=a-yearly --mode=replicated-job --label=shoal.schedule=@yearly",
        "sh -c exit",
    )?;
    create("--name=a-loop", "sh -c exit")?;
    create("--name=a-paused", "sleep 1000")?;
    create(
        "--name=unplaced --constraint=node.labels.a==b",
        "sleep 1000",
    )?;
    wait_until("a-paused runs", WAIT, || {
        Ok(shoal
            .ok(&["service", "ps", "a-paused"])?
            .contains("Running "))
    })?;
    shoal.ok(&[
        "service",
        "update",
        "--detach",
        "--stop-grace-period=1s",
        "--args=sh -c 'exit 3'",
        "a-paused",
    ])?;

    for want in [
        "1 of 1 completed",
        "has not run yet, next run in",
        "exited with status 0",
        "restarts, the last",
        "update paused",
    ] {
        browser.wait(want, WAIT, |text| text.contains(want))?;
    }
    let is_kept = "return document.activeElement === link && selected !== '' && getSelection().toString() === selected";
    ensure!(
        browser.run(is_kept)? == true,
        "a refresh took the focus or the selection"
    );

    let first_screen = "scrollTo(0, 0); const list = document.querySelector('.problems');
                        return list.getBoundingClientRect().bottom <= innerHeight ? list.innerText : ''";
    let problems = browser.run(first_screen)?.to_string();
    ensure!(
        problems.contains("service unplaced runs 0 of 1 tasks"),
        "{problems}"
    );
    browser.resize(1280, 1400)?;
    evidence(&browser, "page-problems")
}

/// Checks that the browser can take a screenshot, and saves it in the directory `SHOAL_PICTURES` if that is set.
fn evidence(browser: &Browser, name: &str) -> Result<()> {
    let picture = browser.picture()?;
    ensure!(
        picture.starts_with(b"\x89PNG"),
        "the browser drew no picture"
    );
    if let Some(directory) = std::env::var_os("SHOAL_PICTURES") {
        std::fs::write(
            std::path::Path::new(&directory).join(format!("{name}.png")),
            picture,
        )?;
    }
    Ok(())
}
