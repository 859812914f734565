"""A guest book: POST adds a name, and GET lists the names."""

import signal
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2

TITLE = "Guest book, version 1"
PASSWORD = Path("/run/secrets/password").read_text().strip()
NAME_BYTES_MAX = 100


def query(statement: str, *values: str) -> list[str]:
    connection = psycopg2.connect(host="db", user="postgres", password=PASSWORD, connect_timeout=3)
    with closing(connection), connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS guests (name text)")
        cursor.execute(statement, values)
        return [name for (name,) in cursor]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        # The health check leaves the database out: restarting this server would not bring it back.
        if self.path == "/health":
            self.answer(200, "ok")
        else:
            self.answer_with_names(TITLE, "SELECT name FROM guests ORDER BY name LIMIT 100")

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        if 0 < length <= NAME_BYTES_MAX:
            name = self.rfile.read(length).decode(errors="replace")
            self.answer_with_names("Added", "INSERT INTO guests VALUES (%s) RETURNING name", name)
        else:
            self.answer(400, f"Send a name of 1 to {NAME_BYTES_MAX} bytes.")

    def answer_with_names(self, heading: str, statement: str, *values: str) -> None:
        try:
            self.answer(200, f"{heading}: {', '.join(query(statement, *values)) or 'nobody yet'}")
        except psycopg2.OperationalError as error:
            self.log_error("%s", error)
            self.answer(503, "The database does not answer.")

    def answer(self, status: int, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


# The first process of a container ignores SIGTERM unless it has a handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
