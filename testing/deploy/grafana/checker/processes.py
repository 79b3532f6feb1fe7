"""Processes that the harness does not start, such as Prometheus. Each is ended by its own id, and by the kernel should the check itself be killed."""

import ctypes
import signal
import socket
import subprocess
import time

STOP_WITHIN_S = 60
LOG_LINES = 15
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None, use_errno=True)


def end_with_parent():
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def free_port():
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return found.getsockname()[1]


def wait_until(what, within_s, holds):
    """Gives the seconds it took."""
    begun = time.monotonic()
    while not holds():
        if time.monotonic() - begun > within_s:
            raise AssertionError(f"{within_s} s later it is not so that {what}")
        time.sleep(0.2)
    return time.monotonic() - begun


class Process:
    def __init__(self, name, command, log, environment=None):
        self.name, self.command, self.log, self.environment = name, command, log, environment
        self.child = None

    def start(self):
        assert self.child is None, f"{self.name} runs already"
        with self.log.open("ab") as log:
            # The parent is the thread that starts it, so that must be the main one.
            self.child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment,
                preexec_fn=end_with_parent,
            )

    def must_run(self):
        """An AssertionError with the end of its log if it ended."""
        if self.child is None or self.child.poll() is not None:
            lines = self.log.read_text(errors="replace").splitlines()[-LOG_LINES:]
            raise AssertionError("\n  ".join([f"{self.name} does not run; the end of its log:", *lines]))

    def kill(self):
        """SIGKILL."""
        if self.child is not None:
            self.child.kill()
            self.child.wait()
            self.child = None

    def stop(self):
        """SIGTERM, and SIGKILL if that takes too long. Gives the status that it ended with by itself."""
        if self.child is None:
            return None
        self.child.terminate()
        status = None
        try:
            status = self.child.wait(STOP_WITHIN_S)
        except subprocess.TimeoutExpired:
            print(f"{self.name} still ran {STOP_WITHIN_S} s after SIGTERM and was killed", flush=True)
        self.kill()
        return status
