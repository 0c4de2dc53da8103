"""The first configuration: three nodes on this machine, in the commented `cluster.yml` of this package.

Rule: there is one such text. `holdfast config init` writes it for people to change; `holdfast up` writes a copy to the data
folder if there is no other configuration. Both give the same cluster, on the same data.
"""

from __future__ import annotations

from importlib import resources
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_DATA_DIR: Final = "data_dir: ./data"
"""As it stands in the text."""


def write(path: Path) -> None:
    """The text, as a new file. Raises FileExistsError, and what else can go wrong with files."""
    with path.open("x", encoding="utf-8") as file:
        file.write(_text())


def kept_with_data(folder: Path) -> Path:
    """The configuration of the cluster whose data is in `folder`: written if it is not there yet. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "cluster.yml"
    if not path.exists():
        text = _text()
        assert _DATA_DIR in text  # noqa: S101 - our own file
        path.write_text(text.replace(_DATA_DIR, "data_dir: ."), encoding="utf-8")
    return path


def _text() -> str:
    return (
        resources.files("holdfast_coordinator").joinpath("cluster.yml").read_text(encoding="utf-8")
    )
