"""Draw the pictures in docs/pictures whose sources have changed.

    python tools/pages/pictures.py

Diagrams need the program `d2` (version 0.7, as from conda-forge). Their sources are the .d2 files beside them.
Plots show bench/results/published.json, and need matplotlib; `make bench-publish` draws them.

The SVG files are committed, so that neither a repository page nor the site needs a renderer. Each follows the reader's colour
scheme, and ends with a digest of its source, by which a test notices an outdated picture. After a change of the colours or of
d2's options here, delete the SVG files to have them drawn again.

A new import layer belongs both in the diagram of the layers and in the contract in pyproject.toml.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = ROOT / "docs" / "pictures"
PUBLISHED: Final = ROOT / "bench" / "results" / "published.json"
DARK_BY_LIGHT: Final = {
    "#ffffff": "#0d1117",  # background
    "#1f2328": "#e6edf3",  # text
    "#656d76": "#9198a1",  # lines
    "#f6f8fa": "#21262d",  # grey fill
    "#0969da": "#58a6ff",  # blue
    "#ddf4ff": "#12294a",
    "#1a7f37": "#56d364",  # green
    "#dafbe1": "#12331d",
    "#bc4c00": "#f0a04b",  # orange
    "#fff8c5": "#3a2c10",
    "#cf222e": "#ff7b72",  # red
    "#ffebe9": "#42191c",
}


class Picture(NamedTuple):
    """An SVG file, the text that determines its content, and the function that draws it in light colours."""

    path: Path
    source: str
    draw: Callable[[], str]

    @property
    def stamp(self) -> str:
        return f"<!-- source: {hashlib.sha256(self.source.encode()).hexdigest()} -->\n"

    def is_current(self) -> bool:
        return self.path.exists() and self.path.read_text("utf-8").endswith(self.stamp)


def draw_diagram(source: str) -> str:
    if (program := shutil.which("d2")) is None:
        raise SystemExit("a diagram is outdated, and d2 is not on the PATH; install it")
    spacing = ["--elk-nodeNodeBetweenLayers=20", "--elk-edgeNodeBetweenLayers=10"]
    command = [program, "--scale=1", *spacing, "-", "-"]
    return subprocess.check_output(command, input=source, cwd=FOLDER, encoding="utf-8", timeout=120)  # noqa: S603 - our own source


def draw_plot(name: str, part: dict[str, Any]) -> str:
    import plots  # only here, because the tests run without matplotlib

    return plots.draw(name, part)


def add_dark_scheme(svg: str) -> str:
    """Replace each known colour by a CSS variable that has another value in a dark colour scheme."""
    svg = re.sub("|".join(DARK_BY_LIGHT), lambda light: f"var(--c{light[0][1:]},{light[0]})", svg)
    values = ";".join(f"--c{light[1:]}:{dark}" for light, dark in DARK_BY_LIGHT.items())
    style = f"<style>@media (prefers-color-scheme:dark){{svg{{{values}}}}}</style>"
    return f"{svg.rpartition('</svg>')[0]}{style}</svg>\n"


def list_pictures() -> Iterator[Picture]:
    sources = {path.stem: path.read_text("utf-8") for path in sorted(FOLDER.glob("*.d2"))}
    style = sources.pop("_style")
    for name, source in sources.items():
        yield Picture(FOLDER / f"{name}.svg", style + source, partial(draw_diagram, source))
    results = json.loads(PUBLISHED.read_text("utf-8"))
    code = Path(__file__).with_name("plots.py").read_text("utf-8")
    for name in ("failover", "sustained"):
        part = results[name][0]  # a time series has no median, so the plot shows the first run
        yield Picture(
            FOLDER / f"{name}.svg", code + json.dumps(part), partial(draw_plot, name, part)
        )


def main() -> None:
    for picture in list_pictures():
        if not picture.is_current():
            picture.path.write_text(add_dark_scheme(picture.draw()) + picture.stamp, "utf-8")


if __name__ == "__main__":
    main()
