"""Makes a fork of the handler's process an ordinary process, as ``multiprocessing`` expects."""

from __future__ import annotations

import concurrent.futures.thread
import contextlib
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable

_HOST_PID = os.getpid()


def release_in_children(descriptors: list[int]) -> None:
    """A child gets neither the protocol's descriptors nor the threads of a pool."""

    def release() -> None:
        # The relay notices the host's end only when no process has its pipe. File objects still own the numbers.
        null = os.open(os.devnull, os.O_RDWR)
        while descriptors:
            os.dup2(null, descriptors.pop(), inheritable=False)
        os.close(null)
        # Before Python 3.13, a child that a pool's thread has forked fails at its exit, when it joins that thread.
        getattr(concurrent.futures.thread, "_threads_queues", {}).clear()

    if sys.platform != "win32":
        os.register_at_fork(after_in_child=release)


def handle_sigterm(handler: Callable[[int, object], None]) -> None:
    """Installs ``handler`` for this process, but not for its children."""
    signal.signal(signal.SIGTERM, handler)
    if sys.platform == "win32":
        return
    forking = threading.local()
    # Python frees the hooks only after it has emptied the modules. `gzip` could then not close the handler's files.
    installed = weakref.ref(handler)

    # Python discards a signal that arrives before a child has run its hooks, and that of terminate() often does.
    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def exit_if_child(error: BaseException | None) -> None:
    """Ends a child that has left the handler's function, with the status that Python would give it."""
    if os.getpid() == _HOST_PID:
        return
    code = error.code if isinstance(error, SystemExit) else error
    with contextlib.suppress(Exception):
        if error is not None and not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        sys.stdout.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


def kill_process_group() -> None:
    """Kills this process with its children, if it leads their group."""
    if sys.platform != "win32":
        with contextlib.suppress(OSError):
            os.killpg(os.getpid(), signal.SIGKILL)
