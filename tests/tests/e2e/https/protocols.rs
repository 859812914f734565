//! What passes the proxy, and what it answers itself.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::http::in_namespace;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::site::Site;
use crate::{WAIT, check, formed};

/// Places tasks so that requests through node 1 pass a tunnel.
const REMOTE: &str = "--constraint node.hostname!=n1";

const VERSIONS: [&str; 2] = ["--http1.1", "--http2"];

type Step = fn(Site<'_>) -> Result<()>;

/// Runs steps against one service on three nodes.
fn visit(kind: &str, flags: &str, steps: &[Step]) -> Result<()> {
    let cluster = formed(3)?;
    let site = Site::deploy(&cluster, "shop", kind, flags);
    check(
        &cluster,
        site.and_then(|site| steps.iter().try_for_each(|step| step(site))),
    )
}

#[test]
#[ignore = "needs root"]
fn requests_are_routed_balanced_and_described_truthfully() -> Result<()> {
    let steps: [Step; _] = [
        one_connection_uses_all_replicas,
        forwarded_headers_cannot_be_forged,
        messages_are_unambiguous,
        port_80_redirects_and_hsts_is_optional,
        other_names_are_refused,
        a_balancer_in_front_names_the_client,
        requests_are_logged_on_request,
    ];
    visit("http", "--replicas 3", &steps)
}

#[test]
#[ignore = "needs root"]
fn bodies_stream_and_failures_are_explained() -> Result<()> {
    let steps: [Step; _] = [
        events_are_passed_on_at_once,
        uploads_take_constant_memory,
        slow_and_greedy_clients_are_bounded,
        only_safe_requests_are_repeated,
        timeouts_count_silence,
        errors_name_their_cause,
    ];
    visit("http", REMOTE, &steps)
}

#[test]
#[ignore = "needs root"]
fn grpc_streams_both_ways_and_keeps_its_trailers() -> Result<()> {
    let call_each_node: Step = |site| {
        for node in 1..=3 {
            let printed = site.run(Site { node, ..site }.python("grpc"))?.success()?;
            ensure!(
                printed == "OK bye\nUNIMPLEMENTED\n",
                "through node {node}: {printed}"
            );
        }
        Ok(())
    };
    visit(
        "grpc",
        "--label shoal.http.8000.protocol=h2c",
        &[call_each_node],
    )
}

fn one_connection_uses_all_replicas(site: Site<'_>) -> Result<()> {
    let line = format!("-m 60 -H :authority:shop.test https://{}/", site.address());
    wait_until("three tasks answer on one HTTP/2 connection", WAIT, || {
        let bodies = site.run(site.command("nghttp", &line))?.success()?;
        let task = |body| Ok(serde_json::from_str::<Value>(body)?["task"].to_string());
        Ok(bodies
            .lines()
            .map(task)
            .collect::<Result<BTreeSet<_>>>()?
            .len()
            == 3)
    })
    .map(drop)
}

fn own_address(site: Site<'_>) -> Result<String> {
    site.curl("-o /dev/null -w %{local_ip}", "/")
}

fn forwarded_headers_cannot_be_forged(site: Site<'_>) -> Result<()> {
    let names = [
        "X-Forwarded-For",
        "X-Forwarded-Proto",
        "X-Forwarded-Host",
        "X_Forwarded_For",
        "Forwarded",
    ];
    let forged = names.map(|name| format!("-H {name}:192.0.2.6")).join(" ");
    for version in VERSIONS {
        let seen = site.seen(&format!("{version} {forged}"), "/")?;
        ensure!(!seen.to_string().contains("192.0.2.6"), "{seen}");
        ensure!(
            seen["x-forwarded-for"] == own_address(site)? && seen["x-forwarded-proto"] == "https",
            "{seen}"
        );
        ensure!(
            seen["host"] == "shop.test" && seen["x-forwarded-host"] == "shop.test",
            "{seen}"
        );
    }
    Ok(())
}

fn messages_are_unambiguous(site: Site<'_>) -> Result<()> {
    let path = "/a//b/../%2F%7e;c?d=%20&&";
    for version in VERSIONS {
        site.expect(
            &format!("{version} --path-as-is"),
            path,
            &format!("GET {path} HTTP/1.1"),
        )?;
    }
    let seen = site.seen(
        "--http1.1 -H Connection:X-Private -H X-Private:hop -H Keep-Alive:hop",
        "/",
    )?;
    ensure!(
        ["connection", "x-private", "keep-alive"]
            .iter()
            .all(|name| seen[name].is_null()),
        "{seen}"
    );
    site.expect(
        "--http2 -H Cookie:a=1 -H Cookie:b=2",
        "/",
        r#""cookie": "a=1; b=2""#,
    )?;
    site.expect(
        "--http1.1 -d ab -H Content-Length:1 -H Content-Length:2",
        "/",
        "HTTP/1.1 400",
    )
}

fn port_80_redirects_and_hsts_is_optional(site: Site<'_>) -> Result<()> {
    site.expect(
        "",
        "http://shop.test/a?b",
        "308 Permanent Redirect\r\nlocation: https://shop.test/a?b\r\n",
    )?;
    site.expect(
        "-L -d data",
        "http://shop.test/a?b",
        r#""POST /a?b HTTP/1.1", "received": 4"#,
    )?;
    ensure!(
        !site.curl("-i", "/")?.contains("strict-transport-security"),
        "HSTS is sent unasked"
    );
    site.shoal("service update -d --label-add shoal.http.8000.hsts=1h shop")?;
    site.expect_soon("", "/", "strict-transport-security: max-age=3600")
}

fn other_names_are_refused(site: Site<'_>) -> Result<()> {
    const HANDSHAKE_FAILED: i32 = 35;
    let unknown = site.run(site.curl_command("--insecure", "https://unknown.test/"))?;
    ensure!(unknown.code == HANDSHAKE_FAILED, "{unknown:?}");
    site.expect("", "http://unknown.test/", "404 Not Found")?;
    ensure!(
        !site.shoal("route ls")?.contains("unknown.test"),
        "a stranger's name is listed"
    );
    Site::deploy(site.lab, "other", "http", "--replicas 0")?;
    VERSIONS.iter().try_for_each(|version| {
        site.expect(
            &format!("{version} -H Host:other.test"),
            "/",
            "421 Misdirected",
        )
    })
}

/// HAProxy passes TLS on with either version of the PROXY protocol, and stands for a CDN that terminates it.
fn a_balancer_in_front_names_the_client(site: Site<'_>) -> Result<()> {
    let own = own_address(site)?;
    let node = site.address();
    let config = format!(
        "global\n maxconn 20\ndefaults\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n\
         listen v1\n bind 127.0.0.1:8001\n server n1 {node}:443 send-proxy\n\
         listen v2\n bind 127.0.0.1:8002\n server n1 {node}:443 send-proxy-v2 proxy-v2-options crc32c\n\
         listen cdn\n bind 127.0.0.1:8003\n mode http\n option forwardfor\n \
         http-request set-header X-Forwarded-Proto https\n server n1 {node}:80\n"
    );
    fs::write(site.file("haproxy.cfg"), config)?;
    let _haproxy = site.spawn(site.command("haproxy", "-db -f haproxy.cfg"))?;
    let via = |port| {
        format!(
            "--interface 127.0.0.7 --connect-to ::127.0.0.1:{port} -H X-Forwarded-For:192.0.2.6"
        )
    };
    site.expect_soon(&via(8003), "http://shop.test/", "308")?;
    ensure!(
        site.curl(&via(8001), "/").is_err(),
        "a stranger's PROXY header is accepted"
    );

    site.shoal(&format!(
        "route config --trusted-proxies {own}/32 --proxy-protocol=true"
    ))?;
    site.expect_soon(
        &via(8003),
        "http://shop.test/",
        &format!(r#""x-forwarded-for": "127.0.0.7, {own}""#),
    )?;
    for port in [8001, 8002] {
        site.expect(&via(port), "/", r#""x-forwarded-for": "127.0.0.7""#)?;
    }
    site.expect(
        "",
        &format!("http://{node}/.well-known/shoal/health"),
        "200 OK",
    )
}

fn requests_are_logged_on_request(site: Site<'_>) -> Result<()> {
    let log = || fs::read_to_string(site.lab.node(site.node).log_path());
    site.curl("", "/unlogged")?;
    site.shoal("route config --access-log=true")?;
    wait_until("a request is logged", WAIT, || {
        site.curl("", "/logged?token=hush")?;
        Ok(log()?.lines().any(|line| {
            ["/logged", "shop.test", "status=200"]
                .iter()
                .all(|part| line.contains(part))
        }))
    })?;
    ensure!(
        !log()?.contains("hush") && !log()?.contains("/unlogged"),
        "the log has too much"
    );
    Ok(())
}

fn events_are_passed_on_at_once(site: Site<'_>) -> Result<()> {
    VERSIONS.iter().try_for_each(|version| {
        site.spawn(site.curl_command(version, "/events"))?
            .expect_line("data: 1")
    })
}

fn uploads_take_constant_memory(site: Site<'_>) -> Result<()> {
    const BYTES: u64 = 96 << 20;
    File::create(site.file("upload"))?.set_len(BYTES)?;
    let before = peak_memory(site.lab)?;
    // Without `100 Continue`, curl would wait for longer than it may run.
    for flags in [
        "--http1.1 -H Expect:100-continue --expect100-timeout 600",
        "--http2",
    ] {
        site.expect(
            &format!("{flags} -T upload"),
            "/",
            &format!(r#""received": {BYTES}"#),
        )?;
    }
    let growth = peak_memory(site.lab)?.saturating_sub(before);
    println!(
        "two uploads of {} MiB raised the peak memory by {} KiB",
        BYTES >> 20,
        growth >> 10
    );
    ensure!(growth < BYTES / 4, "the daemon grew by {growth} bytes");
    Ok(())
}

fn peak_memory(lab: &Lab) -> Result<u64> {
    let status = fs::read_to_string(format!(
        "/proc/{}/status",
        lab.node(1).daemon().context("no daemon")?
    ))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    Ok(words.nth(1).context("no VmHWM")?.parse::<u64>()? << 10)
}

fn slow_and_greedy_clients_are_bounded(site: Site<'_>) -> Result<()> {
    let begin = |(port, bytes): (u16, &[u8])| {
        let mut stream = TcpStream::connect((site.address(), port))?;
        stream.write_all(bytes)?;
        Ok(stream)
    };
    let beginnings: [(u16, &[u8]); 2] = [
        (80, b"GET / HTTP/1.1\r\nSlow: "),
        (443, b"\x16\x03\x01\x3f\xff"),
    ];
    let open = || beginnings.into_iter().cycle().take(10).map(begin).collect();
    let mut slow: Vec<TcpStream> = in_namespace(site.lab.client_namespace().as_deref(), open)?;
    let line = format!("-nv -H :authority:shop.test https://{}/", site.address());
    let frames = site.run(site.command("nghttp", &line))?.success()?;
    ensure!(
        frames.contains("MAX_CONCURRENT_STREAMS(0x03):128") && frames.contains(":status: 200"),
        "{frames}"
    );
    wait_until(
        "connections that trickle a head or a handshake are closed",
        WAIT,
        || {
            slow.retain_mut(|stream| stream.write_all(b"x").is_ok());
            Ok(slow.is_empty())
        },
    )
    .map(drop)
}

fn only_safe_requests_are_repeated(site: Site<'_>) -> Result<()> {
    for flags in ["", "-d data", "-X PUT"] {
        site.expect(
            flags,
            "/drop",
            "502 Bad Gateway: the connection to the application closed",
        )?;
    }
    wait_until("the application got only GET twice", WAIT, || {
        let log = site.shoal("service logs --raw shop")?;
        Ok(log
            .lines()
            .filter_map(|line| line.strip_prefix("dropped "))
            .eq(["GET", "GET", "POST", "PUT"]))
    })
    .map(drop)
}

fn timeouts_count_silence(site: Site<'_>) -> Result<()> {
    site.shoal("service update -d --label-add shoal.http.8000.timeout=3s shop")?;
    site.expect_soon(
        "-m 10",
        "/hang",
        "504 Gateway Timeout: the application did not respond in time",
    )?;
    // At this rate the upload takes twice as long as the timeout.
    File::create(site.file("upload"))?.set_len(1_200_000)?;
    site.expect(
        "--limit-rate 200000 -T upload",
        "/",
        r#""received": 1200000"#,
    )
}

fn errors_name_their_cause(site: Site<'_>) -> Result<()> {
    site.shoal("service update -d --http-add shop.test/closed:9,tls=internal shop")?;
    site.expect_soon(
        "",
        "/closed",
        "\r\n\r\n502 Bad Gateway: the application does not accept connections\n",
    )?;
    site.shoal("service scale shop=0")?;
    site.expect_soon(
        "",
        "/",
        "\r\n\r\n503 Service Unavailable: no healthy instance of the application is running\n",
    )
}
