"""The Celery recipe of docs/deliver-events/django-tasks.md, with a real relay, Redis and worker."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import servers
from waiting import until
from test_django_app import Project
from test_django_tasks import block, example, lines, shell

APP = """
from celery import Celery
app = Celery("shop", broker="redis://127.0.0.1:{port}/0", backend="redis://127.0.0.1:{port}/1")
app.autodiscover_tasks()
"""
TASKS = """
import json
from celery import shared_task
from shop.models import Order

@shared_task(bind=True, queue="mail")
def send_receipt(self, order_id, total):
    with open("calls", "a") as calls:
        calls.write(json.dumps([self.request.id, Order.objects.get(pk=order_id).customer, repr(total)]) + "\\n")
"""
CHECKOUT = """
from decimal import Decimal
from django.db import transaction
from shop.models import Order
from shop.outbox import delay
from shop.tasks import send_receipt

for commit in (False, True):
    with transaction.atomic():
        order = Order.objects.create(customer={customer!r}, total=Decimal("0.10"))
        id = delay(send_receipt, order.pk, total=order.total)
        transaction.set_rollback(not commit)
print(id)
"""


@contextmanager
def running(project: Project, log: str, arguments: str) -> Iterator[None]:
    with (project.directory / log).open("w") as out:
        command = [sys.executable, *arguments.split()]
        process = subprocess.Popen(command, cwd=project.directory, env=project.env, stdout=out, stderr=out)
    try:
        yield
    finally:
        process.terminate()
        process.wait(60)
        print((project.directory / log).read_text())


def test_committed_tasks_reach_a_worker_despite_an_outage(tmp_path, program):
    project, port = example(tmp_path, program), servers.free_port()
    project.env |= {"LITEPOST_PYTHON": sys.executable, "DJANGO_SETTINGS_MODULE": "settings"}
    project.append("shop/celery.py", APP.format(port=port))
    project.append("shop/tasks.py", TASKS)
    project.append("shop/outbox.py", block("shop/outbox.py"))
    # If the outage counted as an attempt, the task would become a dead letter.
    project.append("celery.toml", block("celery.toml") + "max_attempts = 1")
    project.manage("migrate")
    expected = []

    def checkout(customer: str) -> None:
        expected.append([shell(project, CHECKOUT.format(customer=customer)).strip(), customer, "Decimal('0.10')"])

    def outages() -> int:
        return (project.directory / "relay.log").read_text().count("Celery's broker")

    with running(project, "relay.log", "manage.py litepost run --config celery.toml"):
        # The broker is down at first, and again after the handler has used it.
        for customer in ("Ada", "Bob"):
            before = outages()
            checkout(customer)
            until(lambda before=before: outages() > before)
            with servers.redis(port) as broker:
                until(lambda: broker.llen("mail") == 1)
                worker = "-m celery -A shop.celery worker -Q mail --pool solo --without-mingle --without-gossip"
                with running(project, "worker.log", worker):
                    until(lambda: len(lines(project, "calls")) == len(expected))
    assert lines(project, "calls") == expected
