"""Tests of the files that `holdfast init` writes for a new cluster, for added nodes and for new certificates."""

from __future__ import annotations

import errno
import os
import re
import ssl
import stat
import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml

import holdfast
from holdfast_coordinator import config
from holdfast_coordinator.access import Right
from holdfast_coordinator.bundles import BundleError, cluster_file, directory, hosts
from holdfast_coordinator.bundles.authority import Authority
from holdfast_coordinator.process import server_certificates
from kit.command import run, run_for_json

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch):
    """Disable `os.fsync` for speed; `holdfast init` syncs sixty files, and no test here depends on that."""
    monkeypatch.setattr(os, "fsync", lambda _: None)


def read_tree(folder):
    files = (each for each in folder.rglob("*") if each.is_file())
    return {str(each.relative_to(folder)): each.read_bytes() for each in files}


def shake_hands(bundle, host, authority):
    """Perform an in-memory TLS handshake with a bundle's HTTPS certificate, with the strict checks of Python 3.13."""
    client = holdfast.tls_context(ca_file=authority)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    files = config.load(bundle / "cluster.yml", {}).http_tls.files_for_node(bundle.name)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = client.wrap_bio(back, there, server_hostname=host)
    node = server_certificates.load_server_context(files).wrap_bio(there, back, server_side=True)
    for end in (caller, node):
        with pytest.raises(ssl.SSLWantReadError):
            end.do_handshake()
    caller.do_handshake()


@pytest.mark.parametrize(
    ("node", "host"), [("n1", "a.example"), ("n2", "192.0.2.2"), ("n3", "2001:db8::3")]
)
def test_node_bundle_passes_strict_verification_for_its_host_only(original_bundles, node, host):
    loaded = config.load(original_bundles / node / "cluster.yml", {})
    assert [*loaded.warnings, *loaded.check_certificates(node)] == []
    authority = original_bundles / "workers/ca.pem"
    shake_hands(original_bundles / node, host, authority)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(original_bundles / node, "other.example", authority)


def test_operators_file_can_be_checked_without_the_certificates_of_a_node(original_bundles):
    summary = run_for_json("config", "check", original_bundles / "operator/cluster.yml")
    (warning,) = summary["warnings"]
    assert "certificates were not checked" in warning


def test_config_check_shows_an_ipv6_address_in_brackets(original_bundles):
    result = run("config", "check", original_bundles / "n3/cluster.yml")
    assert "n3: http [2001:db8::3]:7601, raft [2001:db8::3]:7701" in result.stdout


def test_each_secret_is_only_in_the_bundles_that_need_it(original_bundles):
    files = read_tree(original_bundles)
    for secret, holders in {
        "operator/ca.key": {"operator"},
        "operator/operator.token": {"operator"},
        "operator/cluster.secret": {"operator", "n1", "n2", "n3"},
        "operator/backup.token": {"operator", "n1", "n2", "n3"},
        "workers/workers.token": {"workers"},
        "n1/tls/n1.key": {"n1"},
        "n1/tls/n1-http.key": {"n1"},
    }.items():
        found = {name.split("/")[0] for name in files if files[secret].strip() in files[name]}
        assert found == holders, secret


def test_tokens_have_the_rights_of_their_roles(original_bundles):
    access = config.load(original_bundles / "operator/cluster.yml", {}).access
    for file, rights in {
        "workers/workers.token": {Right.ACQUIRE, Right.READ},
        "operator/operator.token": set(Right),
        "n1/backup.token": {Right.READ, Right.ADMIN},
        "operator/metrics.token": set(),
    }.items():
        identity = access.identify_by_token((original_bundles / file).read_bytes().strip())
        assert identity.rights == dict.fromkeys(rights, ("",))


def test_bundle_has_the_unit_of_the_deploy_folder(original_bundles):
    for name in ("holdfast@.service", "holdfast.sysusers"):
        shipped = ROOT / "deploy/systemd" / name
        assert shipped.is_symlink()
        assert (original_bundles / "n1" / name).read_bytes() == shipped.read_bytes()


