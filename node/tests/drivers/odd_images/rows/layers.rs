//! How builders write the files of an image.

use super::{Row, row};
use crate::odd_images::image::{device, dir, file, hard_link, link, other};

pub const ROWS: &[Row] = &[
    row(
        "BuildKit",
        "the same empty layer for each WORKDIR that exists already",
        |image| {
            image.layer(&[dir("data/")]);
            image.layer(&[]);
            image.layer(&[file("data/x", "x")]);
            image.layer(&[]);
            image.set("WorkingDir", "/data");
        },
        &["directory /data", "/data/x"],
    ),
    row(
        "BuildKit",
        "equal layers with another between them that removes their file",
        |image| {
            image.layer(&[dir("opt/"), file("opt/x", "one")]);
            image.layer(&[dir("opt/"), file("opt/.wh.x", ""), file("opt/y", "two")]);
            image.layer(&[dir("opt/"), file("opt/x", "one")]);
        },
        &["/opt/x", "/opt/y"],
    ),
    row(
        "BuildKit",
        "COPY --link brings the parents of a file along, and replaces a link by a directory",
        |image| {
            image.layer(&[dir("real/"), file("real/a", "a"), link("app", "real")]);
            image.layer(&[dir("app/"), file("app/b", "b").owner(7, 8)]);
        },
        &["/app/b", "7:8"],
    ),
    row(
        "kaniko",
        "an entry for the root in every layer",
        |image| {
            image.layer(&[dir("/"), dir("app/"), file("app/hello", "hello")]);
            image.layer(&[dir("/").mode(0o700).owner(1, 1), file("app/more", "more")]);
        },
        &["/app/hello", "/app/more"],
    ),
    row(
        "bazel rules_docker",
        "names that begin with './'",
        |image| {
            image.layer(&[
                dir("./"),
                dir("./app"),
                file("./app/x", "x").owner(3, 4),
                link("./app/run", "x"),
            ])
        },
        &["3:4", "/app/run"],
    ),
    row(
        "bazel rules_oci",
        "files without their directories, and bsdtar's records for times and flags",
        |image| {
            let records = |entry: crate::odd_images::image::Entry| {
                entry
                    .record("LIBARCHIVE.creationtime", "1000000000.5")
                    .record("SCHILY.fflags", "nodump")
            };
            image
                .layer(&[records(file("app/deep/x", "x")).record("mtime", "1000000001.123456789")]);
        },
        &["1000000001 /app/deep/x"],
    ),
    row(
        "jib",
        "the same directories in each layer, and files of the first second",
        |image| {
            image.layer(&[
                dir("app/"),
                dir("app/libs/"),
                file("app/libs/a.jar", "a").record("mtime", "1"),
            ]);
            image.layer(&[
                dir("app/"),
                dir("app/classes/"),
                file("app/classes/B.class", "b").record("mtime", "1"),
            ]);
        },
        &["1 /app/libs/a.jar", "1 /app/classes/B.class"],
    ),
    row(
        "Docker before 1.10",
        "aufs' own files, and names that hide others",
        |image| {
            image.layer(&[
                dir("a/"),
                file("a/x", "x"),
                file("a/y", "y"),
                dir("b/"),
                file("b/x", "x"),
                file("c", "c"),
            ]);
            image.layer(&[
                file(".wh..wh.aufs", ""),
                dir(".wh..wh.plnk"),
                dir(".wh..wh.orph"),
                file("a/.wh.x", ""),
                dir("b/"),
                file("b/.wh..wh..opq", ""),
                file("b/new", "new"),
                file(".wh.c", ""),
            ]);
        },
        &["/a/y", "/b/new"],
    ),
    row(
        "docker import",
        "a whole system with devices, pipes, hard links and special modes",
        |image| {
            image.layer(&[
                dir("./").mode(0o555),
                dir("./dev/"),
                device("./dev/tty0", 4, 0),
                dir("./etc/"),
                file("./etc/hostname", "of-the-builder\n"),
                file("./etc/one", "one"),
                hard_link("./etc/two", "./etc/one"),
                other(b'6', "./etc/pipe", ""),
                dir("./tmp/").mode(0o1777),
                file("./su", "su").mode(0o4755),
            ]);
        },
        &["/etc/two", "4755", "1777", "fifo"],
    ),
    row(
        "docker commit",
        "files that take the place of directories, and the other way round",
        |image| {
            image.layer(&[
                dir("a/"),
                file("a/x", "x"),
                file("b", "b"),
                dir("c/"),
                file("c/y", "y"),
            ]);
            image.layer(&[
                file("a", "a file"),
                dir("b/"),
                file("b/z", "z"),
                link("c", "b"),
            ]);
        },
        &["/b/z", "'/c' -> 'b'"],
    ),
    row(
        "buildah in OpenShift",
        "owners beyond the range of a header",
        |image| {
            image.layer(&[file("x", "x")
                .record("uid", "1000700000")
                .record("gid", "1000700001")])
        },
        &["1000700000:1000700001"],
    ),
    row(
        "GNU tar",
        "long names in entries of their own",
        |image| {
            let name = ["long"; 40].join("-");
            image.layer(&[
                other(b'L', "././@LongLink", format!("{name}\0")),
                file("short", "x"),
            ]);
        },
        &["long-long"],
    ),
    row(
        "nix dockerTools",
        "absolute names, files that nobody may write, and links into the store",
        |image| {
            let store = "/nix/store/7qz0v1fqi8xnlzlmfb4xc2ghw4xvxrpd-hello";
            image.layer(&[
                dir("/nix"),
                dir("/nix/store"),
                dir(store).mode(0o555),
                file(format!("{store}/hello"), "hello").mode(0o444),
            ]);
            image.layer(&[
                dir("./"),
                dir("./bin"),
                link("./bin/hello", format!("{store}/hello")),
            ]);
        },
        &["-hello/hello"],
    ),
    row(
        "nix streamLayeredImage",
        "a hundred layers",
        |image| {
            for number in 0..100 {
                image.layer(&[
                    dir("/nix"),
                    dir("/nix/store"),
                    file(format!("/nix/store/{number}"), ""),
                ]);
            }
        },
        &["/nix/store/0", "/nix/store/99"],
    ),
    row(
        "apko",
        "devices in /dev",
        |image| {
            image.layer(&[
                dir("dev"),
                device("dev/null", 1, 3),
                device("dev/console", 5, 1).mode(0o620),
            ]);
        },
        &["/dev"],
    ),
    row(
        "ko",
        "absolute directories where the base image has a link",
        |image| {
            image.layer(&[dir("run/"), dir("var/"), link("var/run", "/run")]);
            image.layer(&[
                dir("/var"),
                dir("/var/run"),
                dir("/var/run/ko"),
                file("/var/run/ko/x", "x").mode(0o555),
            ]);
        },
        &["/var/run/ko/x"],
    ),
    row(
        "Fedora's bind-chroot",
        "a device in a jail of a program, which opens it",
        |image| {
            image.layer(&[dir("var/"), dir("var/jail/"), device("var/jail/null", 1, 3)]);
            image.set(
                "Entrypoint",
                [
                    "/probe/busybox",
                    "sh",
                    "-c",
                    "echo x > /var/jail/null && echo opened",
                ]
                .as_slice(),
            );
        },
        &["opened"],
    ),
    row(
        "by hand",
        "files below a link of the same layer",
        |image| {
            image.layer(&[
                dir("usr/lib"),
                link("libx", "usr/lib"),
                file("libx/hello", "hello"),
            ])
        },
        &["/usr/lib/hello"],
    ),
    row(
        "umoci",
        "extended attributes and times before 1970",
        |image| {
            image.layer(&[
                file("x", "x")
                    .record("SCHILY.xattr.user.kind", "odd")
                    .record("mtime", "-1.5"),
                file("y", "y").record("SCHILY.xattr.user.rootlesscontainers", [8, 1]),
            ]);
        },
        &["/x", "/y"],
    ),
    row(
        "by hand",
        "names in Latin-1",
        |image| image.layer(&[file(b"caf\xe9", "x"), link("menu", b"caf\xe9")]),
        &["cafM-i"],
    ),
];
