"""docs/write-events/fastapi.md, from an empty directory. The pure wheel and the debug relay stand in for the full wheel."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import litepost
from conftest import ROOT, TARGET
from servers import free_port
from waiting import until

PAGE = (ROOT / "docs/write-events/fastapi.md").read_text()
BLOCKS = dict(re.findall(r"^```\w+ (\S+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
UV_DIRECTORY = TARGET / "venv-uv/bin"


class Project:
    def __init__(self, directory, program):
        self.directory = directory
        self.port = str(free_port())
        self.env = {
            **os.environ,
            "PATH": os.pathsep.join([str(Path(program).parent), str(UV_DIRECTORY), os.environ["PATH"]]),
            "PYTHONPATH": "",
            "UV_PYTHON": sys.executable,
            "UV_CONSTRAINT": (ROOT / "xtask/requirements/fastapi.txt").as_uri(),
            "UVICORN_PORT": self.port,
        }

    def shell(self, script):
        command = ["bash", "-ec", script.replace(":8000", f":{self.port}")]
        result = subprocess.run(command, cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=600)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    @contextmanager
    def serve(self, script):
        """Runs the script's last line as a service. Yields a function that waits for a text in its log."""
        *steps, service = script.replace("0.0.0.0", "127.0.0.1").splitlines()
        self.shell("\n".join(steps))

        log = self.directory / "service.log"
        command = ["bash", "-c", f"exec {service} >> service.log 2>&1"]
        log.write_text("")
        process = subprocess.Popen(command, cwd=self.directory, env=self.env, start_new_session=True)

        def wait_for(text):
            until(lambda: text in log.read_text() or process.poll() is not None)
            assert process.poll() is None

        try:
            wait_for("startup complete")
            self.shell("curl --fail --retry 30 --retry-delay 1 --retry-connrefused http://127.0.0.1:8000/docs")
            yield wait_for
            process.terminate()
            process.wait(120)
        finally:
            print(log.read_text())
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def test_the_guide(tmp_path, program):
    assert UV_DIRECTORY.exists(), "uv is missing; `cargo xtask setup` installs it"
    project = Project(tmp_path, program)
    subprocess.run([UV_DIRECTORY / "uv", "build", "--wheel", "--out-dir", tmp_path, ROOT], env=project.env, check=True)
    project.shell(BLOCKS["setup"])
    for name, text in BLOCKS.items():
        if "." in name:
            (tmp_path / name).write_text(text)

    with project.serve(BLOCKS["develop"]) as wait_for:
        project.shell(BLOCKS["order"])
        wait_for("receipt from shop@example.com to ada@example.com")
    assert "1 passed" in project.shell(BLOCKS["test"])

    database = tmp_path / "production.db"
    (tmp_path / ".env").write_text(f"SENDER=sandbox\nDATABASE_URL=sqlite+aiosqlite:///{database}\n")
    (tmp_path / ".env.local").write_text("SENDER=live\n")
    with project.serve(BLOCKS["deploy"]) as wait_for:
        with litepost.Outbox(database) as outbox:
            outbox.enqueue("jobs", {"email": "bob@example.com"}, type="send_reminder")
        wait_for("unknown job")
        project.shell(BLOCKS["order"])
        wait_for("receipt from live to ada@example.com")

        (tmp_path / "jobs.py").write_text(BLOCKS["jobs.py"] + "jobs.job(name='send_reminder')(send_survey)\n")
        project.shell("uv run --no-sync litepost reload")
        wait_for("survey to bob@example.com")
