"""`holdfast-jepsen stories`: lets Hypothesis drive a simulated cluster, and prints a failure as a test."""

from __future__ import annotations

import secrets
import traceback
from typing import TYPE_CHECKING

from holdfast_jepsen.cli.output import say
from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.stories import machine, search

if TYPE_CHECKING:
    import argparse


def run(options: argparse.Namespace) -> int:
    """Search for a failing story, shrink and print it, and return the exit code."""
    seed = secrets.randbits(24) if options.seed is None else options.seed
    mutant = BY_NAME[options.mutant].run_options() if options.mutant else None
    say(f"to repeat this search, pass --seed {seed}")
    if (failure := search.find_failure(options.examples, seed, mutant, say)) is None:
        say("valid")
        return EXIT_CODES["valid"]
    say(f"a story of {len(failure.lines)} lines fails; shrinking it")
    failure = search.shrink(failure, mutant, say)
    if not isinstance(failure.error, machine.StoryFailed):
        traceback.print_exception(failure.error)
    say(f"\nfrom {machine.__name__} import Story\n")
    say("\n    ".join(("def test_story():", *failure.lines)))
    say(f"\ninvalid: {failure.error}")
    return EXIT_CODES["invalid"]
