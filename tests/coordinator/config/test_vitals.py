"""Tests of a node's health report: certificate expiry, disk sync times, and digests of the settings that nodes share."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import trustme
import yaml

from holdfast.protocol.cluster.node_report import DiskSyncTimes
from holdfast.runtime.text.certificate_dates import earliest_expiry_ms
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry
from holdfast_coordinator import config
from holdfast_coordinator.config import ClusterConfig
from holdfast_coordinator.node.diagnostics.vitals import (
    SYNC_SAMPLES_MAX,
    HealthCollector,
    summarize_disk_sync_times,
    summarize_settings,
)

ENDS = datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)
LATER = datetime(2062, 1, 2, tzinfo=UTC)
"""Beyond 2049 a date is written in another form."""


def written(directory: Path, **changes: Any) -> ClusterConfig:
    nodes = [
        {"name": f"n{n}", "http": f"127.0.0.1:{7600 + n}", "raft": f"127.0.0.1:{7700 + n}"}
        for n in (1, 2, 3)
    ]
    raw = {"cluster": "test", "data_dir": ".", "nodes": nodes, **changes}
    file = directory / "cluster.yml"
    file.write_text(yaml.safe_dump(raw))
    return config.load(file, {})


@pytest.mark.parametrize("ends", [ENDS, LATER])
def test_earliest_expiry_is_read_from_certificate_bundle(tmp_path: Path, ends: datetime) -> None:
    ca = trustme.CA()
    leaf = ca.issue_cert("n1", not_after=ends).cert_chain_pems[0].bytes()
    file = tmp_path / "n1.pem"
    file.write_bytes(leaf)
    assert earliest_expiry_ms(file) == int(ends.timestamp() * 1000)
    other = ca.issue_cert("n1", not_after=LATER).cert_chain_pems[0].bytes()
    file.write_bytes(b"a remark\n" + other + b"\n" + leaf)
    assert earliest_expiry_ms(file) == int(ends.timestamp() * 1000)


def test_ca_expiry_matches_ssl_module(tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    trustme.CA().cert_pem.write_to_path(file)
    context = ssl.create_default_context(cafile=str(file))
    (found,) = context.get_ca_certs()
    assert earliest_expiry_ms(file) == ssl.cert_time_to_seconds(str(found["notAfter"])) * 1000


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
def test_corrupt_certificate_raises_only_value_error(tmp_path: Path) -> None:
    file = tmp_path / "n1.pem"
    file.write_text("no certificate")
    with pytest.raises(ValueError, match="no certificate in PEM form"):
        earliest_expiry_ms(file)
    der = ssl.PEM_cert_to_DER_cert(trustme.CA().cert_pem.bytes().decode())
    for cut in range(0, 200, 3):
        file.write_text(ssl.DER_cert_to_PEM_cert(der[:cut]))
        with pytest.raises(ValueError):  # noqa: PT011 - whatever it says
            earliest_expiry_ms(file)
    for at in range(200):
        damaged = bytearray(der)
        damaged[at] ^= 0xFF
        file.write_text(ssl.DER_cert_to_PEM_cert(bytes(damaged)))
        try:
            assert type(earliest_expiry_ms(file)) is int
        except ValueError:
            continue


def test_certificate_report_gives_expiry_or_read_error(
    tmp_path: Path,
) -> None:
    leaf = trustme.CA().issue_cert("n1", not_after=ENDS)
    (tmp_path / "n1.pem").write_bytes(leaf.cert_chain_pems[0].bytes())
    tls = {"ca": "ca.pem", "certificate": "{node}.pem", "key": "n1.key"}
    signs = HealthCollector(written(tmp_path, raft_tls=tls), "n1")
    certificate, ca = signs.collect().certificates
    assert (certificate.use, certificate.error) == ("raft_tls.certificate", None)
    assert certificate.not_after_ms == int(ENDS.timestamp() * 1000)
    assert (ca.use, ca.not_after_ms, ca.error) == ("raft_tls.ca", None, "No such file or directory")


def test_health_report_summarizes_only_the_most_recent_fsync_durations(tmp_path: Path) -> None:
    passed_on: list[float] = []
    signs = HealthCollector(written(tmp_path), "n1", stalls=lambda: 7)
    observe = signs.wrap_sync_observer(passed_on.append)
    assert signs.collect().syncs == DiskSyncTimes()
    for number in range(SYNC_SAMPLES_MAX + 50):
        observe(number / 1000)
    told = signs.collect()
    assert len(passed_on) == SYNC_SAMPLES_MAX + 50
    assert told.syncs == DiskSyncTimes(SYNC_SAMPLES_MAX, 550_000, 1_040_000, 1_049_000)
    assert (told.stalls, told.certificates) == (7, ())
    assert summarize_disk_sync_times([0.25]) == DiskSyncTimes(1, 250_000, 250_000, 250_000)


@pytest.mark.parametrize(
    ("changes", "differ"),
    [
        ({}, set()),
        ({"limits": {"waiters_max": 7}}, set()),
        ({"limits": {"watchers_max": 7}}, {"http_limits"}),
        ({"quotas": [{"prefix": "a/", "holds": 5}]}, set()),
        ({"quotas": [{"prefix": "a/", "acquires_per_second": 5}]}, {"rates"}),
        ({"timing": {"heartbeat_ms": 50}}, {"timing"}),
        ({"secret": "x" * 32}, set()),
        ({"snapshots": {"keep_entries": 9}}, set()),
    ],
)
def test_settings_summary_differs_for_changed_settings_but_not_for_a_changed_secret(
    tmp_path: Path, changes: dict[str, Any], differ: set[str]
) -> None:
    usual, changed = (
        summarize_settings(written(tmp_path)),
        summarize_settings(written(tmp_path, **changes)),
    )
    assert {name for name in usual if usual[name] != changed[name]} == differ


def test_settings_digests_are_identical_to_those_of_the_previous_release(tmp_path: Path) -> None:
    """The hashes that a node reports for its settings must not change between releases.

    `holdfast doctor` compares these hashes across nodes, and would report a false difference during a rolling upgrade.
    """
    may = [{"rights": ["read", "acquire"], "prefixes": ["a/"]}]
    access = {"identities": [{"name": "a", "bearer_sha256": ["0" * 64], "may": may}]}
    quotas = [{"prefix": "a/", "acquires_per_second": 5}]
    summary = summarize_settings(written(tmp_path, access=access, quotas=quotas))
    assert [summary[name] for name in ("access", "http_limits", "rates")] == [
        *("ac6de7a23458258b", "7923e53909a7164b", "180b634c390b07d7")
    ]


def test_health_report_reflects_new_limits_and_secondary_secret_after_a_config_reload(
    tmp_path: Path,
) -> None:
    machine = Machine(Limits(waiters_max=7))
    machine.apply(Entry(1, 0, (), 0, HIGHEST_LEVEL))
    signs = HealthCollector(written(tmp_path, secret="a" * 32), "n1")
    signs.reload_error = "the file is wrong"
    before = signs.collect()
    assert before.find_outdated_limits(machine) == ["waiters_max"]
    assert (before.has_secondary_secret, before.was_reload_refused) == (False, True)
    secrets = {"secret": "a" * 32, "secondary_secret": "b" * 32}
    signs.set_config(written(tmp_path, limits={"waiters_max": 7}, **secrets))
    after = signs.collect()
    assert (after.find_outdated_limits(machine), after.has_secondary_secret) == ([], True)
    assert after.settings == before.settings


@pytest.mark.parametrize("level", [0, LOWEST_SERVED_LEVEL - 1, HIGHEST_LEVEL + 1, -1])
def test_config_rejects_a_data_format_version_outside_the_supported_range(
    tmp_path: Path, level: int
) -> None:
    with pytest.raises(
        config.ConfigError,
        match=f"outside {LOWEST_SERVED_LEVEL} to {HIGHEST_LEVEL}, the format levels that this version",
    ):
        written(tmp_path, format_level_max=level)
