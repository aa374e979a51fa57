"""Which exceptions of a handler are a failure to connect, and what an outage costs under the real relay."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import http.client
import smtplib
import socket
import struct
import threading
import urllib.request

import psycopg
import pymysql
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from litepost._handler_outage import is_connect_failure
from test_handler_jobs import SHARED, jobs  # noqa: F401
from waiting import until

HOST = "127.0.0.1"


@contextlib.contextmanager
def service(state):
    """The port of a service that refuses, never accepts, never answers, or resets each connection."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((HOST, 0))
        if state != "refusing":
            listener.listen(0 if state == "full" else 8)
        if state == "full":
            stack.enter_context(socket.create_connection(listener.getsockname()))

        def reset():
            with contextlib.suppress(OSError), listener.accept()[0] as peer:
                peer.settimeout(0.2)
                with contextlib.suppress(TimeoutError):
                    peer.recv(1)
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        if state == "resetting":
            threading.Thread(target=reset, daemon=True).start()
        yield listener.getsockname()[1]


def plain_socket(port, timeout):
    with socket.socket() as client:
        client.settimeout(timeout)
        client.connect((HOST, port))
        client.recv(1)


def plain_http(port, timeout):
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=timeout)) as client:
        client.request("GET", "/")
        client.getresponse()


async def streams(port):
    reader, writer = await asyncio.open_connection(HOST, port)
    with contextlib.closing(writer):
        await reader.read()


CLIENTS = {
    "socket": plain_socket,
    "http": plain_http,
    "smtplib": lambda port, timeout: smtplib.SMTP(HOST, port, local_hostname="test", timeout=timeout),
    "urllib": lambda port, timeout: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"http://{HOST}:{port}", timeout=timeout
    ),
    "asyncio": lambda port, timeout: asyncio.run(asyncio.wait_for(streams(port), timeout)),
    "redis": lambda port, timeout: redis.Redis(
        HOST, port, socket_timeout=timeout, socket_connect_timeout=timeout, retry=Retry(NoBackoff(), 0)
    ).ping(),
    "pymysql": lambda port, timeout: pymysql.connect(
        host=HOST, port=port, connect_timeout=timeout, read_timeout=timeout
    ),
}


def raised(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:
        return error
    raise AssertionError("it did not fail")


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("state", ["refusing", "full", "silent", "resetting"])
def test_only_a_failure_before_the_connection_is_an_outage(client, state):
    timeout = 0.5 if state in ("full", "silent") else 100
    with service(state) as port:
        assert is_connect_failure(raised(CLIENTS[client], port, timeout)) == (state in ("refusing", "full"))


def test_names_routes_and_drivers_in_c():
    assert is_connect_failure(raised(lambda: socket.getaddrinfo("no-number", 25, flags=socket.AI_NUMERICHOST)))
    assert is_connect_failure(OSError(errno.EHOSTUNREACH, "No route to host"))
    assert not is_connect_failure(OSError(errno.ENOSPC, "No space left on device"))
    with service("refusing") as port:
        assert is_connect_failure(raised(psycopg.connect, f"host={HOST} port={port}"))


@pytest.mark.parametrize(
    ("reaction", "is_outage"),
    [
        ("raise RuntimeError('no mail') from error", True),
        ("raise RuntimeError('no mail')", True),
        ("raise RuntimeError('no mail') from None", False),
        ("{}['bug']", False),
        ("fall_back()", False),
        ("raise error from error", True),
    ],
)
def test_an_exception_that_follows_a_refusal(reaction, is_outage):
    code = "def fall_back(): raise ValueError('550')\n"
    code += f"try: raise ConnectionRefusedError\nexcept OSError as error: {reaction}"
    assert is_connect_failure(raised(exec, code, {})) == is_outage


MAILER = """
import os, smtplib
from litepost.handler import Permanent, Unavailable

with open("calls", "a") as calls:
    print("import", file=calls)

def work(event):
    with open("calls", "a") as calls:
        print("begin", event.key, event.attempt, file=calls)
    if event.payload == "quick" or os.path.exists("go"):
        return
    if event.payload == "down":
        raise Unavailable("the API is down")
    try:
        smtplib.SMTP("127.0.0.1", int(open("port").read()))
    except OSError as error:
        if event.payload == "permanent":
            raise Permanent("never") from error
        raise
"""


@pytest.fixture
def mailer(jobs):  # noqa: F811
    (jobs.folder / "jobs.py").write_text(MAILER)
    with service("refusing") as port:
        (jobs.folder / "port").write_text(str(port))
        yield jobs


def test_a_refused_connection_delays_only_its_key_and_counts_after_three_days(mailer):
    def attempts_after(hours):
        mailer.sql("UPDATE litepost_blocked SET next_attempt = 1, blocked_at = blocked_at - ?", hours * 3_600_000)
        output = mailer.cli("run", "--until-idle")
        [(code, attempts)] = mailer.sql("SELECT error_code, attempts FROM litepost_blocked")
        assert code == "connect_failed", output
        return attempts

    mailer.configure()
    for key, payload in [("a", "mail"), ("a", "quick"), ("b", "quick"), ("c", "permanent")]:
        mailer.enqueue(key, payload)
    assert [attempts_after(hours) for hours in (0, 36, 35)] == [0, 0, 0]
    assert (mailer.delivered(), mailer.dead()) == (1, [("c", "Permanent", 1)])
    assert {attempt for _, attempt in mailer.calls("begin")} == {"1"}
    assert attempts_after(2) > 0


def test_a_skipped_event_keeps_its_failure_to_connect(mailer):
    mailer.configure()
    mailer.enqueue("a", "mail")
    for command in (["run", "--until-idle"], ["skip", "shop.work", "1"], ["run", "--until-idle"]):
        mailer.cli(*command)
    assert mailer.dead() == [("a", "connect_failed", 0)]


@pytest.mark.parametrize("level", ["[app.shop]", "[app.shop.sink.work]"])
@pytest.mark.parametrize("setting", ["max_attempts = 10", "retry.cap = '1h'", "backoff_cap_minutes = 8"])
def test_with_a_retry_setting_a_refused_connection_counts(mailer, level, setting):
    mailer.configure()
    config = mailer.folder / "litepost.toml"
    config.write_text(config.read_text().replace(level, f"{level}\n{setting}"))
    mailer.enqueue("a", "mail")
    mailer.cli("run", "--until-idle")
    assert mailer.sql("SELECT error_code, attempts > 0 FROM litepost_blocked") == [("ConnectionRefusedError", 1)]


@pytest.mark.parametrize("keys", [[], ["concurrency = 2", SHARED]])
def test_unavailable_does_not_restart_a_young_process(mailer, keys):
    mailer.configure(*keys)
    mailer.enqueue("a", "down")
    mailer.spawn("run")
    until(lambda: len(mailer.calls("begin")) >= 4)
    mailer.release()
    until(mailer.delivered)
    assert len(mailer.calls("import")) == 1
