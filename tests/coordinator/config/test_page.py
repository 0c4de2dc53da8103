"""Tests that docs/reference/configuration.md is generated from the code, is complete, and states the real ranges."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import configuration_page
import msgspec
import pytest
import yaml
from configuration_page import LIMIT_RANGES, SETTINGS, UndocumentedSetting, ValueRange

from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.config import (
    ENV_SECRET,
    ENV_SECRET_FILE,
    ClusterFile,
    ConfigError,
    HttpLimits,
    load,
    setting_paths,
)
from holdfast_coordinator.process.logs import ENV_FORMAT

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "configuration.md"

COMPANIONS: dict[str, dict[str, Any]] = {
    # The three times depend on each other, so the others are put where they are in nobody's way.
    "timing.heartbeat_ms": {"election_ms_min": 59_999, "election_ms_max": 60_000},
    "timing.election_ms_min": {"heartbeat_ms": 10, "election_ms_max": 60_000},
    "timing.election_ms_max": {"heartbeat_ms": 10, "election_ms_min": 31},
}
"""What else stands in a section while one of its settings is tried."""

NARROWED: dict[str, ValueRange] = {
    "timing.heartbeat_ms": ValueRange(10, 19_999),
    "timing.election_ms_min": ValueRange(31, 59_999),
    "timing.election_ms_max": ValueRange(32, 60_000),
}
"""What the others leave of a setting's limits."""


def good() -> dict[str, Any]:
    nodes = [
        {"name": f"n{n}", "http": f"127.0.0.1:760{n}", "raft": f"127.0.0.1:770{n}"}
        for n in (1, 2, 3)
    ]
    return {"cluster": "c", "data_dir": "data", "nodes": nodes}


def test_config_reference_matches_generated_output() -> None:
    """The configuration reference in the documentation is generated, and must match its generator's current output."""
    assert PAGE.read_text() == configuration_page.render_config_reference(), "run `make generate`"


def test_config_reference_lists_environment_variables() -> None:
    for name in (ENV_SECRET, ENV_SECRET_FILE, ENV_FORMAT, "HOLDFAST_CONFIG"):
        assert f"`{name}`" in PAGE.read_text()


def test_every_documented_setting_has_default_and_description() -> None:
    rows = [line.split(" | ") for line in PAGE.read_text().splitlines() if line.startswith("| `")]
    settings = [row for row in rows if len(row) == 3]
    assert len(settings) > 50
    for name, default, why in settings:
        assert default, name
        assert why.endswith(". |"), name


def test_undocumented_or_nonexistent_setting_fails_page_generation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(SETTINGS, "timing.heartbeat_ms")
    with pytest.raises(
        UndocumentedSetting, match=r"timing\.heartbeat_ms: put a docstring below it"
    ):
        configuration_page.render_config_reference()
    monkeypatch.undo()
    monkeypatch.setitem(SETTINGS, "timing.pace_ms", SETTINGS["timing.heartbeat_ms"])
    with pytest.raises(UndocumentedSetting, match=r"no such setting: timing\.pace_ms"):
        configuration_page.render_config_reference()


def bounded() -> Iterator[tuple[str, ValueRange]]:
    """Yield the path and range of every setting that has a documented minimum and maximum."""
    for path, setting in SETTINGS.items():
        if isinstance(setting.limits, ValueRange):
            yield path, NARROWED.get(path, setting.limits)
    for owner in (Limits, HttpLimits):
        for name in owner.__dataclass_fields__:
            if name != "quotas":
                yield f"limits.{name}", LIMIT_RANGES.get(name, configuration_page.POSITIVE_RANGE)


def with_setting(path: str, value: int) -> dict[str, Any]:
    section, _, name = path.rpartition(".")
    raw = good()
    beside = dict(COMPANIONS.get(path, {}))
    if section == "quotas[]":
        raw["quotas"] = [{"owner": "o", name: value}]
    elif not section:
        raw[name] = value
    else:
        raw[section] = {**beside, name: value}
    return raw


@pytest.mark.parametrize(("path", "limits"), list(bounded()), ids=str)
def test_documented_ranges_match_validation(path: str, limits: ValueRange, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"

    def attempt(value: int) -> None:
        file.write_text(yaml.safe_dump(with_setting(path, value)))
        load(file, {})

    least_of_two = {"limits.ttl_ms_max": 1_000, "limits.ttl_ms_min": 1}
    most_of_two = {"limits.ttl_ms_min": Limits().ttl_ms_max}
    attempt(least_of_two.get(path, limits.low))
    attempt(most_of_two.get(path, limits.high))
    for outside in (limits.low - 1, limits.high + 1):
        with pytest.raises(ConfigError):
            attempt(outside)


def test_unknown_setting_in_any_section_suggests_nearest_name(
    tmp_path: Path,
) -> None:
    file = tmp_path / "cluster.yml"
    for path, fields in setting_paths.walk_sections(ClusterFile):
        raw = good()
        place: Any = raw
        for step in path.split(".") if path else ():
            name = step.removesuffix("[]")
            fresh: Any = [{}] if step.endswith("[]") else {}
            place = place.setdefault(name, fresh)
            place = place[0] if isinstance(place, list) else place
        known = max((field.name for field in fields), key=len)
        place[known + "x"] = 1
        # Required settings are missed before a wrong name is noticed, so all are there.
        for field in fields:
            if field.default is msgspec.NODEFAULT:
                place.setdefault(field.name, [] if "[]" in field.path else "x")
        file.write_text(yaml.safe_dump(raw))
        with pytest.raises(
            ConfigError, match=rf"there is no such setting; did you mean '{known}'\?"
        ):
            load(file, {})
