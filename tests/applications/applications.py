"""How to set up and use each application. `database` is a SQLite file or a `Postgres`. Telemetry is off everywhere."""

import base64
import json
import os
from contextlib import contextmanager
from pathlib import Path

from support import Postgres, background, free_port, request, run


class Application:
    #: What `litepost replicate` needs for this application.
    flags = ()
    cutover_flags = ()

    def __init__(self, programs, home):
        self.programs, self.home, self.port = Path(programs), Path(home), free_port()
        self.url = f"http://127.0.0.1:{self.port}"

    def migrate(self, database):
        """Creates the application's tables and seed rows."""
        raise NotImplementedError

    def serve(self, database):
        """A context in which `add` and `names` work."""
        raise NotImplementedError

    def after_cutover(self, database):
        """What the application's own manual asks for after a move."""


class Gitea(Application):
    headers = (("Authorization", "Basic " + base64.b64encode(b"ada:a-long-password").decode()),)

    def command(self, database, *words):
        connection = f"DB_TYPE = sqlite3\nPATH = {database}"
        if isinstance(database, Postgres):
            connection = (
                f"DB_TYPE = postgres\nHOST = 127.0.0.1:{database.port}\nNAME = app\nUSER = app\nPASSWD = secret"
            )
        (self.home / "app.ini").write_text(
            f"I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n[database]\n{connection}\n"
            f"[server]\nHTTP_ADDR = 127.0.0.1\nHTTP_PORT = {self.port}\nOFFLINE_MODE = true\nDISABLE_SSH = true\n"
            "[security]\nINSTALL_LOCK = true\n[cron.update_checker]\nENABLED = false\n"
        )
        return [self.programs / "gitea", "-w", self.home, "-c", self.home / "app.ini", *words]

    def migrate(self, database):
        run(*self.command(database, "migrate"))
        if not isinstance(database, Postgres):
            user = ["--username", "ada", "--password", "a-long-password", "--email", "ada@example.com", "--admin"]
            run(*self.command(database, "admin", "user", "create", *user))

    def serve(self, database):
        return background(self.command(database, "web"), lambda _: self.api("version"))

    def api(self, path, body=None):
        return request(f"{self.url}/api/v1/{path}", body, dict(self.headers))

    def add(self, name):
        self.api("user/repos", {"name": name, "private": True})
        label = self.api(f"repos/ada/{name}/labels", {"name": "bug", "color": "#ff0000"})
        self.api(f"repos/ada/{name}/issues", {"title": name, "labels": [label["id"]]})

    def names(self):
        return [issue["title"] for issue in self.api("repos/issues/search") if issue["labels"]]


