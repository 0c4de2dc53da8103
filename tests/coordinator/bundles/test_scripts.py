"""Tests of the bundles' shell scripts: install.sh, run under a staging root, and env.sh."""

from __future__ import annotations

import gzip
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_coordinator import config
from holdfast_coordinator.local_cluster import find_free_ports
from kit.command import run_for_json

pytestmark = pytest.mark.usefixtures("external_programs")


@pytest.fixture
def etc(tmp_path):
    return tmp_path / "staging root/etc/holdfast"


@pytest.fixture
def install(etc, monkeypatch):
    monkeypatch.setenv("PYTHON", sys.executable)

    def run_script(bundle, *options, stdin=None):
        command = ["/bin/sh", bundle / "install.sh", "--root", etc.parents[1], *options]
        return subprocess.run(  # noqa: S603 - ours
            command, stdin=stdin, capture_output=True, text=True, check=False, umask=0
        )

    return run_script


def read_state(etc):
    files = (each for each in etc.parent.rglob("*") if each.is_file())
    return {each: (each.read_bytes(), each.stat().st_ino) for each in files}


def append(file, text):
    file.write_text(file.read_text() + text)


def test_install_is_private_idempotent_and_takes_a_second_node(bundles, install, etc):
    assert install(bundles / "n1").returncode == 0
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in etc.parent.rglob("*")}
    assert [modes[name] for name in ("cluster.secret", "n1.key", "n1-http.key")] == [0o600] * 3
    assert [name for name, mode in modes.items() if mode & 0o022] == []
    assert (etc.parent / "systemd/system/holdfast@.service").exists()
    before = read_state(etc)
    assert (install(bundles / "n1").returncode, read_state(etc)) == (0, before)
    assert install(bundles / "n2").returncode == 0
    assert before.items() < read_state(etc).items()


def test_another_secret_or_an_incomplete_bundle_installs_nothing(bundles, install, etc):
    etc.mkdir(parents=True)
    (etc / "cluster.secret").write_text("the secret of another cluster")
    before = read_state(etc)
    (bundles / "n2/tls/n2.key").unlink()
    for node, message in (("n1", "is another secret"), ("n2", "copy the whole bundle")):
        done = install(bundles / node, "--replace")
        assert (done.returncode, read_state(etc)) == (1, before)
        assert message in done.stderr


def test_update_keeps_edits_on_the_machine_or_stops_at_a_conflict(bundles, install, etc):
    append(bundles / "n1/cluster.yml", "console: false\n")  # after it was copied to the machine
    install(bundles / "n1")
    (etc / "holdfast.env").unlink()
    edited = (etc / "cluster.yml").read_text()
    run_for_json("init", "--renew", "--directory", bundles)
    assert "kept" in install(bundles / "update-1/n1").stdout
    assert (etc / "cluster.yml").read_text() == edited
    assert (etc / "tls/n1.pem").read_text() == (bundles / "update-1/n1/tls/n1.pem").read_text()
    assert not (etc / "holdfast.env").exists()

    run_for_json("init", "--add", "d", "--directory", bundles)
    before = read_state(etc)
    for bundle, message in (("n1", "a newer bundle"), ("update-2/n1", "cluster.yml was edited")):
        done = install(bundles / bundle)
        assert (done.returncode, read_state(etc)) == (1, before)
        assert message in done.stderr
    assert install(bundles / "update-2/n1", "--replace").returncode == 0
    assert "name: n4" in (etc / "cluster.yml").read_text()
    assert (etc / "cluster.yml.~1~").read_text() == edited


def test_install_takes_a_stored_bootstrap_out_and_keeps_other_settings(bundles, install, etc):
    etc.mkdir(parents=True)
    (etc / "holdfast.env").write_text(
        'A=1\nHOLDFAST_SERVE_OPTIONS="--bootstrap --log-format json"\n'
    )
    assert "removed --bootstrap" in install(bundles / "n1").stdout
    assert (
        etc / "holdfast.env"
    ).read_text() == 'A=1\nHOLDFAST_SERVE_OPTIONS=" --log-format json"\n'


def test_restore_is_checked_first_repeatable_and_never_lowers_the_incarnation(
    install, etc, tmp_path, monkeypatch
):
    def read_incarnation():
        return config.load(etc / "cluster.yml", {}).incarnation

    monkeypatch.chdir(tmp_path)
    run_for_json("init", "127.0.0.1:{}:{}".format(*find_free_ports(2)), "--directory", "bundles")
    bundle, root = Path("bundles/n1"), etc.parents[1]
    packed = Path(__file__).parents[2] / "fixtures/formats/level-8/backup.gz"
    Path("my backup").write_bytes(gzip.decompress(packed.read_bytes()))
    Path("cut").write_bytes(Path("my backup").read_bytes()[:700])
    assert "encrypted or compressed" in install(bundle, "--restore", packed).stderr
    assert f"{tmp_path}/cut: " in install(bundle, "--restore", "cut").stderr
    assert not root.exists()

    with Path("my backup").open("rb") as stream:
        assert install(bundle, "--restore", "-", stdin=stream).returncode == 0
    first, before = read_incarnation(), read_state(root / "var")
    assert install(bundle, "--restore", "my backup").returncode == 0
    assert "has data" in install(bundle, "--restore", "--without-backup").stderr
    assert read_state(root / "var") == before

    for number, edit in enumerate(("console: false\n", f"incarnation: {first}\nepoch: 1"), 1):
        append(Path("bundles/operator/cluster.yml"), edit)
        run_for_json("init", "--renew", "--directory", "bundles")
        done = install(Path(f"bundles/update-{number}/n1"))
        assert (f"write 'incarnation: {first}'" in done.stderr) == (number == 1)
        assert edit in (etc / "cluster.yml").read_text()
        assert read_incarnation() == first

    shutil.rmtree(root)
    assert install(bundle, "--restore", "--without-backup").returncode == 0
    assert read_incarnation() == first + 1


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_env_script_finds_its_files_in_place_and_after_a_move(original_bundles, tmp_path, shell):
    def read_token_path(bundle, cwd):
        script = 'set -eu; . "$1/env.sh"; printenv HOLDFAST_BEARER_FILE'
        command = [shell, "-c", script, shell, bundle]
        return subprocess.check_output(command, cwd=cwd, text=True).strip()  # noqa: S603 - ours

    written = shutil.copytree(original_bundles / "workers", tmp_path / "moved")
    assert read_token_path(written, written) == str(written / "workers.token")
    written = original_bundles / "workers"
    assert read_token_path(written, tmp_path) == str(written / "workers.token")
