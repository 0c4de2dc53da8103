"""The register of the programs that get duplicate calls.

A program is a function that takes a `Shop` and builds a handler. The handler returns whether its work is done.
"""

import functools
import itertools
from collections.abc import Callable
from typing import NamedTuple

BOTH_KEYS = ("literal", "f-string")


class Program(NamedTuple):
    name: str
    build: Callable
    duplicates: str
    key_kind: str


PROGRAMS: list[Program] = []


def program(duplicates, *, keys=("f-string",), **variants):
    """Register a test program for each kind of key and each combination of the `variants`.

    `duplicates` says what happens to duplicate calls: they are "refused", they "wait" and then work, or they "share" the
    first call's result.
    """

    def register(build):
        for kind, *values in itertools.product(keys, *variants.values()):
            bound = functools.partial(build, **dict(zip(variants, values, strict=True)))
            name = "-".join((build.__name__, *values, kind))
            PROGRAMS.append(Program(name, bound, duplicates, kind))
        return build

    return register
