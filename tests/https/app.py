"""The application behind the HTTP proxy in cluster tests: app.py KIND, on port 8000 after $DELAY seconds.

It exits at once on SIGTERM, as many programs do, so it loses every request that was not drained before.
"""

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORT = 8000


class Handler(BaseHTTPRequestHandler):
    """Describes each request in JSON. /events, /hang and /drop never finish their response."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        left = int(self.headers.get("content-length", 0))
        received = 0
        while part := self.rfile.read(min(left - received, 1 << 20)):
            received += len(part)
        if self.path.startswith("/drop"):
            print("dropped", self.command, flush=True)
            self.close_connection = True
            return
        if self.path == "/events":
            self.respond({"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"}, b"9\r\ndata: 1\n\n\r\n")
        if self.path in ("/events", "/hang"):
            threading.Event().wait()
        if self.path == "/slow":
            time.sleep(2)
        if self.path.startswith("/resolve/"):
            socket.gethostbyname(self.path.removeprefix("/resolve/"))
        if self.path == "/work":
            time.sleep(0.04)
        headers = {name.lower(): "|".join(self.headers.get_all(name)) for name in self.headers}
        seen = {"task": os.environ["SHOAL_TASK_ID"], "line": self.requestline, "received": received, **headers}
        body = json.dumps(seen).encode() + b"\n"
        self.respond({"Content-Length": str(len(body))}, body)

    do_POST = do_PUT = do_GET

    def respond(self, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(200)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


def serve_http() -> None:
    ThreadingHTTPServer.request_queue_size = 256
    ThreadingHTTPServer(("", PORT), Handler).serve_forever()


def serve_websocket() -> None:
    import asyncio

    import websockets

    async def echo(peer: "websockets.WebSocketServerProtocol") -> None:
        async for message in peer:
            await peer.send(message)

    async def serve() -> None:
        async with websockets.serve(echo, "0.0.0.0", PORT):
            await asyncio.Future()

    asyncio.run(serve())


def serve_socketio() -> None:
    import socketio
    from aiohttp import web

    server = socketio.AsyncServer()
    server.on("task", lambda _: os.environ["SHOAL_TASK_ID"])
    application = web.Application()
    server.attach(application)
    web.run_app(application, host="0.0.0.0", port=PORT)


def serve_crowd() -> None:
    """Serves thousands at once: WebSockets that echo at /socket, and an endless download at /download."""
    import resource

    from aiohttp import web

    async def echo(request: web.Request) -> web.StreamResponse:
        peer = web.WebSocketResponse()
        await peer.prepare(request)
        async for message in peer:
            await peer.send_str(message.data)
        return peer

    async def download(request: web.Request) -> web.StreamResponse:
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(bytes(1 << 16))

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    application = web.Application()
    application.add_routes([web.get("/socket", echo), web.get("/download", download)])
    web.run_app(application, host="0.0.0.0", port=PORT)


def serve_grpc() -> None:
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    def echo(messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        yield from messages
        context.set_trailing_metadata([("farewell", "bye")])

    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(f"0.0.0.0:{PORT}")
    server.start()
    server.wait_for_termination()


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
time.sleep(int(os.environ.get("DELAY", "0")))
globals()[f"serve_{sys.argv[1]}"]()
