"""Serves HTTP on port 80 of the address in the first argument, and prints each request with its body."""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        print(self.command, self.path, flush=True)
        print(body.decode(), flush=True)
        self.send_response(204)
        self.end_headers()

    do_GET = do_POST


HTTPServer((sys.argv[1], 80), Handler).serve_forever()
