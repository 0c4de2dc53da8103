"""Tests of commands that fail under a lock, and of `holdfast resolve`, on a real cluster and on SQL stores."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command

pytestmark = pytest.mark.sampled("endpoints", per_file=True)

CLUSTER = pytest.param("cluster_endpoints", marks=pytest.mark.needs("node_processes"))
cluster_only = pytest.mark.parametrize("endpoints", [CLUSTER], indirect=True)


@pytest.fixture(
    params=[
        CLUSTER,
        "sqlite",
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
    ]
)
def endpoints(request, tmp_path, monkeypatch) -> str:
    is_file = request.param == "sqlite"
    url = f"sqlite:///{tmp_path}/locks.db" if is_file else request.getfixturevalue(request.param)
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    return url


@pytest.fixture
def key(endpoints, tmp_path) -> str:
    return f"cli/{tmp_path.name}"


def run(*words: str) -> Any:
    return CliRunner().invoke(command, words)


def resolve(key: str, token: int, *more: str) -> Any:
    return run("resolve", key, f"--token={token}", "--reason=checked", "--operator=ops", *more)


@pytest.mark.slow
def test_lock_tells_a_command_via_the_environment_whether_the_previous_holder_failed(
    key, tmp_path, monkeypatch, line
):
    monkeypatch.setenv("HOLDFAST_PREVIOUS", "of an outer lock")

    def previous() -> str:
        script = f'printf %s "$HOLDFAST_PREVIOUS" > {tmp_path}/previous'
        assert run("lock", "-n", key, "sh", "-c", script).exit_code == 0
        return (tmp_path / "previous").read_text()

    assert previous() == ""
    assert previous() == "released"
    # The command signals `holdfast lock`, which is this process, and exits with 0 when the signal is passed on.
    graceful = "cat {0} & trap 'kill -KILL $!; exit 0' {1}; kill -{1} $PPID; wait"
    for script, exit_code, ended in (
        ("exit 3", 3, "failed"),
        ("kill -KILL $$", 137, "failed"),
        (graceful.format(line.never, "TERM"), 0, "failed"),
        (graceful.format(line.never, "USR1"), 0, "released"),
    ):
        assert run("lock", key, "sh", "-c", script).exit_code == exit_code
        assert previous() == ended, script
    assert run("lock", key, str(tmp_path / "absent")).exit_code == 127
    assert previous() == "failed"


@cluster_only
def test_lock_can_block_a_key_after_a_failed_command_until_an_operator_resolves_it(key):
    strict = ("lock", "-n", "--unclean-on-error", "--on-unclean=refuse", key)
    run("lock", "--on-unclean=refuse", key, "false")
    assert run(*strict, "true").exit_code == 0
    for advice, recorded, exit_code in (("not done", "reopened", 0), ("done", "marked done", 1)):
        run(*strict, "false")
        assert "--result" in run(*strict, "true").stderr
        assert re.search(r"in_doubt +\d+ +failed", run("closed", key).stdout)
        explained = run("explain", key).stdout
        assert ") failed;" in explained
        (typed,) = re.findall(rf"^  {advice}, .* holdfast ([^(\n]*)", explained, re.MULTILINE)
        assert run(*shlex.split(typed)).exit_code == 0
        ended, resolved = run("history", key).stdout.splitlines()[-2:]
        assert "  failed  " in ended
        assert f"  {recorded}  " in resolved
        assert run(*strict, "true").exit_code == exit_code


@pytest.mark.slow
def test_run_once_function_returns_an_operator_set_result_until_the_key_is_reopened(endpoints, key):
    with holdfast.connect_sync(endpoints) as hf:

        @hf.once(key)
        def collect() -> dict[str, str]:
            raise TimeoutError

        with pytest.raises(TimeoutError):
            collect()
        token = hf.read_lock(key).closed.token
        assert resolve(key, token, "--retain=600").exit_code == 2
        assert resolve(key, token, "--result", "é" * 2_049).exit_code == 2
        assert resolve(key, token + 1, "--result={}").exit_code == 1
        assert re.search(r"in_doubt +\d+ +failed", run("closed", key).stdout)

        # An unset shell variable must not reopen the key.
        assert "--result is blank" in resolve(key, token, "--result", "").stderr
        assert "not JSON" in resolve(key, token, "--result", "ch_1").stderr
        with pytest.raises(holdfast.ResultNotReadable):
            collect()
        assert resolve(key, token).exit_code == 1, "the token of the doubt is outdated"
        token = hf.read_lock(key).closed.token
        corrected = resolve(key, token, "--result", '{"charge": "ch_1"}', "--retain=600")
        assert (corrected.exit_code, corrected.stderr) == (0, "")
        assert collect() == {"charge": "ch_1"}
        assert 0 < hf.read_lock(key).closed.remaining <= 600

        token = hf.read_lock(key).closed.token
        assert "runs the work again" in resolve(key, token).stdout
        with pytest.raises(TimeoutError):
            collect()
        assert resolve(key, hf.read_lock(key).closed.token).exit_code == 0
