"""The process in which one program runs in one host. It contains nothing of the test, so all that grows in it is the program's.

Its standard input is a socket, from which it reads one command in each line. It writes one report in each line of its standard
output, as the JSON list `[kind, value]`. The main thread makes the calls, and another thread acts on the other commands.
"""

import functools
import gc
import json
import logging
import os
import queue
import socket
import sys
import threading
import warnings
from concurrent.futures import Future

import holdfast

from .growth import count_objects, count_resources
from .hosts import HOSTS
from .shop import Shop
from .usages import USAGES


def report(kind, value):
    os.write(sys.stdout.fileno(), json.dumps([kind, value]).encode() + b"\n")


class LogReporter(logging.Handler):
    def emit(self, record):
        report("heard", self.format(record))


class ReportingShop(Shop):
    def note(self, step):
        report("step", step)


class Worker:
    """Runs a program in a host, as the commands say."""

    def __init__(self, usage, host, shop):
        self._host = host
        self._shop = shop
        self._is_async = host.runner.is_async
        self._client = shop.client if self._is_async else shop.hf
        self._build = usage.asynchronous if self._is_async else usage.blocking
        self._handler = None if host.declares_late else self._build(shop)
        self._runner = host.runner()
        self._jobs = queue.Queue(maxsize=1)

    def serve(self):
        """Make the calls until the commands end, and close the client."""
        gc.freeze()  # so that counting objects and collecting them takes little time
        threading.Thread(target=self._obey_commands, daemon=True).start()
        for job in iter(self._jobs.get, None):
            self._shop.job = job
            self._shop.may_end = Future()
            self._shop.may_end.set_running_or_notify_cancel()  # so that cancelled work leaves it alone
            report("outcome", self._call())
        self._close()

    def serve_in_child(self):
        """Serve in a forked child. The parent's lock and connections must outlast it."""
        key = f"parent-of/{self._shop.key()}"
        assert self._runner.run(functools.partial(self._client.acquire_lock, key)) is True
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()  # Python warns of every fork of a process that has threads
        if child == 0:
            self._runner = self._host.runner()
            self.serve()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert self._runner.run(functools.partial(self._client.release_lock, key)) is True
        self._close()

    def _call(self):
        if self._handler is not None:
            return self._runner.run(self._handler)
        from .running_query import pause_in_query  # the other hosts run without SQLAlchemy

        with pause_in_query():
            self._handler = self._build(self._shop)
            return self._runner.run(self._handler)

    def _close(self):
        close = self._client.aclose if self._is_async else self._client.close
        assert self._runner.run(close) is None
        gc.collect()

    def _obey_commands(self):
        commands = {
            "call": self._jobs.put,
            "resume": lambda: self._shop.may_end.set_result(None),
            "disable_collector": gc.disable,
            "count_resources": lambda: report("counts", count_resources()),
            "count_objects": lambda: report("counts", count_objects()),
        }
        if self._runner.can_interrupt:
            commands |= {"time_out": self._runner.time_out, "cancel": self._runner.cancel}
        with socket.socket(fileno=os.dup(0)) as channel, channel.makefile() as lines:
            for line in lines:
                name, *arguments = json.loads(line)
                commands[name](*arguments)
        self._jobs.put(None)


def main(usage, host, package, **shop_options):
    assert holdfast.__file__ == package, f"the worker runs {holdfast.__file__}, not {package}"
    logging.basicConfig(handlers=[LogReporter()], format="%(levelname)s %(name)s: %(message)s")
    logging.captureWarnings(capture=True)
    warnings.simplefilter("always")
    worker = Worker(USAGES[usage], HOSTS[host], ReportingShop(**shop_options))
    if HOSTS[host].forks:
        worker.serve_in_child()
    else:
        worker.serve()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
