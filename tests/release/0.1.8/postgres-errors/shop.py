from pathlib import Path

import litepost

jobs = litepost.Jobs()


def record(name, error):
    if Path("closed").exists():
        raise error
    with open("jobs.txt", "a") as log:
        log.write(f"{name}\n")


@jobs.job(max_attempts=25, retry_delay=3600)
def export(number):
    record(f"export-{number}", ValueError("the report is locked"))


@jobs.job(max_attempts=1)
def charge(number):
    record(f"charge-{number}", ValueError("the card is declined"))
