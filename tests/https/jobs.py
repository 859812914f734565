"""The job of the worker in orders.py. It fails in a version whose pages fail."""

import os

from redis import Redis


def confirm() -> None:
    fault = os.environ["FAULT"]
    if fault.isdigit() or fault == "hang":
        raise RuntimeError(f"this version has the fault {fault}")
    Redis("queue").incr("done")
