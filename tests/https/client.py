"""Clients of app.py: client.py websocket|socketio|grpc NAME ADDRESS ROOT_CERTIFICATE."""

import asyncio
import os
import queue
import ssl
import sys
from pathlib import Path

import grpc
import websockets

TIMEOUT = 60


async def talk_websocket(name: str, address: str, root: str) -> None:
    """Sends each line of the input on one connection, and prints its echo."""
    context = ssl.create_default_context(cafile=root)
    async with websockets.connect(f"wss://{name}", host=address, port=443, ssl=context, server_hostname=name) as socket:
        while line := await asyncio.to_thread(sys.stdin.readline):
            await socket.send(line)
            print(await asyncio.wait_for(socket.recv(), TIMEOUT), end="", flush=True)


async def talk_socketio(name: str, address: str, root: str) -> None:
    """Opens twenty sessions with the default transports, and prints how many tasks have answered."""
    import aiohttp
    import socketio

    class Resolver(aiohttp.ThreadedResolver):
        async def resolve(self, host: str, port: int, family: int) -> list[dict]:
            return [{**found, "hostname": host} for found in await super().resolve(address, port, family)]

    context = ssl.create_default_context(cafile=root)
    tasks = set()
    for _ in range(20):
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(resolver=Resolver(), ssl=context)) as browser:
            client = socketio.AsyncClient(http_session=browser, reconnection=False, request_timeout=TIMEOUT)
            await client.connect(f"https://{name}", wait_timeout=TIMEOUT)
            tasks.add(await client.call("task"))
            assert client.transport() == "websocket"
            await client.disconnect()
    print(len(tasks))


def talk_grpc(name: str, address: str, root: str) -> None:
    """Sends each message after the echo of the last, and prints how the calls end."""
    credentials = grpc.ssl_channel_credentials(Path(root).read_bytes())
    channel = grpc.secure_channel(f"ipv4:{address}:443", credentials, [("grpc.ssl_target_name_override", name)])
    outbox = queue.Queue()
    call = channel.stream_stream("/Test/Echo")(iter(outbox.get, None), timeout=TIMEOUT)
    for size in (1, 3_000_000, 10):
        message = os.urandom(size)
        outbox.put(message)
        assert next(call) == message
    outbox.put(None)
    assert list(call) == []
    print(call.code().name, dict(call.trailing_metadata())["farewell"])
    print(channel.unary_unary("/Test/Missing").future(b"", timeout=TIMEOUT).code().name)


if sys.argv[1] == "websocket":
    asyncio.run(talk_websocket(*sys.argv[2:]))
elif sys.argv[1] == "socketio":
    asyncio.run(talk_socketio(*sys.argv[2:]))
else:
    talk_grpc(*sys.argv[2:])
