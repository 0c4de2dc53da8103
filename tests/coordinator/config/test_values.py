"""Tests of hand-written values in cluster.yml: unambiguous ones are accepted, and errors for others suggest a fix."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_coordinator.config import ConfigError, load
from holdfast_coordinator.config.values import (
    AmbiguousInteger,
    mark_ambiguous_integer,
    suggest_integer_spelling,
)

TEXT = """\
cluster: c1
data_dir: ./data
nodes:
  - {name: n1, http: 127.0.0.1:7601, raft: 127.0.0.1:7701}
"""
SECRET = "0123456789abcdef0123456789abcdef"  # noqa: S105 - of a test


def write(folder: Path, text: str | bytes) -> Path:
    path = folder / "cluster.yml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def refused(folder: Path, text: str | bytes, environ: dict[str, str] | None = None) -> str:
    path = write(folder, text)
    with pytest.raises(ConfigError) as caught:
        load(path, environ or {})
    assert SECRET not in str(caught.value)
    return str(caught.value).removeprefix(str(path))


def test_config_loads_with_byte_order_mark_and_crlf(tmp_path: Path) -> None:
    text = TEXT.replace("\n", "\r\n") + "quotas: [{owner: Zoë, holds: 1}]\r\n"
    loaded = load(write(tmp_path, text.encode("utf-8-sig")), {})
    assert loaded.machine_limits.quotas[0].owner == "Zoë"


def test_harmless_empty_setting_is_treated_as_absent(tmp_path: Path) -> None:
    """A user who comments out every line of a configuration section leaves it empty, which must count as omitted."""
    plain = load(write(tmp_path, TEXT), {})
    names = ("timing", "snapshots", "limits", "quotas", "log", "history", "insecure", "epoch")
    emptied = load(write(tmp_path, TEXT + "".join(f"{name}:\n" for name in names)), {})
    assert emptied == plain
    assert load(write(tmp_path, f"{TEXT}timing:\n  heartbeat_ms:\n"), {}) == plain


def test_enum_values_are_case_insensitive(tmp_path: Path) -> None:
    path = write(tmp_path, f"{TEXT}log: {{level: WARNING, format: JSON}}\n")
    log = load(path, {"HOLDFAST_LOG_FORMAT": ""}).log
    assert (log.level, log.format) == ("warning", "json")
    assert load(path, {"HOLDFAST_LOG_FORMAT": "Console"}).log.format == "console"


def test_tilde_is_expanded_in_every_path_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    (home / "secret").write_text(SECRET)
    (home / "secret").chmod(0o600)
    tls = "{ca: ~/ca.pem, certificate: '~/{node}.pem', key: n.key}"
    text = f"secret_file: ~/secret\nraft_tls: {tls}\nhttp_tls: {tls}\n"
    loaded = load(write(tmp_path, TEXT.replace("./data", "~/data") + text), {})
    assert loaded.data_dir == home / "data"
    assert loaded.secret.reveal() == SECRET.encode()
    assert loaded.raft_tls is not None
    assert loaded.http_tls is not None
    for files in (loaded.raft_tls.files_for_node("n1"), loaded.http_tls.files_for_node("n1")):
        assert (files.ca, files.certificate) == (home / "ca.pem", home / "n1.pem")
        assert files.key == tmp_path / "n.key"
    assert load(loaded.file, {"HOLDFAST_SECRET_FILE": "~/secret"}).has_secret


def test_existing_data_directory_literally_named_tilde_is_still_used_with_a_warning(
    tmp_path: Path,
) -> None:
    """A node must keep using an existing data directory under a folder that is literally named `~`.

    Earlier versions did not expand the tilde in `data_dir: ~/holdfast`, and so created such a folder. An upgraded node
    that looked in the home directory instead would start without its data.
    """
    data = tmp_path / "~" / "holdfast"
    data.mkdir(parents=True)
    loaded = load(write(tmp_path, TEXT.replace("./data", "~/holdfast")), {})
    assert loaded.data_dir == data
    assert any("Stop the nodes of this machine and move it to" in each for each in loaded.warnings)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("epoch: 010", ":5: $.epoch: YAML reads 010 as octal, giving 8; write 8 or 10"),
        (
            "limits: {list_limit_max: 10:00}",
            "YAML reads 10:00 as base 60, giving 600; write 600, or",
        ),
        ("timing: {heartbeat_ms: 0100}", "YAML reads 0100 as octal, giving 64; write 64 or 100"),
        ("timing: {heartbeat_ms: 1s}", "write 1000 (milliseconds)"),
        ("limits: {ttl_ms_max: 2 h}", "write 7200000 (milliseconds)"),
        ("limits: {body_bytes_max: 1 MiB}", "write 1048576 (bytes)"),
        ("snapshots: {after_mib: 1GiB}", "write 1024 (MiB)"),
        ("limits: {waiters_max: '20,000'}", "write 20000"),
        ("limits: {waiters_max: 20.000}", "write a whole number, without a point"),
        ("snapshots: {after_entries: '100'}", "write 100 without quotation marks"),
        ("snapshots: {after_entries: 100 entries}", "write the number alone"),
        ("log: {level: warn}", "'warn'; it may be debug, info, warning, error"),
        ("log: info", "put its settings below it, one per line, as name: value"),
        ("quotas: {owner: x}", "it is a list: each entry begins with a hyphen and a space"),
        (
            "quotas: [{owner: no, holds: 1}]",
            "YAML reads yes, no, on and off as booleans; write it in quotation marks",
        ),
        ("quotas: [{owner: 0123, holds: 1}]", "got `int`: 0123; write it in quotation marks"),
        ("quotas: [{owner: “web”, holds: 1}]", "has typographic quotation marks"),
        ('quotas: [{prefix: "pay/\u00a0", holds: 1}]', "has a no-break space (U+00A0)"),
        ("quotas: [{prefix: a, holds:\u00a01}]", "has a no-break space (U+00A0)"),
        ("secret: 0123456701234567", "(the value is not shown); write it in quotation marks"),
        (
            "secret_file: $HOME/secret",
            "variables are not replaced here; write the path itself, or ~",
        ),
        ("timing:\n\theartbeat_ms: 150", ":6: column 1: has a tab; YAML is indented with spaces"),
        (
            "epoch:\u00a0 1\nlog: {}",
            ":5: column 7: has a no-break space (U+00A0); type an ordinary space",
        ),
    ],
)
def test_ambiguous_value_is_rejected_with_suggested_spelling(
    tmp_path: Path, line: str, words: str
) -> None:
    assert words in refused(tmp_path, f"{TEXT}{line}\n")


def test_empty_required_setting_is_reported(tmp_path: Path) -> None:
    assert "~, which YAML reads as null" in refused(tmp_path, TEXT.replace("./data", "~"))


def test_unsupported_encoding_is_reported_with_line(tmp_path: Path) -> None:
    text = f"{TEXT}quotas: [{{owner: Zoë, holds: 1}}]\n"
    assert "line 5 has the byte 0xEB); save it as UTF-8" in refused(tmp_path, text.encode("cp1252"))
    for encoding in ("utf-16", "utf-16-le", "utf-32"):
        assert "is not UTF-8 text (line 1 has" in refused(tmp_path, TEXT.encode(encoding))


@pytest.mark.parametrize(
    ("written", "value", "taken"),
    [("0", 0, 0), ("07", 7, 7), ("1_000", 1000, 1000), ("0x10", 16, 16), ("-5", -5, -5), ("010", 8, AmbiguousInteger("010", 8))],
)  # fmt: skip
def test_integer_is_marked_ambiguous_if_yaml_reads_it_differently_from_its_decimal_value(
    written: str, value: int, taken: object
) -> None:
    assert mark_ambiguous_integer(written, value) == taken


def test_hint_for_an_invalid_integer_suggests_no_number_when_none_is_equivalent() -> None:
    assert suggest_integer_spelling("$.timing.heartbeat_ms", "0.5ms") == "; write a whole number"
    assert (
        suggest_integer_spelling("$.timing.heartbeat_ms", "3 ticks") == "; write the number alone"
    )
    assert suggest_integer_spelling("$.timing.heartbeat_ms", "soon") == "; write a whole number"


# -- the secret ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        f"{SECRET}\r\n".encode("utf-8-sig"),
        f"{SECRET} \n".encode(),
    ],
    ids=["marked", "trailing space"],
)
def test_secret_ignores_what_an_editor_adds(tmp_path: Path, data: bytes) -> None:
    """Nodes must read the same shared secret from a file even if an editor added a byte-order mark or a space."""
    file = tmp_path / "secret"
    file.write_bytes(data)
    file.chmod(0o600)
    loaded = load(write(tmp_path, f"{TEXT}secret_file: secret\n"), {})
    assert loaded.secret.reveal() == SECRET.encode()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_utf16_secret_is_refused_with_the_name_of_its_file(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "secret"
    file.write_bytes(f"{SECRET}\r\n".encode(encoding))
    message = refused(tmp_path, f"{TEXT}secret_file: secret\n")
    assert f"'{file}' is UTF-16 or UTF-32; save it as UTF-8" in message


def test_empty_secret_variable_is_ignored_if_other_variable_is_set(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(SECRET)
    path = write(tmp_path, TEXT)
    for environ in (
        {"HOLDFAST_SECRET": "", "HOLDFAST_SECRET_FILE": str(file)},
        {"HOLDFAST_SECRET": f"{SECRET}\n", "HOLDFAST_SECRET_FILE": ""},
    ):
        assert load(path, environ).secret.reveal() == SECRET.encode()
    assert "has 0 bytes; at least 16" in refused(tmp_path, TEXT, {"HOLDFAST_SECRET": ""})


def test_non_utf8_secret_variable_is_read_as_raw_bytes(tmp_path: Path) -> None:
    value = b"\xe9" * 20
    environ = {"HOLDFAST_SECRET": value.decode("utf-8", "surrogateescape")}
    assert load(write(tmp_path, TEXT), environ).secret.reveal() == value


# -- what metrics call a quota ---------------------------------------------------------------------------------------------


def test_quota_metric_label_is_the_quota_name_and_defaults_to_its_position_in_the_list(
    tmp_path: Path,
) -> None:
    quotas = "quotas: [{prefix: pay/, holds: 1}, {owner: batch, holds: 1, name: night}]\n"
    labels = load(write(tmp_path, TEXT + quotas), {}).quota_labels
    assert labels == {"pay/": "1", "owner batch": "night"}


@pytest.mark.parametrize(
    ("name", "words"),
    [("'7'", "numbers label unnamed quotas"), ("a b", "is not a name"), ("x", "is the name of another quota, too")],
)  # fmt: skip
def test_invalid_quota_name_is_rejected(tmp_path: Path, name: str, words: str) -> None:
    quotas = f"quotas: [{{prefix: a, holds: 1, name: x}}, {{prefix: b, holds: 1, name: {name}}}]\n"
    assert words in refused(tmp_path, TEXT + quotas)
