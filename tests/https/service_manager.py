"""Stands in for systemd's file descriptor store: service_manager.py SOCKET [PROGRAM ARGUMENT...].

Alone it keeps the descriptors that a daemon sends to SOCKET. With a program, it becomes that program with those
descriptors, as sd_listen_fds(3) describes.
"""

import fcntl
import os
import socket
import sys

FIRST = 3
MOST = 200


def keep(path: str) -> None:
    inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    inbox.bind(path)
    print("ready", flush=True)
    store = {}
    while True:
        message, descriptors, _, _ = socket.recv_fds(inbox, 4096, 1)
        fields = dict(line.split("=", 1) for line in message.decode().splitlines())
        if "FDSTORE" in fields:
            assert fields["FDNAME"] not in store, "the last daemon left a socket in the store"
            store[fields["FDNAME"]] = descriptors[0]
        elif "FDSTOREREMOVE" in fields:
            os.close(store.pop(fields["FDNAME"]))
        elif "START" in fields:
            with socket.socket(fileno=descriptors[0]) as starter:
                socket.send_fds(starter, [":".join(store).encode()], list(store.values()))


def start(path: str, command: list[str]) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as outbox:
        outbox.connect(path)
        socket.send_fds(outbox, [b"START=1"], [theirs.fileno()])
        theirs.close()
        names, received, _, _ = socket.recv_fds(ours, 1 << 16, MOST)
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 2 * MOST) for descriptor in received]
    os.closerange(FIRST, 2 * MOST)
    for number, descriptor in enumerate(moved, FIRST):
        os.dup2(descriptor, number)
        os.set_blocking(number, True)
    os.environ.update(NOTIFY_SOCKET=path, LISTEN_PID=str(os.getpid()))
    os.environ.update(LISTEN_FDS=str(len(moved)), LISTEN_FDNAMES=names.decode())
    os.execv(command[0], command)


if sys.argv[2:]:
    start(sys.argv[1], sys.argv[2:])
else:
    keep(sys.argv[1])
