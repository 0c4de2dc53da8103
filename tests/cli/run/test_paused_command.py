"""Tests of what `holdfast lock` reports after it was paused for longer than its lease."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

import holdfast
from kit.waiting import block_until

pytestmark = pytest.mark.slow


def test_paused_command_names_the_pause_and_not_asyncio(cluster_endpoints):
    words = [
        "lock",
        "--endpoints",
        cluster_endpoints,
        "--ttl=2",
        "paused",
        "sh",
        "-c",
        "echo began; cat",
    ]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with (
        holdfast.connect_sync(cluster_endpoints) as client,
        subprocess.Popen([sys.executable, "-m", "holdfast", *words], text=True, **pipes) as command,  # noqa: S603 - our own command
    ):
        assert command.stdout.readline() == "began\n"
        command.send_signal(signal.SIGSTOP)
        try:
            block_until(lambda: not client.is_locked("paused"))
        finally:
            command.send_signal(signal.SIGCONT)
        errors = command.communicate()[1]
    assert "the process was paused" in errors
    assert "async" not in errors
