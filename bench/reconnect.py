"""Take a secured fleet through a change of leader.

python bench/reconnect.py --trial this-tree kill 2000
"""

from __future__ import annotations

import asyncio
import json
import resource
import tempfile
from dataclasses import asdict
from pathlib import Path

from measuring import FOLDER, answer, parser
from peers.holdfast_fleet import run_holdfast
from reconnecting.trial import run_trial


async def measure(arguments, directory):
    tree, event, clients = arguments.trial
    checkout = arguments.baseline if tree == "baseline" else FOLDER.parent
    async with run_holdfast(directory, checkout) as service:
        return asdict(
            await run_trial(service, event, int(clients), ends_early=not arguments.to_the_end)
        )


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--trial", nargs=3, required=True)
    options.add_argument("--baseline", type=Path)
    options.add_argument("--to-the-end", action="store_true")
    arguments = options.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as directory:
        result = asyncio.run(measure(arguments, Path(directory).resolve()))
    table = "\n".join(f"{name}: {json.dumps(value)}" for name, value in result.items())
    answer(result, as_json=arguments.json, table=table)


if __name__ == "__main__":
    main()
