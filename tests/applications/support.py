"""Processes, HTTP requests and a PostgreSQL server, all on loopback."""

import glob
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

PATIENCE_S = 240


class Postgres(NamedTuple):
    """A database and the unprivileged role that owns it, both called `app`."""

    port: int

    @property
    def url(self):
        return f"postgres://app:secret@127.0.0.1:{self.port}/app"

    def sql(self, text):
        return run("psql", "-XqAt", "-v", "ON_ERROR_STOP=1", self.url, "-c", text)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def run(*command, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=PATIENCE_S, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout[-6000:]}{done.stderr[-6000:]}"
    return done.stdout.strip()


@contextmanager
def background(command, is_ready, stop=signal.SIGTERM, **options):
    """Runs `command` during the block, which starts once `is_ready(output)` holds."""
    with tempfile.NamedTemporaryFile() as log:
        process = subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, **options)
        output = Path(log.name).read_text
        try:
            deadline = time.monotonic() + PATIENCE_S
            while True:
                with suppress(OSError):
                    if is_ready(output()):
                        break
                assert process.poll() is None and time.monotonic() < deadline, f"{command}:\n{output()[-6000:]}"
                time.sleep(0.2)
            yield
            assert process.poll() is None, f"{command} ended:\n{output()[-6000:]}"
        except OSError as error:
            raise AssertionError(f"{command}:\n{output()[-6000:]}") from error
        finally:
            process.send_signal(stop)
            process.wait(PATIENCE_S)


def request(url, body=None, headers=None, method=None):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", **(headers or {})}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            with opener.open(urllib.request.Request(url, data, headers, method=method), timeout=PATIENCE_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            # A busy server asks its clients to repeat the request.
            if error.code != 503 or time.monotonic() > deadline:
                raise
            time.sleep(0.2)


@contextmanager
def postgres():
    programs = Path(max(glob.glob("/usr/lib/postgresql/*/bin")))
    # PostgreSQL does not run as root.
    user = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
    with tempfile.TemporaryDirectory() as home:
        if user:
            shutil.chown(home, **user)
        options = {"cwd": home, **user}
        run(programs / "initdb", "-D", "data", "-U", "admin", "-N", "-E", "UTF8", "--no-locale", **options)
        server = Postgres(free_port())
        command = [programs / "postgres", "-D", "data", "-F", "-h", "127.0.0.1", "-k", home, "-p", server.port]
        with background(command, lambda log: "ready to accept" in log, signal.SIGINT, **options):
            statements = ["-c", "CREATE ROLE app LOGIN PASSWORD 'secret'", "-c", "CREATE DATABASE app OWNER app"]
            run("psql", "-X", "-h", home, "-p", server.port, "-U", "admin", "postgres", *statements)
            yield server
