"""A Django project with an RQ worker, for tests of whole releases: orders.py web|worker|migrate.

$VERSION is shown on its page, $SCHEMA is the number of its migrations, and $FAULT is what the release does differently.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path
from gunicorn.app.base import BaseApplication
from redis import Redis, RedisError
from rq import Queue, SimpleWorker

VERSION = os.environ["VERSION"]
SCHEMA = int(os.environ["SCHEMA"])
FAULT = os.environ["FAULT"]

settings.configure(
    SECRET_KEY="test",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["other.test" if FAULT == "wrong-host" else "shop.localhost"],
    MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "postgres", "USER": "shop"}
    },
)
django.setup()


class Order(models.Model):
    if SCHEMA >= 2:
        note = models.TextField(null=True)
    if SCHEMA >= 3:
        is_paid = models.BooleanField(default=False)

    class Meta:
        app_label = "shop"


def page(request: HttpRequest) -> HttpResponse:
    if FAULT == "hang":
        threading.Event().wait()
    if FAULT == "loop":
        return HttpResponseRedirect("/")
    status = int(FAULT) if FAULT.isdigit() else 200
    return HttpResponse(f"<p>version {VERSION}</p>{Order.objects.count()} orders", status=status)


def order(request: HttpRequest) -> HttpResponse:
    Order.objects.create()
    redis = Redis("queue")
    Queue(connection=redis).enqueue("jobs.confirm")
    redis.incr("queued")
    return HttpResponse("ordered")


def health(request: HttpRequest) -> HttpResponse:
    return HttpResponse(status=500 if FAULT == "api" else 200)


urlpatterns = [path("", page), path("orders", order), path("health", health)]


class Server(BaseApplication):
    def load_config(self) -> None:
        for name, value in {"bind": ":8000", "threads": 4, "worker_tmp_dir": "/dev/shm"}.items():
            self.cfg.set(name, value)

    def load(self) -> Callable:
        return get_wsgi_application()


def migrate() -> None:
    with connection.schema_editor() as editor, connection.cursor() as cursor:
        if "shop_order" not in connection.introspection.table_names():
            editor.create_model(Order)
        columns = [column.name for column in connection.introspection.get_table_description(cursor, "shop_order")]
        for field in Order._meta.fields:
            if field.column not in columns:
                editor.add_field(Order, field)


def wait_for_queue() -> None:
    """RQ exits if Redis is down at its start, as it is for a moment after the loss of its node."""
    while True:
        try:
            Redis("queue", socket_timeout=2).ping()
            return
        except RedisError:
            time.sleep(0.2)


class Worker(SimpleWorker):
    def _install_signal_handlers(self) -> None:
        """RQ's handler raises an exception, which can arrive between taking a job and starting it."""


def work() -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.is_set():
        Worker(["default"], connection=Redis("queue")).work(burst=True, logging_level="WARNING")
        time.sleep(0.5)


def main(role: str) -> None:
    if FAULT == f"{role}-exits":
        raise ImportError("No module named 'flsak'")
    if FAULT == f"{role}-crashes":
        threading.Timer(15, os._exit, [1]).start()

    if role == "migrate":
        migrate()
    elif role == "worker":
        wait_for_queue()
        work()
    else:
        time.sleep({"slow": 60, "slower": 105, "never-listens": 9999}.get(FAULT, 0))
        Server().run()


main(sys.argv[1])
