"""Tests that `SocketGuard` cuts a forked child off from its own socket, and harms nothing else."""

from __future__ import annotations

import os
import socket
import stat

import pytest

from holdfast.runtime.forks import SocketGuard


def is_socket(connection):
    return stat.S_ISSOCK(os.stat(connection.fileno()).st_mode)  # noqa: PTH116 - a descriptor has no path


def test_reset_replaces_the_guarded_socket():
    guarded, peer = socket.socketpair()
    with guarded, peer:
        SocketGuard(guarded.fileno())._reset_after_fork()
        assert not is_socket(guarded)


@pytest.mark.parametrize("has_inode_numbers", [True, False])
def test_reset_spares_another_socket_that_reuses_the_descriptor(monkeypatch, has_inode_numbers):
    with socket.socket() as guarded, socket.socket() as other, monkeypatch.context() as patch:
        if not has_inode_numbers:
            patch.setattr(os, "fstat", lambda _: os.stat_result([0] * 10))
        guard = SocketGuard(guarded.fileno())
        os.dup2(other.fileno(), guarded.fileno())
        guard._reset_after_fork()
        assert is_socket(guarded)


def test_reset_without_a_null_device_leaves_the_socket_instead_of_raising(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "devnull", str(tmp_path / "missing"))
    with socket.socket() as guarded:
        SocketGuard(guarded.fileno())._reset_after_fork()
        assert is_socket(guarded)
