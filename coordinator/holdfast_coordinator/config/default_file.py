"""The default configuration: three local nodes, defined by the `cluster.yml` shipped in this package.

`holdfast config init` writes the file for editing. `holdfast up` copies it into the data directory if there is no other
configuration. Both describe the same cluster and use the same data.
"""

from __future__ import annotations

from importlib import resources
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_DATA_DIR_LINE: Final = "data_dir: ./data"
"""The `data_dir` line of the default configuration file."""


def write_default_config(path: Path) -> None:
    """Write the default configuration to a new file; raise `FileExistsError` if `path` exists."""
    with path.open("x", encoding="utf-8") as file:
        file.write(read_default_config())


def ensure_default_config(folder: Path) -> Path:
    """Return the path of cluster.yml in a data directory, writing the default configuration if it is missing."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "cluster.yml"
    if not path.exists():
        text = read_default_config()
        assert _DATA_DIR_LINE in text  # noqa: S101 - our own file
        path.write_text(text.replace(_DATA_DIR_LINE, "data_dir: ."), encoding="utf-8")
    return path


def read_default_config() -> str:
    """Return the text of the default configuration."""
    return (
        resources.files("holdfast_coordinator").joinpath("cluster.yml").read_text(encoding="utf-8")
    )
