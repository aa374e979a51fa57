"""How a benchmark fails: always for wrong data, and for a missed target unless its run is a quick one."""

import os
import sys

#: Set by `cargo xtask release benchmarks`. The figures of such a run mean nothing.
IS_QUICK = "LITEPOST_BENCH_QUICK" in os.environ


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{what}: {found} instead of {wanted}")


def exit_status(*, targets_met: bool) -> int:
    return 0 if targets_met or IS_QUICK else 1
