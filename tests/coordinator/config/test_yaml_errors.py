"""Tests that YAML syntax errors name the line to correct, and show nothing that could be a secret."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.config import ConfigError, load
from holdfast_coordinator.config.file import parse_yaml

if TYPE_CHECKING:
    from pathlib import Path

GOOD = """\
cluster: c
data_dir: data
secret: correct-horse-battery-staple
timing:
  heartbeat_ms: 150
  election_ms_min: 600
  election_ms_max: 1200
console: true
nodes:
  - {name: n1, http: 127.0.0.1:7601, raft: 127.0.0.1:7701}
  - {name: n2, http: 127.0.0.1:7602, raft: 127.0.0.1:7702}
  - {name: n3, http: 127.0.0.1:7603, raft: 127.0.0.1:7703}
"""
NO_COLON = "no colon with a space after it; a setting is written as name: value"
QUOTE = "put this value in quotation marks"
HYPHEN = "each entry of a list begins with a hyphen and a space"


@pytest.mark.parametrize(
    ("typed", "instead", "line", "told"),
    [
        ("cluster:c", "cluster: c", 1, NO_COLON),
        ("cluster = c", "cluster: c", 1, NO_COLON),
        ("\ntiming\n", "\ntiming:\n", 4, NO_COLON),
        ("heartbeat_ms 150", "heartbeat_ms: 150", 5, NO_COLON),
        ("{name:n1,", "{name: n1,", 10, "needs a space after its colon"),
        ("data_dir: C: data", "data_dir: data", 2, f"a second colon; {QUOTE}"),
        ("\nheartbeat_ms", "\n  heartbeat_ms", 6, "indented deeper than the one above"),
        ("   election_ms_min", "  election_ms_min", 6, "indented deeper than the one above"),
        ("\n election_ms_min", "\n  election_ms_min", 6, "not indented like the lines"),
        (" cluster", "cluster", 2, "not indented like the lines"),
        ("  {name: n2", "  - {name: n2", 11, HYPHEN),
        ("  -{name: n2", "  - {name: n2", 11, HYPHEN),
        ("127.0.0.1:7701\n", "127.0.0.1:7701}\n", 10, "the } that belongs to this {"),
        ('cluster: "c', "cluster: c", 1, "this quotation mark is not closed"),
        ("[::1]:7602", "127.0.0.1:7602", 11, QUOTE),
        ("heartbeat_ms:\t150", "heartbeat_ms: 150", 5, "has a tab; write a space"),
        ("heartbeat_ms: 150\u00a0", "heartbeat_ms: 150", 5, "has a no-break space"),
        ("console: 'true'", "console: true", 8, "write true or false, without quotation marks"),
        ("console: true\n---", "console: true", 9, "a second document begins here"),
    ],
)
def test_yaml_syntax_error_names_line_to_fix(
    tmp_path: Path, typed: str, instead: str, line: int, told: str
) -> None:
    path = tmp_path / "cluster.yml"
    path.write_text(GOOD)
    load(path, {})
    assert instead in GOOD
    path.write_text(GOOD.replace(instead, typed, 1))
    with pytest.raises(ConfigError) as caught:
        load(path, {})
    assert str(caught.value).startswith(f"{path}:{line}: ")
    assert told in str(caught.value)


@pytest.mark.parametrize("text", ["*{}", "!{}", "@{}", "%{} x", '"\\{}"', "{}", "{{secret:{}}}"])
def test_yaml_error_does_not_leak_secret(tmp_path: Path, text: str) -> None:
    path = tmp_path / "cluster.yml"
    written = text.format("hunter2" * 4)
    for content in (written, GOOD.replace("correct-horse-battery-staple", written)):
        path.write_text(content)
        if content != GOOD.replace("correct-horse-battery-staple", "hunter2" * 4):
            with pytest.raises(ConfigError) as caught:
                load(path, {})
            assert "hunter2" not in str(caught.value)


def chain_aliases(form: str) -> str:
    links = (
        f"m{number}: &m{number} {form.replace('@', f'*m{number - 1}')}\n" for number in range(1, 40)
    )
    return "m0: &m0 {a: 1}\n" + "".join(links)


OVERSIZED = {
    "merges": (chain_aliases("{<<: [@, @]}"), "aliases expand"),
    "lists": (chain_aliases("[@, @]"), "aliases expand"),
    "hexadecimal": ("limits: {done_max: 0x" + "9" * 5_000 + "}", "number is too long"),
    "base 60": ("limits: {done_max: 1" + ":1" * 500 + ".0}", "number is too long"),
    "quoted number": (f"limits: {{done_max: '{'9' * 5_000}'}}", "write a whole number"),
    "text": ("quotas: [{prefix: a" + "\u0315\u0300" * 5_000 + "}]", "has 10,001 characters"),
    "name": ("? " + "x" * 8_000 + "\n: 1", "there is no such setting"),
}


@pytest.mark.parametrize("case", OVERSIZED)
def test_oversized_value_is_refused_in_a_short_message(tmp_path: Path, case: str) -> None:
    text, told = OVERSIZED[case]
    (file := tmp_path / "cluster.yml").write_text(GOOD + text, encoding="utf-8")
    with pytest.raises(ConfigError, match=told) as raised:
        load(file, {})
    assert len(str(raised.value)) < 2_000


def test_ordinary_anchors_and_merges_are_accepted(tmp_path: Path) -> None:
    quotas = "quotas:\n  - &small {prefix: a/, holds: 5}\n  - {<<: *small, prefix: b/}\n"
    (file := tmp_path / "cluster.yml").write_text(GOOD + quotas)
    load(file, {})
    merged = parse_yaml(file, file.read_text())["quotas"][1]
    assert merged == {"prefix": "b/", "holds": 5}


@pytest.mark.parametrize("value", ["!!bool x", "!!timestamp x", '!!float ""', r'"\UFFFFFFFF"'])
def test_value_that_pyyaml_cannot_build_is_a_configuration_error(tmp_path, value):
    with pytest.raises(ConfigError, match="is not valid YAML"):
        parse_yaml(tmp_path, f"nodes: {value}")
