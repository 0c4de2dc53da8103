"""Tests that `SocketCutoff` cuts a forked child off from its own socket, and harms nothing else."""

from __future__ import annotations

import os
import socket
import stat

import pytest

from holdfast.runtime.forks import SocketCutoff


def is_socket(connection):
    return stat.S_ISSOCK(os.stat(connection.fileno()).st_mode)  # noqa: PTH116 - a descriptor has no path


def test_reset_replaces_the_inherited_socket():
    inherited, peer = socket.socketpair()
    with inherited, peer:
        SocketCutoff(inherited.fileno())._reset_after_fork()
        assert not is_socket(inherited)


@pytest.mark.parametrize("has_inode_numbers", [True, False])
def test_reset_spares_another_socket_that_reuses_the_descriptor(monkeypatch, has_inode_numbers):
    with socket.socket() as inherited, socket.socket() as other, monkeypatch.context() as patch:
        if not has_inode_numbers:
            patch.setattr(os, "fstat", lambda _: os.stat_result([0] * 10))
        cutoff = SocketCutoff(inherited.fileno())
        os.dup2(other.fileno(), inherited.fileno())
        cutoff._reset_after_fork()
        assert is_socket(inherited)


def test_reset_without_a_null_device_leaves_the_socket_instead_of_raising(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "devnull", str(tmp_path / "missing"))
    with socket.socket() as inherited:
        SocketCutoff(inherited.fileno())._reset_after_fork()
        assert is_socket(inherited)
