"""Stands in front of pebble, and adds what it lacks: slow validations, refusals on demand, and renewal windows (RFC 9773).

Files in the working directory steer it. 'refuse' has the type of a problem for the next order, and optionally seconds
for Retry-After. With 'ari', the first certificate that is asked about is due at once. Orders are logged to 'orders'.
"""

import base64
import http.client
import http.server
import json
import ssl
import sys
import threading
import time
from pathlib import Path

ADDRESS = sys.argv[1]
VALIDATION_SECONDS = 2
asked_about = []
validating: set[str] = set()


class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response(status)
        for name in ("Location", "Replay-Nonce", "Retry-After"):
            if name in headers:
                self.send_header(name, headers[name])
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def forward(self, body: bytes) -> tuple[int, dict[str, str], bytes]:
        pebble = http.client.HTTPSConnection(ADDRESS, 14000, context=client_context)
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        return response.status, dict(response.headers), response.read()

    def validate_slowly(self, request: bytes) -> None:
        """As with Let's Encrypt, the challenge stays pending during its validation, and a second request is refused."""
        if self.path in validating:
            status, body = 409, {"type": "urn:ietf:params:acme:error:conflict", "detail": "the validation is running"}
        else:
            status, body = 200, {"type": "http-01", "url": self.path, "token": "", "status": "pending"}
            validating.add(self.path)
            threading.Timer(VALIDATION_SECONDS, self.validate, [request]).start()
        self.answer(status, {}, json.dumps(body).encode())

    def validate(self, request: bytes) -> None:
        self.forward(request)
        validating.discard(self.path)

    def do_HEAD(self) -> None:
        self.answer(*self.forward(b""))

    def do_GET(self) -> None:
        if self.path.startswith("/ari/"):
            asked_about.append(self.path)
            year = 2000 if self.path == asked_about[0] else 2200
            window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
            self.answer(200, {"Retry-After": "21600"}, json.dumps({"suggestedWindow": window}).encode())
            return
        status, headers, body = self.forward(b"")
        self.answer(status, headers, extended(body, "renewalInfo", Path("ari").exists() and f"https://{ADDRESS}/ari"))

    def do_POST(self) -> None:
        request = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path.startswith("/chalZ/"):
            self.validate_slowly(request)
        elif self.path != "/order-plz":
            self.answer(*self.forward(request))
        elif Path("refuse").exists():
            kind, _, seconds = Path("refuse").read_text().partition(" ")
            Path("refuse").unlink()
            log_order("refused")
            problem = json.dumps({"type": f"urn:ietf:params:acme:error:{kind}", "detail": kind}).encode()
            self.answer(*((429, {"Retry-After": seconds}) if seconds else (403, {})), problem)
        else:
            replaces = json.loads(base64.urlsafe_b64decode(json.loads(request)["payload"] + "==")).get("replaces")
            status, headers, body = self.forward(request)
            if status == http.HTTPStatus.CREATED:
                log_order("replacement" if f"/ari/{replaces}" in asked_about else "new")
            self.answer(status, headers, extended(body, "replaces", replaces))


def extended(body: bytes, field: str, value: object) -> bytes:
    return json.dumps({**json.loads(body), field: value}).encode() if value else body


def log_order(kind: str) -> None:
    with Path("orders").open("a") as log:
        log.write(f"{kind} {time.monotonic()}\n")


client_context = ssl.create_default_context(cafile="acme.pem")
server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server_context.load_cert_chain("acme.pem", "acme.key")
server = http.server.ThreadingHTTPServer((ADDRESS, 443), Handler)
server.socket = server_context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
