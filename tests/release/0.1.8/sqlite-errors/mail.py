import json
import sys
from pathlib import Path

for message in map(json.loads, sys.stdin):
    if "hello" in message:
        reply = {"ready": {"protocol": 1}}
    elif Path("closed").exists():
        reply = {"batch": message["batch"], "unavailable": "the server is down", "retry_after_ms": 3_600_000}
    else:
        with open("mails.txt", "a") as mails:
            mails.writelines(f"{event['id']}\n" for event in message["events"])
        reply = {"batch": message["batch"], "outcomes": [{"ok": True}] * len(message["events"])}
    print(json.dumps(reply), flush=True)
