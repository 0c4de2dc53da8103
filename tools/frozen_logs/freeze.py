"""Freeze the logs of the highest format level, with the states that a release reaches on them.

    PYTHONPATH=tools python -m frozen_logs.freeze CHECKOUT VERSION

Run it once, for the first release of a format level, and commit tests/fixtures/formats/level-N/logs.msgpack.xz. This tree draws the
logs. The code in CHECKOUT applies them, and raises the frozen states of all older levels to its own.
"""

from __future__ import annotations

import argparse
import lzma
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from frozen_logs import replay, scenes, walks
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_LEVEL

FORMATS: Final = Path(__file__).parents[2] / "tests" / "fixtures" / "formats"


def freeze(
    checkout: Path, release: str, formats: Path = FORMATS, level: int = HIGHEST_LEVEL
) -> Path:
    """Write the frozen logs of `level` into its directory in `formats`, and return the path of the file.

    Raises:
        SystemExit: The level is frozen already, or `checkout` cannot apply its logs.
    """
    path = formats / f"level-{level}" / replay.FILE_NAME
    if path.exists():
        raise SystemExit(f"{path} exists, and frozen logs are never made again; keep that file")
    packages = checkout.resolve() / "client"
    if not (packages / "holdfast" / "table" / "machine.py").is_file():
        raise SystemExit(f"{checkout} has no lock table; name the root of the release's checkout")
    older = {
        each: replay.read_level(formats / f"level-{each}").logs
        for each in range(LOWEST_LEVEL, level)
    }
    job = replay.Job(release, level, walks.draw_logs(level) + scenes.play_scenes(level), older)
    recorder = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, replay.__file__],
        input=msgspec.msgpack.encode(job),
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(packages)},
        check=False,
    )
    if recorder.returncode != 0:
        raise SystemExit(
            f"{checkout} failed on the logs of format level {level}; see its error above"
        )
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(recorder.stdout))
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path, help="the root of the release's source tree")
    parser.add_argument("version", help="the release's version, which a failing test names")
    options = parser.parse_args()
    print(freeze(options.checkout, options.version))


if __name__ == "__main__":
    main()
