//! Images with unusual files at the paths of mount points and of the init layer.

use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::MountKind;

use super::{Row, row};
use crate::odd_images::image::{Image, dir, file, link};

fn mount(image: &mut Image, target: &str) {
    image.spec.mounts.push(Mount {
        kind: MountKind::Tmpfs,
        target: target.to_owned(),
        ..Mount::default()
    });
}

pub const ROWS: &[Row] = &[
    row(
        "ko",
        "nothing but a program",
        |_| {},
        &["directory /", "/etc/mtab"],
    ),
    row(
        "OpenWrt",
        "files for names are links to nothing",
        |image| {
            image.layer(&[
                dir("etc/"),
                link("etc/resolv.conf", "../tmp/resolv.conf"),
                link("etc/hosts", "/run/none/hosts"),
                link("etc/hostname", "hostname"),
            ]);
        },
        &["regular file 644 0:0 0:0  1 new /etc/resolv.conf"],
    ),
    row(
        "by hand",
        "/etc leads to another directory",
        |image| {
            image.layer(&[
                dir("usr/"),
                dir("usr/etc/"),
                file("usr/etc/passwd", "app:x:5:6::/:\n"),
                link("etc", "/usr/etc"),
            ]);
        },
        &["directory 755 0:0 0:0   new /etc"],
    ),
    row(
        "by hand",
        "/dev, /proc and /sys are links, one of them to itself",
        |image| {
            image.layer(&[
                link("dev", "/run/dev"),
                link("proc", "proc"),
                link("sys", "../../sys"),
            ])
        },
        &["directory"],
    ),
    row(
        "by hand",
        "/dev, /proc and /sys are files",
        |image| image.layer(&[file("dev", ""), file("proc", ""), file("sys", "")]),
        &["directory"],
    ),
    row(
        "debootstrap",
        "files in /proc and /sys",
        |image| {
            image.layer(&[
                dir("proc/"),
                file("proc/cmdline", "x"),
                dir("sys/"),
                file("sys/x", "x"),
                dir("dev/"),
            ])
        },
        &["directory"],
    ),
    row(
        "by hand",
        "/etc is a file",
        |image| image.layer(&[file("etc", "")]),
        &["/etc/hosts"],
    ),
    row(
        "by hand",
        "/etc/hosts is a directory",
        |image| image.layer(&[dir("etc/"), dir("etc/hosts/"), file("etc/hosts/x", "x")]),
        &["refused"],
    ),
    row(
        "debootstrap",
        "/etc/mtab is a file of the builder",
        |image| image.layer(&[dir("etc/"), file("etc/mtab", "/dev/sda1 / ext4 rw 0 0\n")]),
        &["'/etc/mtab' -> '/proc/mounts'"],
    ),
    row(
        "Yocto",
        "the target of a mount is a link to nothing",
        |image| {
            image.layer(&[
                dir("var/"),
                link("var/log", "volatile/log"),
                link("var/tmp", "volatile/tmp"),
            ]);
            mount(image, "/var/log");
            mount(image, "/var/tmp/deep");
        },
        &["/var/volatile/log", "/var/volatile/tmp/deep"],
    ),
    row(
        "by hand",
        "the target of a mount leads out of the root",
        |image| {
            image.layer(&[
                link("data", "../../../../outside"),
                link("more", "/data/../../more-outside"),
            ]);
            mount(image, "/data");
            mount(image, "/more");
        },
        &[" /outside", " /more-outside"],
    ),
    row(
        "by hand",
        "the target of a mount is a link to itself",
        |image| {
            image.layer(&[link("data", "data")]);
            mount(image, "/data");
        },
        &["refused"],
    ),
    row(
        "by hand",
        "the target of a directory is a file",
        |image| {
            image.layer(&[file("data", "x")]);
            mount(image, "/data");
        },
        &["refused"],
    ),
    row(
        "rpm-ostree",
        "homes and other directories are links below /var, which is empty",
        |image| {
            let links = [
                ("home", "var/home"),
                ("root", "var/roothome"),
                ("srv", "var/srv"),
                ("opt", "var/opt"),
            ];
            image.layer(&links.map(|(name, target)| link(name, target)));
            image.layer(&[dir("var/")]);
            image.set("WorkingDir", "/opt/app");
        },
        &["directory /var/opt/app"],
    ),
];
