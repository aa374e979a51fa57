"""A handler is an ordinary program: its children and its logging, under the real relay."""

from __future__ import annotations

import fcntl
import json

import pytest

from test_handler_jobs import SHARED, jobs  # noqa: F401
from waiting import until

# ruff: noqa: F811

modes = pytest.mark.parametrize("keys", [[], ["concurrency = 2", SHARED]])

CHILDREN = """
import concurrent.futures, fcntl, multiprocessing, os, signal, subprocess, sys, time

def square(number):
    print("child", number)
    return number * number

def use(method):
    context = multiprocessing.get_context(method)
    with context.Pool(2) as pool:
        assert pool.map(square, [2, 3]) == [4, 9]
    with concurrent.futures.ProcessPoolExecutor(1, context) as pool:
        assert pool.submit(square, 4).result() == 16
    for target, argument, code in [(square, 5, 0)] + [(time.sleep, 600, -signal.SIGTERM)] * 5:
        child = context.Process(target=target, args=[argument])
        child.start()
        if code:
            child.terminate()
        child.join()
        assert child.exitcode == code

def start_children():
    # The lock is free again when this process and all its children have ended.
    lock = os.open("lock", os.O_CREAT | os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    multiprocessing.get_context("fork").Process(target=time.sleep, args=[600]).start()
    subprocess.Popen(["sh", "-c", "trap '' TERM; sleep 600"], pass_fds=[lock])
    open("started", "w").close()

def work(event):
    match event.payload:
        case "hang": start_children(); time.sleep(600)
        case "wait":
            start_children()
            while True: time.sleep(0.01)
        case "exit": start_children(); os._exit(3)
        case "raw":
            if not (child := os.fork()): sys.exit(7)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        case method: use(method)
"""


def is_unlocked(jobs):
    with (jobs.folder / "lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


@modes
def test_multiprocessing_works(jobs, keys):
    (jobs.folder / "jobs.py").write_text(CHILDREN)
    jobs.configure("max_attempts = 1", "timeout = '100s'", *keys)
    for method in ("fork", "spawn", "forkserver", "raw"):
        jobs.enqueue("a", method)
    output = jobs.cli("run", "--until-idle")
    assert jobs.delivered() == 4, output
    assert output.count("child 5") == 3


@modes
@pytest.mark.parametrize(("payload", "code", "timeout"), [("wait", "timeout", "4s"), ("exit", "exited", "100s")])
def test_children_end_with_the_process_of_a_failed_call(jobs, keys, payload, code, timeout):
    (jobs.folder / "jobs.py").write_text(CHILDREN)
    jobs.configure("max_attempts = 1", f"timeout = '{timeout}'", *keys)
    jobs.enqueue("a", payload)
    jobs.spawn("run")
    assert until(jobs.dead) == [("a", code, 1)]
    until(lambda: is_unlocked(jobs))


@modes
def test_children_do_not_outlive_a_crashed_relay(jobs, keys):
    (jobs.folder / "jobs.py").write_text(CHILDREN)
    jobs.configure(*keys)
    jobs.enqueue("a", "hang")
    relay = jobs.spawn("run")
    until((jobs.folder / "started").exists)
    relay.kill()
    until(lambda: is_unlocked(jobs))


LOGGING = """
import logging, logging.handlers, queue, sys
from litepost.handler import Retry

class Tracker(logging.Handler):
    def emit(self, record):
        with open("calls", "a") as calls:
            print("tracked", record.levelname, record.event_id, repr(record.exc_info[1]), file=calls)

class Printer(logging.Handler):
    def emit(self, record):
        print(self.format(record))

records = queue.Queue()
logging.handlers.QueueListener(records, logging.StreamHandler()).start()
streams = [logging.StreamHandler(stream) for stream in (sys.stdout, sys.__stderr__)]
others = [logging.FileHandler("/dev/stdout"), logging.handlers.QueueHandler(records), Printer()]
logging.basicConfig(handlers=[Tracker(), logging.FileHandler("application.log"), *streams, *others])

def send_mail(event):
    if event.key == "later":
        raise Retry(600)
    records.join()
    raise ValueError(event.payload["args"][1])
"""


@modes
def test_an_exception_reaches_logging_and_is_masked_in_the_log_of_the_relay(jobs, keys):
    (jobs.folder / "jobs.py").write_text(LOGGING)
    jobs.configure("retry = { first = '1ms', max_attempts = 2 }", *keys, function="send_mail")
    line = len(LOGGING.splitlines())
    failing = jobs.enqueue("a", json.dumps({"args": [line, "customer4711"], "queue_name": "mail jobs"}))
    later = jobs.enqueue("later")
    jobs.spawn("run")
    until(lambda: "became a dead letter" in jobs.log() and len(jobs.calls("tracked")) == 3)
    tracked = sorted(call[:3] for call in jobs.calls("tracked"))
    assert tracked == [["ERROR", failing, "ValueError('customer4711')"]] * 2 + [["WARNING", later, "Retry(600,"]]
    assert "customer4711" in (jobs.folder / "application.log").read_text()
    assert "customer4711" not in jobs.log()
    [letter] = [json.loads(line) for line in jobs.log().splitlines() if "became a dead letter" in line]
    assert f'jobs.py", line {line}, in send_mail' in letter["traceback"]
    assert letter["traceback"].endswith("ValueError: [payload]")
