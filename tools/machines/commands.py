"""Reads the commands that the scenario runs from the manual's `sh` blocks, so that a wrong manual fails the run.

It finds the blocks by their headings, so update this package when you rename a heading or change a block.
"""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final

from long_runs import CheckFailed

PAGES: Final = Path(__file__).parents[2] / "docs" / "operations"
_HEADING_OR_BLOCK: Final = re.compile(
    r"^#+ (?P<heading>[^\n]+)|^ *```(?P<language>\w*)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)


class Section:
    """The code blocks between one heading of a page and the next, without their comments."""

    def __init__(self, page: Path, heading: str, language: str = "sh") -> None:
        self._name = f'the section "{heading}" of {page.name}'
        self._blocks: list[str] = []
        current_heading = None
        for match in _HEADING_OR_BLOCK.finditer(page.read_text()):
            if match["heading"]:
                current_heading = match["heading"]
            elif current_heading == heading and match["language"] == language:
                code = re.sub(r" +# .*", "", match["code"])
                self._blocks.append(textwrap.dedent(code).strip())

    def find_block(self, text: str) -> str:
        """Return the only block that contains `text`."""
        return self._find_one(self._blocks, text)

    def find_line(self, text: str) -> str:
        """Return the only line that contains `text`."""
        return self._find_one("\n".join(self._blocks).splitlines(), text)

    def _find_one(self, candidates: list[str], text: str) -> str:
        found = [each for each in candidates if text in each]
        if len(found) != 1:
            raise CheckFailed(
                f"the code in {self._name} has `{text}` {len(found)} times instead of once; "
                "correct the page or tools/machines/commands.py"
            )
        return found[0]


class Manual:
    """The manual's commands. Those for a node are written for n1."""

    def __init__(self, pages: Path = PAGES) -> None:
        section = Section(pages / "deployment.md", "Deployment")
        self.build_wheel = section.find_line("pip wheel")
        self.write_bundles = section.find_line("holdfast init")
        self.install = section.find_line("install.sh")
        self.found = section.find_line("holdfast found")
        self.listen_behind_nat = Section(pages / "deployment.md", "Behind NAT").find_block(
            "HOLDFAST_LISTEN"
        )

        upgrading = pages / "upgrading.md"
        section = Section(upgrading, "Steps")
        self.create_environment = section.find_block("-m venv")
        self.prepare_upgrade = section.find_block("holdfast init")
        self.upgrade = section.find_block("install.sh")
        self.doctor = section.find_block("holdfast doctor")

        self.level_pin = Section(upgrading, "Going back", "yaml").find_line("format_level_max")
        section = Section(upgrading, "Going back")
        self.prepare_downgrade = section.find_line("holdfast init")
        self.downgrade = section.find_line("install.sh")

        section = Section(upgrading, "Without bundles")
        self.try_with_pip = section.find_block("config check")
        self.upgrade_with_pip = section.find_block("curl")
        self.go_back_with_pip = section.find_block("/opt/holdfast.new")

        self.replace_n3 = Section(pages / "members.md", "Steps").find_block("replace-node n3")

        backups = pages / "backup-and-restore.md"
        section = Section(backups, "Back up")
        self.back_up = section.find_line("holdfast backup /backups/")
        self.verify_backup = section.find_line("holdfast backup verify")
        self.restore = Section(backups, "With bundles").find_line("--restore holdfast.backup")
