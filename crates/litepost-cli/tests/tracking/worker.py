"""A program that runs jobs over the exec protocol. It appends each call to `calls`, and acts on the event's type."""

import json
import os
import sys
import time
import uuid

if os.path.exists("broken"):
    sys.exit("cannot import the application")

sys.stdin.readline()
log = os.open("calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def send(message):
    print(json.dumps(message), flush=True)


def run_until_stopped(number):
    """Reports until the relay answers, which it does only to stop the job."""
    os.set_blocking(0, False)
    try:
        for _ in range(int(os.environ.get("REPORTS", "6000"))):
            send({"progress": number, "value": {"percent": 40}})
            time.sleep(0.01)
            if sys.stdin.readline():
                return {"rejected": "Cancelled"}
        return {"ok": True}
    finally:
        os.set_blocking(0, True)


def run(kind, call):
    if kind == "bad" and not os.path.exists("fixed"):
        return {"rejected": "line 3 has no date", "permanent": True, "traceback": "File shop.py"}
    if kind == "flaky" and call["attempt"] == 1:
        return {"rejected": "try again"}
    if kind == "crash":
        os._exit(1)
    if kind == "long":
        return run_until_stopped(call["batch"])
    if kind == "reset":
        send({"progress": call["batch"], "value": 1})
        return {"ok": True, "progress": None}
    if kind == "large":
        return {"ok": True, "result": "x" * 65_535, "progress": "x" * 4_094}
    return {"ok": True}


send({"ready": {"protocol": 1, "jobs": True, "on_dead": ["bad", "crash", "late"]}})
for call in map(json.loads, iter(sys.stdin.readline, "")):
    if "stop" in call:
        continue

    [event] = call["events"]
    token = uuid.uuid4().hex
    record = {"id": event["id"], "type": event["type"], "attempt": call["attempt"], "token": token, "pid": os.getpid()}
    record |= {"payload": event["payload"], "headers": event.get("headers")}
    os.write(log, json.dumps(record).encode() + b"\n")

    if event["type"] == "unique":
        send({"starts": call["batch"], "options": {"unique": True}})
    outcome = run(event["type"], call)
    if call.get("tracked") and outcome.get("ok"):
        outcome.setdefault("result", token)
    send({"batch": call["batch"], "outcomes": [outcome]})

with open("exits", "a") as exits:
    exits.write(f"{os.getpid()}\n")
