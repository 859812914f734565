"""Serves the current directory over SFTP: sftp_server.py ADDRESS PORT.

Writes the client's key, id_ed25519, and its known_hosts there once it listens.
"""

import asyncio
import sys
from pathlib import Path

import asyncssh


async def serve(address: str, port: int) -> None:
    host_key = asyncssh.generate_private_key("ssh-ed25519")
    client_key = asyncssh.generate_private_key("ssh-ed25519")
    server = await asyncssh.listen(
        address,
        port,
        server_host_keys=[host_key],
        authorized_client_keys=asyncssh.import_authorized_keys(client_key.export_public_key().decode()),
        sftp_factory=lambda channel: asyncssh.SFTPServer(channel, chroot=bytes(Path.cwd())),
    )
    client_key.write_private_key("id_ed25519")
    Path("known_hosts").write_text(f"[{address}]:{port} {host_key.export_public_key().decode()}")
    await server.wait_closed()


asyncio.run(serve(sys.argv[1], int(sys.argv[2])))
