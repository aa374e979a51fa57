"""The variables of `.env` in a handler, beside the application's own files."""

from __future__ import annotations

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from test_handler import Site

JOB = """
import json, os, pathlib

def run(event):
    variables = {name: value for name, value in os.environ.items() if name.startswith("SHOP_")}
    pathlib.Path("calls").write_text(json.dumps(variables))
"""


@pytest.fixture
def site(path, program):
    site = Site(path, program)
    (site.folder / "job.py").write_text(JOB)
    (site.folder / ".env").write_text("SHOP_KEY=sandbox-key\nSHOP_REGION=eu\n")
    site.configure("job:run")
    return site


@pytest.fixture
def doppler(monkeypatch):
    class Doppler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"SHOP_KEY": "doppler"}).encode())

    with HTTPServer(("127.0.0.1", 0), Doppler) as server:
        threading.Thread(target=server.serve_forever).start()
        monkeypatch.setenv("DOPPLER_TOKEN", "token")
        monkeypatch.setenv("DOPPLER_API_HOST", f"http://127.0.0.1:{server.server_port}")
        yield
        server.shutdown()


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("", {"SHOP_KEY": "sandbox-key", "SHOP_REGION": "eu"}),
        ("connection.export_dotenv = true", {"SHOP_KEY": "sandbox-key", "SHOP_REGION": "eu"}),
        ("connection.export_dotenv = false", {"SHOP_KEY": "doppler"}),
    ],
)
def test_export_dotenv_turns_off_only_the_export_of_dotenv(site, doppler, monkeypatch, key, expected):
    monkeypatch.setenv("SHOP_INHERITED", "yes")
    site.configure("job:run", key + "\nconnection.env.SHOP_COPY = '${SHOP_REGION}'")
    site.enqueue(("a", "{}"))
    site.drain()
    assert site.calls() == [{**expected, "SHOP_INHERITED": "yes", "SHOP_COPY": "eu"}]


@pytest.mark.parametrize("name", [".env.local", ".env.production", ".env.production.local", "web/.env.local"])
def test_an_overridden_value_is_withheld_and_named_without_failing_a_check(site, name):
    (site.folder / "web").mkdir()
    (site.folder / "job.py").rename(site.folder / "web/job.py")
    site.configure("job:run", "connection.cwd = 'web'")
    site.drain()
    doctor_status = site.litepost("doctor").returncode

    file = site.folder / name
    file.write_text("SHOP_KEY=live-key\nSHOP_REGION='eu'\nSHOP_OTHER=1\n")
    site.enqueue(("a", "{}"))
    for result in [site.litepost("check", "--strict"), site.litepost("run", "--until-idle")]:
        assert result.returncode == 0, result.stdout
        assert f"does not get SHOP_KEY from .env, because {file.name} has another value" in result.stdout
        assert "-key" not in result.stdout
    assert json.loads((site.folder / "web/calls").read_text()) == {"SHOP_REGION": "eu"}

    doctor = site.litepost("doctor")
    assert doctor.returncode == doctor_status
    assert "SHOP_KEY" not in doctor.stdout


@pytest.mark.parametrize("key", ["export_dotenv = true", "export_dotenv = false", "env.SHOP_KEY = 'chosen'"])
def test_an_explicit_choice_is_not_reported(site, key):
    (site.folder / ".env.local").write_text("SHOP_KEY=live-key\n")
    site.configure("job:run", f"connection.{key}")
    assert_no_warning(site)


def test_a_variable_of_the_environment_is_not_reported(site, monkeypatch):
    (site.folder / ".env.local").write_text("SHOP_KEY=live-key\n")
    monkeypatch.setenv("SHOP_KEY", "chosen")
    assert_no_warning(site)


def test_files_that_cannot_be_read_are_ignored(site):
    os.mkfifo(site.folder / ".env.local")
    (site.folder / ".env.production").mkdir()
    (site.folder / ".env.production.local").write_bytes(b"\xff\x00\nSHOP_KEY='open")
    assert_no_warning(site)


def assert_no_warning(site):
    result = site.litepost("check")
    assert result.returncode == 0, result.stdout
    assert "SHOP_KEY" not in result.stdout
