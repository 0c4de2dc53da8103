"""Find the largest secured fleet that keeps its locks through a change of leader, beside a baseline and etcd.

    python bench/reconnect.py                              all events, in about 30 minutes
    python bench/reconnect.py --baseline CHECKOUT          beside this checkout instead of release 0.7.0
    python bench/reconnect.py --resume                     continue an interrupted run
    python bench/reconnect.py --publish                    publish the last run; measures nothing
    python bench/reconnect.py --trial this-tree kill 2000  one trial, with its details

Each client has its own TLS connections and one lock with the default TTL, and a tenth of them also wait or watch. A fleet passes
if it loses no lock and causes no needless election. The run is saved in --directory after each trial.

    kill       the leader gets SIGKILL
    step-down  the leader hands over to another node
    restart    each node in turn gets SIGTERM, and starts again
    silence    the leader gets SIGSTOP: its sockets stay open, and nothing answers
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import tempfile
from dataclasses import asdict
from pathlib import Path
from time import perf_counter
from typing import Final

import published
import report
from measuring import answer, parser, say
from published import Part
from reconnecting.contenders import Contenders
from reconnecting.events import EVENTS
from reconnecting.handshake import measure_handshake
from reconnecting.quiet import CLIENTS, measure_quiet_clients
from reconnecting.results import FIRST_SIZES, choose_start, select_trials, summarize_fleets
from reconnecting.search import LADDER, choose_size
from reconnecting.trial import run_trial

PART: Final = "reconnect"
QUICK_CLIENTS: Final = LADDER[0]
"""A quick run tries only this size, so it shows that the part works, and no limit."""


class Run:
    """A run of the whole part, which is saved after each step."""

    def __init__(self, arguments: argparse.Namespace, contenders: Contenders) -> None:
        self._arguments, self._contenders = arguments, contenders
        self._began = perf_counter()
        self.part: Part = published.collect_facts(arguments.directory, is_quick=arguments.quick)
        self.part |= {"versions": contenders.versions, "missing": contenders.missing, "trials": []}
        if arguments.resume:
            saved = read_saved_run(arguments.directory)
            if (
                not published.is_repetition(self.part, saved)
                or saved["versions"] != contenders.versions
            ):
                raise SystemExit(
                    "the saved run measured other code or options; run without --resume"
                )
            self.part = saved

    async def measure(self) -> None:
        """Take the steps that the run still lacks. The contenders take turns in each event, so that a drift affects all alike."""
        if "quiet" not in self.part:
            await self._measure_costs()
        events = [each for each in EVENTS if each in (self._arguments.only or EVENTS)]
        for event in events:
            for contender in self._contenders.names:
                await self._search(contender, event)
        self.part["is_complete"] = len(events) == len(EVENTS)
        self._save()

    async def _measure_costs(self) -> None:
        start = self._contenders.start
        async with start("baseline") as baseline, start("this-tree") as ours:
            self.part["handshake"] = await asyncio.to_thread(measure_handshake, ours)
            clients = QUICK_CLIENTS if self._arguments.quick else CLIENTS
            services = {"baseline": baseline, "this-tree": ours}
            self.part["quiet"] = await measure_quiet_clients(services, clients)
        self._save()
        self._say(f"handshake: {self.part['handshake']}; quiet clients: {self.part['quiet']}")

    async def _search(self, contender: str, event: str) -> None:
        trials = self.part["trials"]
        ladder = [QUICK_CLIENTS] if self._arguments.quick else LADDER
        start = choose_start(trials, contender, event)
        for _ in ladder:
            tried = select_trials(trials, contender, event)
            outcomes = {each["clients"]: each["failure"] is None for each in tried}
            if (clients := choose_size(ladder, start, outcomes)) is None:
                return
            async with self._contenders.start(contender) as service:
                trial = await run_trial(service, event, clients)
            trials.append({"contender": contender, "event": event, **asdict(trial)})
            self._save()
            self._say(
                f"{event:9} {contender:9} {clients:5,} clients: {trial.failure or 'passed'}; "
                f"{trial.handshakes_begun:,} handshakes, least margin {trial.least_margin_seconds} s"
            )

    def _save(self) -> None:
        self.part["fleets"] = summarize_fleets(self.part["trials"])
        path = locate_saved_run(self._arguments.directory)
        unfinished = path.with_suffix(".tmp")
        unfinished.write_text(json.dumps(self.part, indent=1) + "\n")
        unfinished.replace(path)

    def _say(self, text: str) -> None:
        minutes, seconds = divmod(round(perf_counter() - self._began), 60)
        say(f"{minutes:2}:{seconds:02} {text}")


def locate_saved_run(directory: Path) -> Path:
    """Return the file of the last run."""
    return directory / f"{PART}.json"


def read_saved_run(directory: Path) -> Part:
    """Return the last run, or exit if there is none."""
    path = locate_saved_run(directory)
    if not path.exists():
        raise SystemExit(f"{path} does not exist; first measure, with the same --directory")
    saved: Part = json.loads(path.read_text())
    return saved


def publish(part: Part) -> None:
    """Add a complete run to the published ones, unless it is there already, and rewrite the pages."""
    if part["quick"] or not part.get("is_complete"):
        raise SystemExit("the saved run is quick or incomplete; measure in full, or use --resume")
    if all(each["at"] != part["at"] for each in published.read().get(PART, [])):
        published.add_run({PART: part})
    report.publish(published.read())


def measure_all(arguments: argparse.Namespace, directory: Path) -> None:
    """Measure the whole part, and print its tables."""
    wanted = [name for name in FIRST_SIZES if name != "etcd" or arguments.peers == "etcd"]
    run = Run(arguments, Contenders(wanted, arguments.baseline, directory))
    asyncio.run(run.measure())
    answer(run.part, as_json=arguments.json, table=report.render_terminal({PART: run.part}))


async def measure_one(arguments: argparse.Namespace, directory: Path) -> None:
    """Run the trial of --trial, and print its details."""
    name, event, clients = arguments.trial
    contenders = Contenders([name], arguments.baseline, directory)
    if name in contenders.missing:
        raise SystemExit(f"{name} cannot be measured without {contenders.missing[name]}")
    async with contenders.start(name) as service:
        trial = await run_trial(service, event, int(clients), ends_early=not arguments.to_the_end)
    details = "\n".join(f"{field}: {json.dumps(value)}" for field, value in asdict(trial).items())
    answer(asdict(trial), as_json=arguments.json, table=details)


def parse_arguments() -> argparse.Namespace:
    """Return the checked arguments of the command."""
    options = parser(__doc__)
    options.add_argument("--baseline", type=Path, help="a checkout (default: release 0.7.0)")
    options.add_argument("--only", choices=EVENTS, action="append")
    options.add_argument("--peers", choices=["etcd", ""], default="etcd", help="'' for none")
    modes = options.add_mutually_exclusive_group()
    modes.add_argument("--resume", action="store_true", help="continue the saved run")
    modes.add_argument("--publish", action="store_true", help="publish the saved run")
    modes.add_argument(
        "--trial",
        nargs=3,
        metavar=("CONTENDER", "EVENT", "CLIENTS"),
        help=f"run one trial of {', '.join(FIRST_SIZES)}",
    )
    options.add_argument(
        "--to-the-end", action="store_true", help="with --trial, watch on after a lost lock"
    )
    arguments = options.parse_args()
    if arguments.baseline and not (arguments.baseline / "client" / "holdfast").is_dir():
        options.error(f"{arguments.baseline} is not a checkout of Holdfast")
    if arguments.trial:
        name, event, clients = arguments.trial
        if (
            name not in FIRST_SIZES
            or event not in EVENTS
            or not clients.isdecimal()
            or not int(clients)
        ):
            options.error(
                f"--trial needs one of {', '.join(FIRST_SIZES)}, one of {', '.join(EVENTS)}, "
                f"and a positive number, not {' '.join(arguments.trial)}"
            )
    return arguments


def main() -> None:
    """Run the command. The exit code is 0 whatever the figures are, because they depend on the machine."""
    arguments = parse_arguments()
    if arguments.publish:
        publish(read_saved_run(arguments.directory))
        return
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # every process inherits it
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as directory:
        if arguments.trial:
            asyncio.run(measure_one(arguments, Path(directory).resolve()))
        else:
            measure_all(arguments, Path(directory).resolve())


if __name__ == "__main__":
    main()
