"""Makes images for tests, as none can be pulled: images.py OUTPUT NAME...

They are one image under many names: busybox with an entry point that does what those of official images do. It runs a command that
the image has, and takes anything else for arguments of a program that stays, until it is told to end. So stack files and tests that
name `redis:7-alpine` or `nginx` run as they are written. Programs of health checks, `curl` or `pg_isready`, say that all is well.
Equal names give an equal archive. Source: OCI image specification 1.1, Docker image specification 1.2.
"""

import hashlib
import io
import json
import shutil
import subprocess
import sys
import tarfile
import types

# A first process without a handler ignores SIGTERM, so this one has one. `wait` is interrupted by a signal, `sleep` is not.
STAY = """#!/bin/sh
trap 'exit 0' TERM INT QUIT HUP USR1 USR2 WINCH
echo "this image stands for another one: $0 $*"
while :; do sleep 3600 & wait $!; done
"""
ENTRY = """#!/bin/sh
case "${1:-}" in
  '' | -*) exec /usr/local/bin/stay "$@" ;;
esac
if command -v "$1" >/dev/null; then exec "$@"; fi
exec /usr/local/bin/stay "$@"
"""
WELL = "#!/bin/sh\nexit 0\n"
# Enough of Python for what tests have it say: the text of a `print`, as often as a `range` says.
PYTHON = """#!/bin/sh
[ "${1:-}" = -c ] || exec /usr/local/bin/stay "$@"
text=$(echo "$2" | sed -n "s/.*print(['\\"]\\(.*\\)['\\"]).*/\\1/p")
count=$(echo "$2" | sed -n "s/.*range(\\([0-9]*\\)).*/\\1/p")
for _ in $(seq "${count:-1}"); do echo "$text"; done
"""
CHECKS = (
    "curl pg_isready redis-cli mysqladmin mariadb-admin healthcheck.sh mongosh rabbitmq-diagnostics rabbitmqctl pg_dump"
).split()
USERS = {"root": 0, "postgres": 70, "www-data": 82, "redis": 999, "node": 1000, "nobody": 65534, "nginx": 101}


def file(archive, path, data, mode=0o644, **fields):
    entry = tarfile.TarInfo(path)
    entry.size, entry.mode = len(data), mode
    for name, value in fields.items():
        setattr(entry, name, value)
    archive.addfile(entry, io.BytesIO(data))


def layer(programs):
    """Returns a file system with busybox, what stands for other programs, and further programs by their paths."""
    busybox = shutil.which("busybox") or sys.exit("needs busybox (Debian: busybox-static)")
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for path in "bin etc root usr usr/bin usr/local usr/local/bin var var/run var/log".split():
            file(archive, path, b"", 0o755, type=tarfile.DIRTYPE)
        file(archive, "tmp", b"", 0o1777, type=tarfile.DIRTYPE)
        with open(busybox, "rb") as program:
            file(archive, "bin/busybox", program.read(), 0o755)
        for applet in sorted(set(applets) - {"busybox"}):
            file(archive, f"bin/{applet}", b"", 0o777, type=tarfile.SYMTYPE, linkname="/bin/busybox")
        file(archive, "usr/local/bin/entry", ENTRY.encode(), 0o755)
        file(archive, "usr/local/bin/stay", STAY.encode(), 0o755)
        file(archive, "usr/local/bin/python", PYTHON.encode(), 0o755)
        for path, data in programs.items():
            file(archive, path, data, 0o755)
        # What stack files name as an entry point.
        for path in ("bin/bash", "cron.sh"):
            file(archive, path, ("#!/bin/sh\nexec /bin/sh \"$@\"\n" if path == "bin/bash" else STAY).encode(), 0o755)
        for name in CHECKS:
            file(archive, f"usr/local/bin/{name}", WELL.encode(), 0o755)
        users = "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for name, number in USERS.items())
        groups = "".join(f"{name}:x:{number}:\n" for name, number in USERS.items())
        file(archive, "etc/passwd", users.encode())
        file(archive, "etc/group", groups.encode())
    return out.getvalue()


def full_name(name):
    """Returns a name with its registry and tag, as containerd has it."""
    first, _, rest = name.partition("/")
    if not rest:
        name = f"docker.io/library/{name}"
    elif "." not in first and ":" not in first and first != "localhost":
        name = f"docker.io/{name}"
    return name if ":" in name.rsplit("/", 1)[1] else f"{name}:latest"


def pack(output, names, programs=types.MappingProxyType({}), variables=()):
    """Writes an archive with an image. `variables` are further ones of its environment, each as NAME=VALUE."""
    blobs = {}

    def blob(data, media_type):
        digest = hashlib.sha256(data).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = data
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(data)}

    def encoded(value):
        return json.dumps(value, sort_keys=True).encode()

    files = blob(layer(programs), "application/vnd.oci.image.layer.v1.tar")
    config = {
        "architecture": "amd64",
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": {
            "Entrypoint": ["/usr/local/bin/entry"],
            "Env": ["PATH=/usr/local/bin:/usr/bin:/bin", *variables],
            "WorkingDir": "/",
        },
        "rootfs": {"type": "layers", "diff_ids": [files["digest"]]},
        "history": [{"created": "1970-01-01T00:00:00Z", "created_by": "images.py"}],
    }
    config = blob(encoded(config), "application/vnd.oci.image.config.v1+json")
    media_type = "application/vnd.oci.image.manifest.v1+json"
    manifest = blob(encoded({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [files]}), media_type)
    full = sorted({full_name(name) for name in names})
    entries = [
        manifest
        | {"annotations": {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name.rsplit(":", 1)[1]}}
        for name in full
    ]
    tags = [name.removeprefix("docker.io/").removeprefix("library/") for name in full]
    path = {"Config": config, "Layers": files}
    path = {key: "blobs/" + value["digest"].replace(":", "/") for key, value in path.items()}
    docker = [{"Config": path["Config"], "RepoTags": tags, "Layers": [path["Layers"]]}]
    with tarfile.open(output, "w", format=tarfile.USTAR_FORMAT) as archive:
        file(archive, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
        index = {"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": entries}
        file(archive, "index.json", encoded(index))
        file(archive, "manifest.json", encoded(docker))
        for name, data in sorted(blobs.items()):
            file(archive, name, data)


if __name__ == "__main__":
    pack(sys.argv[1], sys.argv[2:] or sys.exit(__doc__.splitlines()[0]))