class Wagtail(Application):
    # The search index has other tables on each database.
    flags = ("--exclude", "wagtailsearch_indexentry,wagtailsearch_indexentry_fts")

    def manage(self, *words):
        return run(self.programs / "python", "manage.py", *words, cwd=self.home)

    def configure(self, database):
        settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(database)}
        settings["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
        if isinstance(database, Postgres):
            settings = {"ENGINE": "django.db.backends.postgresql", "NAME": "app", "USER": "app", "PASSWORD": "secret"}
            settings |= {"HOST": "127.0.0.1", "PORT": database.port}
        text = f"DATABASES = {{'default': {settings}}}\nWAGTAIL_ENABLE_UPDATE_CHECK = False\n"
        (self.home / "cms/settings/local.py").write_text(text)

    def migrate(self, database):
        if not (self.home / "manage.py").exists():
            run(self.programs / "wagtail", "start", "cms", self.home)
        self.configure(database)
        self.manage("migrate")

    @contextmanager
    def serve(self, database):
        self.configure(database)
        yield

    def after_cutover(self, database):
        self.configure(database)
        self.manage("update_index")

    def shell(self, code):
        imports = "from home.models import HomePage; from django.test import Client; from django.contrib import auth"
        return self.manage("shell", "--no-imports", "--command", f"{imports}\n{code}")

    def add(self, name):
        self.shell(
            f"user = auth.get_user_model().objects.create_superuser({name!r})\n"
            f"page = HomePage.objects.get(depth=2).add_child(instance=HomePage(title={name!r}, live=False))\n"
            "page.save_revision(user=user, log_action=True).publish(user=user)\n"
            "client = Client(); client.force_login(user)\n"
            "assert client.get(f'/admin/pages/{page.pk}/history/').status_code == 200"
        )

    def names(self):
        return self.shell(
            "for page in HomePage.objects.live().filter(depth=3):\n"
            "    assert Client().get(page.url).status_code == 200\n"
            "    assert list(HomePage.objects.search(page.title)) == [page]\n"
            "    print(page.latest_revision.as_object().title)"
        ).split()


class Prefect(Application):
    def environment(self, database):
        is_server = isinstance(database, Postgres)
        url = (
            database.url.replace("postgres:", "postgresql+asyncpg:") if is_server else f"sqlite+aiosqlite:///{database}"
        )
        return os.environ | {
            "PREFECT_HOME": str(self.home),
            "PREFECT_API_DATABASE_CONNECTION_URL": url,
            "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
            "PREFECT_UI_ENABLED": "false",
            "DO_NOT_TRACK": "1",
        }

    def migrate(self, database):
        run(self.programs / "prefect", "server", "database", "upgrade", "-y", env=self.environment(database))

    def serve(self, database):
        command = [self.programs / "prefect", "server", "start", "--host", "127.0.0.1", "--port", self.port]
        return background(command, lambda _: request(f"{self.url}/api/health"), env=self.environment(database))

    def add(self, name):
        flow = request(f"{self.url}/api/flows/", {"name": name, "tags": ["moved"]})
        started = request(f"{self.url}/api/flow_runs/", {"flow_id": flow["id"], "name": name, "parameters": {"n": 1}})
        for state in ("RUNNING", "COMPLETED"):
            request(f"{self.url}/api/flow_runs/{started['id']}/set_state", {"state": {"type": state}})

    def names(self):
        runs = request(f"{self.url}/api/flow_runs/filter", {"flows": {"tags": {"all_": ["moved"]}}})
        return [one["name"] for one in runs if one["state_type"] == "COMPLETED" and 0 < one["total_run_time"] < 600]


class Synapse(Application):
    flags = ("--exclude", "event_search,user_directory_search")
    # It calls about twenty sequences itself, and accepts gaps in them.
    cutover_flags = ("--sequence", "*=100000")
    token = None

    def command(self, database, module="synapse.app.homeserver"):
        connection = {"name": "sqlite3", "args": {"database": str(database)}}
        if isinstance(database, Postgres):
            connection = {"name": "psycopg2", "args": {"dsn": database.url}}
        listener = {"port": self.port, "bind_addresses": ["127.0.0.1"], "type": "http"}
        config = {
            "server_name": "localhost",
            "report_stats": False,
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
            "listeners": [listener | {"resources": [{"names": ["client"]}]}],
            "database": connection,
            "signing_key": "ed25519 a " + "A" * 43,
            "macaroon_secret_key": "secret",
            "media_store_path": str(self.home / "media"),
            "enable_registration": True,
            "enable_registration_without_verification": True,
        }
        path = self.home / "homeserver.yaml"
        path.write_text(json.dumps(config))
        return [
            self.programs / "python",
            "-m",
            module,
            "--config-path" if "app" in module else "--database-config",
            path,
        ]

    def migrate(self, database):
        run(*self.command(database, "synapse._scripts.update_synapse_database"), "--run-background-updates")

    def serve(self, database):
        return background(self.command(database), lambda _: request(f"{self.url}/_matrix/client/versions"))

    def api(self, path, body=None, method=None):
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        return request(f"{self.url}/_matrix/client/v3/{path}", body, headers, method)

    def add(self, name):
        account = {"username": "ada", "password": "a-long-password", "auth": {"type": "m.login.dummy"}}
        self.token = self.token or self.api("register", account)["access_token"]
        room = self.api("createRoom", {"name": name})["room_id"]
        self.api(f"rooms/{room}/send/m.room.message/{name}", {"msgtype": "m.text", "body": name}, "PUT")

    def names(self):
        rooms = self.api("joined_rooms")["joined_rooms"]
        events = [event for room in rooms for event in self.api(f"rooms/{room}/messages?dir=b")["chunk"]]
        return [event["content"]["body"] for event in events if event["type"] == "m.room.message"]


APPLICATIONS = {kind.__name__.lower(): kind for kind in (Gitea, Prefect, Synapse, Wagtail)}
