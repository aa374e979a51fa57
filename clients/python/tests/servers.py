"""PostgreSQL, MariaDB and Redis of the tests' own, from the machine's programs: each on a free port, in a temporary folder.

``LITEPOST_TEST_MYSQL_BIN`` names the folder of MySQL's programs: then it is one of those in MariaDB's place.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
from redis import Redis, RedisError

MYSQL = os.environ.get("LITEPOST_TEST_MYSQL_BIN")


def _folder(kind: str, user: str) -> tuple[Path, list[str]]:
    """A new folder, and what a command line begins with: neither server runs as root."""
    assert os.environ.get("LITEPOST_TEST_TIER") != "base", "a test that starts a server belongs in tests/system/"
    home = Path("/tmp") / f"litepost-{kind}-{os.getpid()}-{time.monotonic_ns()}"
    home.mkdir()
    if os.getuid() != 0:
        return home, []
    shutil.chown(home, user, user)
    return home, ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def _until(ready: Callable[[], object], process: subprocess.Popen[bytes]) -> None:
    for _ in range(300):
        try:
            ready()
        except (psycopg.OperationalError, pymysql.err.OperationalError, RedisError, ConnectionError):
            assert process.poll() is None, "the server has ended"
            time.sleep(0.1)
        else:
            return
    raise AssertionError("the server did not come up")


@contextmanager
def _running(command: list[str | Path], home: Path, ready: Callable[[], object]) -> Iterator[None]:
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        _until(ready, process)
        yield
    finally:
        process.terminate()
        process.wait()
        shutil.rmtree(home, ignore_errors=True)


@contextmanager
def tursodb() -> Iterator[str]:
    """Its URL."""
    modules = Path(__file__).parents[3] / "crates/litepost-testkit/tests/node/node_modules"
    program = next(modules.glob("@tursodatabase/*/tursodb"), None)
    assert program is not None, "tursodb is missing; `cargo xtask setup` installs it"
    (home, _), port = _folder("turso", "root"), free_port()
    command = [program, home / "remote.db", "--sync-server", f"127.0.0.1:{port}"]
    with _running(command, home, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def postgres() -> Iterator[str]:
    """Its URL."""
    folders = [os.environ.get("LITEPOST_TEST_PG_BIN", ""), *map(str, sorted(Path("/usr/lib/postgresql").glob("*/bin")))]
    bin_ = next((Path(f) for f in reversed(folders) if f and Path(f, "initdb").exists()), None)
    assert bin_ is not None, "PostgreSQL's programs are missing; `cargo xtask setup` installs them"
    home, su = _folder("pg", "postgres")
    port, data = str(free_port()), home / "data"
    init = [*su, bin_ / "initdb", "-A", "trust", "-U", "test", "-N", "-E", "UTF8", "-D", data]
    subprocess.run(init, check=True, capture_output=True)
    serve = [*su, bin_ / "postgres", "-D", data, "-p", port, "-h", "127.0.0.1", "-k", home, "-c", "fsync=off"]
    url = f"postgresql://test@127.0.0.1:{port}/postgres"
    with _running(serve, home, lambda: psycopg.connect(url).close()):
        yield url


@contextmanager
def pgbouncer(server: str, user: str = "test") -> Iterator[str]:
    """The URL of a PgBouncer in transaction mode with one connection to ``server``, which all its clients share."""
    found = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    assert found is not None, "PgBouncer is missing; `cargo xtask setup` installs it"
    home, su = _folder("pgbouncer", "postgres")
    port, settings = free_port(), home / "pgbouncer.ini"
    settings.write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={urlsplit(server).port} user={user}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n"
    )
    url = f"postgresql://test@127.0.0.1:{port}/postgres"
    with _running([*su, found, settings], home, lambda: psycopg.connect(url).close()):
        yield url


@contextmanager
def redis(port: int) -> Iterator[Redis]:
    """A client of an empty Redis. The caller chooses the port, so that it can start the server there again."""
    found = shutil.which("redis-server")
    assert found is not None, "Redis is missing; `cargo xtask setup` installs it"
    home = Path(tempfile.mkdtemp(prefix="litepost-redis-"))
    serve = [found, "--bind", "127.0.0.1", "--port", str(port), "--dir", home, "--save", ""]
    with Redis("127.0.0.1", port, retry=None) as client, _running(serve, home, client.ping):
        yield client


@contextmanager
def mariadb() -> Iterator[int]:
    """Its port; `test` with the password `test` may do everything."""
    home, su = _folder("mariadb", "mysql")
    data, port, user = f"--datadir={home / 'data'}", free_port(), home / "user.sql"
    # Its own: a server that starts removes the temporary tables of all others from a shared one.
    tmp = f"--tmpdir={home / 'tmp'}"
    subprocess.run([*su, "mkdir", home / "tmp"], check=True)
    if MYSQL:
        server = Path(MYSQL, "mysqld")
        own = ["--mysqlx=OFF", f"--lc-messages-dir={Path(MYSQL).parent / 'share/mysql'}"]
        init = [server, "--no-defaults", data, tmp, "--initialize-insecure"]
    else:
        found = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
        assert found is not None, "MariaDB is missing; `cargo xtask setup` installs it"
        server, own = Path(found), []
        init = [Path("mariadb-install-db"), "--no-defaults", data, tmp]
        init += ["--auth-root-authentication-method=normal", "--skip-test-db"]
    subprocess.run([*su, *init], check=True, capture_output=True)
    user.write_text(
        "CREATE DATABASE test;\nCREATE USER 'test'@'127.0.0.1' IDENTIFIED BY 'test';\n"
        "GRANT ALL ON *.* TO 'test'@'127.0.0.1' WITH GRANT OPTION;\n"
    )
    serve = [*su, server, "--no-defaults", data, tmp, f"--socket={home / 'sock'}", f"--port={port}", *own]
    serve += [f"--init-file={user}", "--bind-address=127.0.0.1", "--skip-name-resolve"]
    serve += ["--innodb-flush-log-at-trx-commit=0"]
    login = {"host": "127.0.0.1", "port": port, "user": "test", "password": "test", "database": "test"}
    with _running(serve, home, lambda: pymysql.connect(**login).close()):
        yield port
