"""Follows a framework's guide from an empty directory. The pure wheel and the debug relay stand in for the full wheel."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from conftest import ROOT, TARGET
from servers import free_port
from waiting import until

UV_DIRECTORY = TARGET / "venv-uv/bin"


class Project:
    """A directory in which the guide's set-up has run, with the guide's files."""

    def __init__(self, guide, directory, program):
        page = (ROOT / f"docs/write-events/{guide}.md").read_text()
        self.blocks = dict(re.findall(r"^```\w+ (\S+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL))
        self.directory = directory
        self.port = str(free_port())
        self.env = {
            **os.environ,
            "PATH": os.pathsep.join([str(Path(program).parent), str(UV_DIRECTORY), os.environ["PATH"]]),
            "PYTHONPATH": "",
            "UV_PYTHON": sys.executable,
            "UV_CONSTRAINT": (ROOT / f"xtask/requirements/{guide}.txt").as_uri(),
            "UVICORN_PORT": self.port,
        }

        assert UV_DIRECTORY.exists(), "uv is missing; `cargo xtask setup` installs it"
        subprocess.run(
            [UV_DIRECTORY / "uv", "build", "--wheel", "--out-dir", directory, ROOT], env=self.env, check=True
        )
        self.shell(self.blocks["setup"])
        for name, text in self.blocks.items():
            if "." in name:
                (directory / name).write_text(text)

    def shell(self, script):
        command = ["bash", "-ec", script.replace("8000", self.port)]
        result = subprocess.run(command, cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=600)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    @contextmanager
    def serve(self, script, started):
        """Runs the script's last line as a service. Once its log has the text ``started``, yields a function that waits for another."""
        *steps, service = script.replace("0.0.0.0", "127.0.0.1").replace("8000", self.port).splitlines()
        self.shell("\n".join(steps))

        log = self.directory / "service.log"
        command = ["bash", "-c", f"exec {service} >> service.log 2>&1"]
        log.write_text("")
        process = subprocess.Popen(command, cwd=self.directory, env=self.env, start_new_session=True)

        def wait_for(text):
            until(lambda: text in log.read_text() or process.poll() is not None)
            assert process.poll() is None

        try:
            wait_for(started)
            self.shell("curl --retry 30 --retry-delay 1 --retry-connrefused http://127.0.0.1:8000/")
            yield wait_for
            process.terminate()
            process.wait(120)
        finally:
            print(log.read_text())
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
