"""The application of `scripts/chaos site`: `app.py web` or `app.py db`.

`GET /` is a page, `GET /write/N` stores row N, and `GET /rows` lists the rows. `web` forwards the last two to `db`,
and listens only after START_SECONDS.
"""

import http.client
import http.server
import os
import signal
import socketserver
import sys
import time
import urllib.request

ROWS = "/data/rows"
# Every fourth row needs a new block, so a full disk is noticed at once. No row is split between two blocks.
ROW_BYTES = 1024
DATABASE_TIMEOUT_SECONDS = 3


def web(path: str) -> bytes:
    if path == "/":
        return b"page\n"
    with urllib.request.urlopen(f"http://db:8000{path}", timeout=DATABASE_TIMEOUT_SECONDS) as response:
        return response.read()


def db(path: str) -> bytes:
    if path == "/rows":
        with open(ROWS, "rb") as rows:
            return b"\n".join(rows.read().replace(b"\0", b" ").split())

    with open(ROWS, "ab") as rows:
        rows.write(path.removeprefix("/write/").encode().ljust(ROW_BYTES))
        rows.flush()
        os.fsync(rows.fileno())
    return b"stored\n"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            status, body = 200, ROLE(self.path)
        except (OSError, http.client.HTTPException) as error:
            status, body = 500, str(error).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Logs nothing, so that a page does not depend on the node's disk."""


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128

    def handle_error(self, *_: object) -> None:
        """Ignores clients that have timed out."""


ROLE = {"web": web, "db": db}[sys.argv[1]]
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
time.sleep(float(os.environ.get("START_SECONDS", "0")))
Server(("", 8000), Handler).serve_forever()
