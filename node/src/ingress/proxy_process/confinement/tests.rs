use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use rustix::net::{SendFlags, Shutdown};

use super::*;

/// Has the data directory in the process that is confined.
const DIRECTORY: &str = "SHOAL_TEST_CONFINED";
const MACHINE_BYTES: u64 = 1 << 30;

/// Runs the calling test again in a process of its own, and there calls `attack`.
fn in_new_process(attack: fn(&Path)) {
    if let Some(directory) = env::var_os(DIRECTORY) {
        return attack(directory.as_ref());
    }

    let directory = tempfile::tempdir().unwrap();
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            std::thread::current().name().unwrap(),
            "--ignored",
            "--nocapture",
        ])
        .env(DIRECTORY, directory.path())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
}

/// Creates a key, an API socket and a task. Returns the sockets, and the task's address.
fn targets(directory: &Path) -> (impl Sized, SocketAddr) {
    fs::write(directory.join("key"), "secret").unwrap();
    let api = UnixListener::bind(directory.join("api")).unwrap();
    let task = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = task.local_addr().unwrap();
    ((api, task), address)
}

fn assert_out_of_reach(directory: &Path, task: SocketAddr) {
    assert!(fs::read(directory.join("key")).is_err());
    assert!(fs::read("/../etc/passwd").is_err());
    assert!(fs::write("/file", "").is_err());
    assert!(UnixStream::connect(directory.join("api")).is_err());
    assert!(TcpStream::connect(task).is_err());
    assert!(
        Vec::<u8>::new()
            .try_reserve(MACHINE_BYTES as usize)
            .is_err()
    );
    // Success would end the test without its result.
    let _ = Command::new("/bin/true").exec();
}

#[test]
#[ignore = "needs root"]
fn confined_code_reaches_no_file_socket_or_program() {
    in_new_process(|directory| {
        let (_sockets, task) = targets(directory);
        let lent = TcpListener::bind("127.0.0.1:0").unwrap();

        let confinement = Confinement::isolate(MACHINE_BYTES);
        assert_eq!(process::geteuid().as_raw(), ID);
        assert_out_of_reach(directory, task);
        assert_eq!(confinement.filter_calls(), BTreeMap::new());
        assert_out_of_reach(directory, task);

        // A socket from the daemon belongs to the host's network.
        rustix::net::shutdown(&lent, Shutdown::Both).unwrap();
        assert!(rustix::net::connect(&lent, &task).is_err());
        let fast_open = SendFlags::from_bits_retain(libc::MSG_FASTOPEN.cast_unsigned());
        assert_eq!(
            rustix::net::sendto(&lent, b"x", fast_open, &task),
            Err(rustix::io::Errno::PERM)
        );
    });
}

#[test]
#[ignore = "needs root"]
fn layers_that_the_host_refuses_are_reported_and_the_others_hold() {
    in_new_process(|directory| {
        let (_sockets, task) = targets(directory);
        drop_privileges().unwrap();

        let missing = Confinement::isolate(MACHINE_BYTES).filter_calls();
        assert_eq!(
            Vec::from_iter(missing.into_keys()),
            [Layer::Network, Layer::Files, Layer::User]
        );
        assert_out_of_reach(directory, task);
    });
}
