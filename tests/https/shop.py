"""A Flask application for tests of releases. $VERSION names its assets, and $FAULT is the bug that it ships with."""

import os
import socket
import threading
import time

from flask import Flask, Response, abort, redirect

VERSION = os.environ["VERSION"]
FAULT = os.environ["FAULT"]
PASSWORD = os.environ.get("DB_PASSWORD")
STARTED = time.monotonic()

app = Flask(__name__)

if FAULT == "exit":
    raise ImportError("No module named 'flsak'")
if FAULT == "never-listen":
    print("waiting for redis at cache:6379", flush=True)
    threading.Event().wait()
if FAULT == "crash":
    threading.Timer(20, os._exit, [1]).start()


def query() -> None:
    if FAULT == "500" or (FAULT == "late-500" and time.monotonic() > STARTED + 10):
        raise KeyError("price")
    if FAULT == "404":
        abort(404)
    if FAULT == "hang":
        threading.Event().wait()
    with socket.create_connection(("db", 80), timeout=2) as database:
        if PASSWORD:
            database.sendall(f"AUTH {PASSWORD}\r\n".encode())
            if not database.recv(100).startswith(b"+OK"):
                raise PermissionError("wrong password")


@app.get("/")
def page() -> str | Response:
    if FAULT == "broken-login":
        return redirect(f"/broken-in-{VERSION}")
    query()
    return (
        f'<link rel="stylesheet" href="/app-{VERSION}.css"><script src="/app-{VERSION}.js"></script>'
        f"<p>version {VERSION}</p>"
    )


@app.post("/orders")
def order() -> str:
    query()
    return "ordered"


@app.get(f"/broken-in-{VERSION}")
def broken() -> str:
    raise KeyError("user")


@app.get(f"/app-{VERSION}.css")
def style() -> Response:
    return Response("p { order: 7 }", mimetype="text/css", headers={"Cache-Control": "no-store"})


@app.get(f"/app-{VERSION}.js")
def script() -> Response:
    return Response("window.hasScript = true", mimetype="text/javascript", headers={"Cache-Control": "no-store"})
