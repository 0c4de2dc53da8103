"""Tests that `make machines` finds its commands in the manual. Running them takes minutes, and needs root."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest
from long_runs import CheckFailed
from machines.__main__ import main
from machines.commands import Manual, Section
from machines.software import OLD
from public_surface import read_surface

PAGE = """\
## Steps

1. In a list:

    ```sh
    start n1    # a comment
    start n2
    ```

```yaml
# Not a heading
stop: 1
```

```sh
check n1
```

### Later

```sh
stop n1
```
"""


@pytest.fixture
def section(tmp_path: Path) -> Section:
    page = tmp_path / "page.md"
    page.write_text(PAGE)
    return Section(page, "Steps")


def test_manual_has_every_command_of_the_scenario_and_names_only_existing_subcommands() -> None:
    script = "\n".join(vars(Manual()).values())
    used = set()
    for call in re.findall(r"(?m)(?:^|bin/|&& )(holdfast .*)", script):
        words = itertools.takewhile(re.compile(r"[a-z][a-z-]*").fullmatch, call.split())
        used.add(" ".join(words))
    assert {"holdfast config check", "holdfast doctor", "holdfast replace-node"} <= used
    assert used <= read_surface(())["command"].keys()


def test_upgrading_page_pins_the_level_of_the_previous_release() -> None:
    assert Manual().level_pin == f"format_level_max: {OLD.level}"


def test_section_returns_its_commands_without_indentation_and_comments(section: Section) -> None:
    assert section.find_block("start") == "start n1\nstart n2"
    assert section.find_line("check") == "check n1"


@pytest.mark.parametrize(("text", "count"), [("stop", 0), ("start", 2)])
def test_missing_or_ambiguous_command_fails_with_its_page(
    section: Section, text: str, count: int
) -> None:
    with pytest.raises(CheckFailed, match=f'"Steps" of page.md has `{text}` {count} times'):
        section.find_line(text)


def test_run_without_root_exits_with_the_remedy(monkeypatch, capsys) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("sys.argv", ["machines"])
    assert main() == 2
    assert "sudo" in capsys.readouterr().err