@pytest.mark.parametrize(("umask", "count"), [(0o000, 1), (0o777, 7)])
def test_only_the_owner_has_access_whatever_the_umask(tmp_path, umask, count):
    before = os.umask(umask)
    try:
        arguments = (f"host-{number}" for number in range(count))
        run_for_json("init", *arguments, "--name", "1e3", "--directory", tmp_path / "a/b")
    finally:
        os.umask(before)
    for path in tmp_path.rglob("*"):
        expected = 0o700 if path.is_dir() or path.name == "install.sh" else 0o600
        assert stat.S_IMODE(path.stat().st_mode) == expected, path
    loaded = config.load(tmp_path / f"a/b/n{count}/cluster.yml", {})
    assert (loaded.cluster, len(loaded.nodes)) == ("1e3", count)


def test_empty_directory_is_used_and_then_never_overwritten(tmp_path):
    first = run("init", "a", "--directory", tmp_path)
    assert "sudo sh n1/install.sh" in first.stdout
    assert "the cluster has one node" in first.stderr
    before = read_tree(tmp_path)
    assert before["operator/operator.token"].strip().decode() not in first.output
    second = run("init", "a", "--directory", tmp_path)
    assert (second.exit_code, read_tree(tmp_path)) == (1, before)
    assert "nothing was overwritten" in second.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "name the machines"),
        (["a", "b", "a"], "already an address"),
        (["a", "--name", "a: b"], "not a valid cluster name"),
        (["a", "--wheel", __file__], "not a wheel of Holdfast"),
        (["renew"], "holdfast init --renew"),
        (["--renew", "a"], "takes no HOST"),
        (["--add", "a"], "pass --directory"),
    ],
)
def test_invalid_arguments_exit_2_and_write_nothing(tmp_path, arguments, message):
    result = run("init", *arguments, "--directory", tmp_path / "new")
    assert (result.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert message in result.stderr


def fail_call(monkeypatch, owner, name, number, error=None):
    """Make call number `number` of a function raise `error`, by default a full-disk error."""
    calls, original = iter(range(1, 1000)), getattr(owner, name)

    def failing(*arguments):
        if next(calls) == number:
            raise error or OSError(errno.ENOSPC, "No space left on device", "file")
        return original(*arguments)

    monkeypatch.setattr(owner, name, failing)


@pytest.mark.parametrize(("owner", "name"), [(os, "fsync"), (Path, "rename")])
def test_failed_write_leaves_nothing(tmp_path, monkeypatch, owner, name):
    fail_call(monkeypatch, owner, name, 3)
    result = run("init", "a", "--directory", tmp_path / "a/b")
    assert (result.exit_code, list(tmp_path.iterdir())) == (1, [])


@pytest.mark.parametrize(("owner", "name"), [(os, "fsync"), (Path, "rename")])
def test_ctrl_c_leaves_nothing(tmp_path, monkeypatch, owner, name):
    fail_call(monkeypatch, owner, name, 3, KeyboardInterrupt())
    result = run("init", "a", "--directory", tmp_path / "new")
    assert (result.exit_code != 0, list(tmp_path.iterdir())) == (True, [])


def test_unusable_parent_folder_is_named_with_the_remedy(tmp_path):
    (tmp_path / "file").touch()
    result = run("init", "a", "--directory", tmp_path / "file/new")
    assert result.exit_code == 1
    assert "file: no folder can be created there (Not a directory)" in result.stderr


def leave_staging(folder):
    """Create the half-written staging folder that a killed `holdfast init` leaves behind."""
    (folder / directory.STAGING_FOLDER / "n1").mkdir(parents=True)
    (folder / directory.STAGING_FOLDER / "n1/cluster.secret").write_text("half")


def test_command_after_a_killed_one_removes_its_leftovers(tmp_path):
    leave_staging(tmp_path)
    run_for_json("init", "a", "--directory", tmp_path)
    leave_staging(tmp_path / "update-1")
    assert run_for_json("init", "--renew", "--directory", tmp_path)["directory"].endswith("date-1")
    assert list(tmp_path.rglob(directory.STAGING_FOLDER)) == []


def test_half_moved_bundles_are_kept_and_named_as_incomplete(tmp_path):
    leave_staging(tmp_path)
    (tmp_path / "operator").mkdir()
    before = read_tree(tmp_path)
    result = run("init", "a", "--directory", tmp_path)
    assert (result.exit_code, read_tree(tmp_path)) == (1, before)
    assert "has left incomplete bundles" in result.stderr


def test_update_repeats_the_warnings_of_config_check_for_the_new_number_of_nodes(bundles):
    file = bundles / "operator/cluster.yml"
    file.write_text(file.read_text().replace("read]}", "read], prefixes: [payments/*]}"))
    assert len(run_for_json("init", "--add", "d", "--directory", bundles)["warnings"]) == 2
    (warning,) = run_for_json("init", "--add", "e", "--directory", bundles)["warnings"]
    assert "'payments/*' is compared literally" in warning


def test_update_says_that_its_wheel_upgrades_the_nodes(bundles, tmp_path):
    wheel = tmp_path / "holdfast_locks-9-py3-none-any.whl"
    zipfile.ZipFile(wheel, "w").close()
    result = run("init", "--renew", "--wheel", wheel, "--directory", bundles)
    assert "upgrades an older node to Holdfast 9." in result.stdout
    assert (bundles / "update-1/n1" / wheel.name).exists()


def test_folder_of_wheels_and_the_pinned_versions_reach_renewed_bundles(tmp_path):
    names = {f"holdfast_locks-{holdfast.__version__}-py3-none-any.whl", "rich-1-py3-none-any.whl"}
    for name in names:
        zipfile.ZipFile(tmp_path / name, "w").close()
    run_for_json("init", "a", "--wheel", tmp_path, "--directory", tmp_path / "bundles")
    run_for_json("init", "--renew", "--directory", tmp_path / "bundles")
    files = read_tree(tmp_path / "bundles/update-1/n1")
    assert names < files.keys()
    assert files["constraints.txt"] == (ROOT / "constraints.txt").read_bytes()


@pytest.mark.parametrize("arguments", [["--renew"], ["--add", "d"]])
def test_update_of_release_0_2_counts_as_founded_and_gets_backups(bundles, arguments):
    for file in list(bundles.glob("*/backup.*")):
        file.unlink()
    file = bundles / "operator/cluster.yml"
    document = yaml.safe_load(file.read_text())
    del document["access"]["identities"][-2:]
    file.write_text(yaml.safe_dump(document))
    (bundles / "n2/holdfast.env").write_text("HOLDFAST_SERVE_OPTIONS=--bootstrap\n")
    result = run("init", *arguments, "--directory", bundles)
    assert "older bundles n2" in result.stderr
    assert "--bootstrap" not in (bundles / "n2/holdfast.env").read_text()
    assert (bundles / "operator/founded").exists()
    assert "holdfast found" not in result.stdout
    token = (bundles / "update-1/n1/backup.token").read_bytes().strip()
    assert config.load(file, {}).access.identify_by_token(token).name == "scheduled-backup"


def test_add_that_fails_at_its_last_file_is_undone(bundles, monkeypatch):
    before = read_tree(bundles)
    fail_call(monkeypatch, Path, "replace", 2)
    assert run("init", "--add", "d", "--directory", bundles).exit_code == 1
    assert read_tree(bundles) == before
    assert not (bundles / "update-1").exists()


def test_renewal_changes_no_file_and_carries_the_operators_edits(bundles):
    edited = bundles / "operator/cluster.yml"
    edited.write_text(edited.read_text().replace("a.example", "moved.example") + "epoch: 1  # é\n")
    before = read_tree(bundles)
    summary = run_for_json("init", "--renew", "--days", 40, "--directory", bundles)
    assert before.items() <= read_tree(bundles).items()
    (warning,) = summary["warnings"]
    assert "differ in https://a.example:7601, https://moved.example:7601" in warning
    renewed = read_tree(bundles / "update-1/n1")
    assert renewed["cluster.yml"] == edited.read_bytes()
    assert renewed["cluster.secret"] == before["n1/cluster.secret"]
    assert renewed["tls/n1.key"] != before["n1/tls/n1.key"]
    shake_hands(bundles / "update-1/n1", "moved.example", bundles / "workers/ca.pem")
    assert (datetime.fromisoformat(summary["expires"]) - datetime.now(UTC)).days == 39
    assert run_for_json("init", "--renew", "--directory", bundles)["directory"].endswith("update-2")


def test_added_nodes_are_entered_in_the_operators_bundle_only(bundles):
    before = read_tree(bundles)
    summary = run_for_json("init", "--add", "my_host", "e", "--directory", bundles)
    assert [each["name"] for each in summary["nodes"] if each["new"]] == ["n4", "n5"]
    after = read_tree(bundles)
    changed = {name for name in before if before[name] != after[name]}
    assert changed == {"operator/cluster.yml", "operator/env.sh"}
    endpoints = config.load(bundles / "update-1/n4/cluster.yml", {}).endpoints
    assert f"'{endpoints}'" in after["operator/env.sh"].decode()
    shake_hands(bundles / "update-1/n4", "my_host", bundles / "workers/ca.pem")
    again = run("init", "--add", "e", "--directory", bundles)
    assert (again.exit_code, read_tree(bundles)) == (2, after)


@pytest.mark.parametrize(
    "text",
    [
        "nodes:\n  - {name: a}  # first\n  # - {name: b}\nepoch: 1\n",
        "nodes:\n- name: a\n  raft: x  # é\n\n# next\nepoch: 1\n",
        "nodes:\r\n    -   name: a\r\nepoch: 1\r\n",
        "nodes: [{name: a},]\n",
        "nodes:\n  - {name: a}",
    ],
)
def test_adding_a_node_keeps_every_character_of_the_file(text):
    changed = cluster_file.insert_nodes(text, hosts.plan_new_cluster(["::1"]))
    assert yaml.safe_load(changed)["nodes"][-1]["http"] == "[::1]:7601"
    assert re.sub(r"(\r?\n *- |, )\{name: n1.*\"\}", "", changed) == text


def test_list_that_cannot_be_extended_is_refused_with_the_entry_to_add():
    with pytest.raises(BundleError, match=r"add \{name: n1, .* --renew"):
        cluster_file.insert_nodes("<<: {nodes: [{name: a}]}\n", hosts.plan_new_cluster(["b"]))


@pytest.mark.parametrize(
    ("file", "source", "message"),
    [
        ("ca.key", "n1/tls/n1.key", "the key belongs to another certificate"),
        ("ca.key", "operator/ca.pem", "not a private key"),
        ("ca.pem", "operator/ca.key", "would go to every node"),
        ("cluster.yml", "n1/manifest", "cluster.yml"),
    ],
)
def test_damaged_operator_bundle_is_named(bundles, file, source, message):
    (bundles / "operator" / file).write_bytes((bundles / source).read_bytes())
    result = run("init", "--renew", "--directory", bundles)
    assert (result.exit_code, (bundles / "update-1").exists()) == (2, False)
    assert message in result.stderr


def test_renewal_is_refused_while_the_file_names_another_secret(bundles):
    file = bundles / "operator/cluster.yml"
    file.write_text(file.read_text().replace("cluster.secret", "metrics.token"))
    result = run("init", "--renew", "--directory", bundles)
    assert result.exit_code == 2
    assert "does not use the secret in cluster.secret" in result.stderr


def test_renewal_signs_with_the_new_one_of_two_authorities(bundles, tmp_path):
    new = Authority.create("holdfast", datetime.now(UTC)).export()
    (tmp_path / "new.pem").write_bytes(new.certificate)
    (bundles / "operator/ca.key").write_bytes(new.key)
    with (bundles / "operator/ca.pem").open("ab") as trusted:
        trusted.write(new.certificate)
    run_for_json("init", "--renew", "--directory", bundles / "operator")
    for authority in (tmp_path / "new.pem", bundles / "operator/update-1/n1/tls/ca.pem"):
        shake_hands(bundles / "operator/update-1/n1", "a.example", authority)


def test_certificates_never_outlive_their_authority(bundles):
    def renew(days_from_now):
        now = datetime.now(UTC) + timedelta(days=days_from_now)
        return now, directory.write_update(directory.Request(bundles, (), now, 365, {}))

    now, written = renew(3600)
    assert (written.expiry - now).days == 52
    assert "expire with the authority" in written.warnings[0]
    with pytest.raises(BundleError, match="the authority expired"):
        renew(3700)
