"""Generated workers that change accounts under plain locks, in transactions of Django and SQLAlchemy. These faults must not occur:

| fault | the property that it violates |
| --- | --- |
| lost update | after every turn, each balance is the sum of its committed changes |
| stale read | code under a lock sees that sum, or is refused for an old snapshot |
| exclusion | a key is held until the changes that were made under it are committed or rolled back |
| needless hold | a block that wrote nothing frees its key at once, and the end of a transaction frees its keys within a second |
| silent commit, silent loss | after a known loss, the commit raises `LockLost`, and so does the lock's block |
| own obstacle, needless error | only another worker makes an acquire wait or fail, and nothing else raises without a loss |
| endless wait | every program ends |

These are the exceptions.

* Django has no hook before COMMIT. Rows may be stored after a loss, and then overwritten, if `atomic()` raises `LockLost` after all
  commit callbacks have run. The same holds for a write under autocommit, for which the lock's block raises.
* A lost `acquire()` or `acquire_lock` covers no transaction that meets it only later, so the worker checks its grant then.
* A transaction that keeps a key as a reader is refused the exclusive lock on that key.

`HOLDFAST_TEST_TRANSACTIONS_SCALE=20` generates twenty times as many programs, and `--hypothesis-seed` chooses others.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from dataclasses import replace

import pytest

from kit.mysql import to_sqlalchemy_url

from .databases import Bank
from .programs import (
    CONNECTION,
    DJANGO,
    SESSION,
    Action,
    Block,
    Locked,
    Loss,
    Program,
    generate_program,
    shrink,
)
from .runs import Runner

SCALE = int(os.environ.get("HOLDFAST_TEST_TRANSACTIONS_SCALE", "1"))
GATE_PROGRAMS = 16
RELEASE_PROGRAMS = 100 * SCALE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300 * SCALE)]


def on(database, owner, driver, *marks):
    marks = [pytest.mark.needs(f"{database}_server"), *marks]
    name = "-".join(dict.fromkeys((database, owner, driver)))
    return pytest.param((database, owner, driver), id=name, marks=marks)


DJANGO_SETUP = on("postgres", DJANGO, DJANGO)
SESSION_SETUP = on("postgres", SESSION, "psycopg")
ASYNC_SETUP = on("postgres", SESSION, "asyncpg")
SETUPS = [DJANGO_SETUP, SESSION_SETUP, ASYNC_SETUP, on("postgres", CONNECTION, "psycopg")]
FURTHER_SETUPS = [
    on("postgres", SESSION, "psycopg2"),
    on("postgres", SESSION, "psycopg_async"),
    on("postgres", CONNECTION, "asyncpg"),
    on("mysql", DJANGO, DJANGO),
    on("mysql", SESSION, "pymysql"),
    on("mariadb", CONNECTION, "pymysql"),
]

STATES = {
    "kept after with",
    "kept after locked",
    "kept after acquire()",
    "kept after acquire_lock",
    "kept after a re-entry",
    "several keys kept",
    "kept key taken again",
    "wait for a kept key",
    "commit after the block",
    "savepoint undoes a change",
    "loss in the block",
    "loss after the block",
    "doomed transaction stopped",
}
"""The states of interest that even the gate's programs must reach."""
RARE_STATES = {
    "kept for a reader",
    "commit in the block",
    "freed in a transaction with changes",
    "loaded before another's commit",
    "deadlock detected",
}
STATES_BY_OWNER = {
    DJANGO: {"stored after a loss, and reported"},
    SESSION: {"kept for an unflushed change", "close with changes", "rollback frees a key"},
    CONNECTION: {"close with changes"},
}


@pytest.fixture
def runner(request, setup):
    database, owner, driver = setup
    url = to_sqlalchemy_url(request.getfixturevalue(f"{database}_url"))
    with contextlib.ExitStack() as stack:
        yield Runner(Bank(url, owner, driver, stack), stack)


def check(runner, program):
    """Run `program`, and return its states of interest. After a fault, fail with a shrunk program and its trace."""
    run = runner.run(program)
    if run.violations:
        fault = next(iter(run.violations))
        shrunk = shrink(program, lambda it: fault in runner.run(it).violations)
        pytest.fail("\n".join([f"{run.violations} in {shrunk}", *runner.run(shrunk).trace]))
    return run.reached


def check_generated(runner, seeds):
    programs = (generate_program(runner.bank.owner, each) for each in seeds)
    return set().union(*(check(runner, each) for each in programs))


@pytest.mark.parametrize("setup", SETUPS)
def test_generated_workers_lose_no_update_and_end(runner):
    assert not STATES - check_generated(runner, range(GATE_PROGRAMS))


@pytest.mark.release
@pytest.mark.parametrize("setup", SETUPS + FURTHER_SETUPS)
def test_many_generated_workers_lose_no_update_and_reach_the_rare_states(runner, pytestconfig):
    first = int(pytestconfig.getoption("hypothesis_seed") or GATE_PROGRAMS)
    reached = check_generated(runner, range(first, first + RELEASE_PROGRAMS))
    if runner.bank.has_snapshots:  # the refusal ends many requests before the rare states
        assert not (STATES | {"old snapshot refused"}) - reached
    else:
        assert not (STATES | RARE_STATES | STATES_BY_OWNER[runner.bank.owner]) - reached


@pytest.mark.parametrize("setup", SETUPS)
def test_generated_workers_lose_an_update_if_locks_end_with_their_blocks(runner):
    programs = (generate_program(runner.bank.owner, each) for each in range(RELEASE_PROGRAMS))
    runs = (runner.run(replace(each, loss=None), transaction=False) for each in programs)
    assert any({"exclusion", "lost update"} <= each.violations.keys() for each in runs)


@pytest.mark.parametrize("setup", [DJANGO_SETUP, ASYNC_SETUP])
def test_program_has_the_same_trace_in_every_run(runner):
    program = Program((transfer("ab"), transfer("ba"), transfer("ab")), schedule=1, loss=Loss(0, 3))
    assert runner.run(program).trace == runner.run(program).trace


def change(keys, *inner, **options):
    return Locked("with", keys, (*inner, Action("change", keys[0])), **options)


def in_transaction(*steps):
    return (Block("request", (Block("transaction", steps),)),)


def transfer(order):
    return in_transaction(*map(change, order))


def alone(*steps):
    return Program((in_transaction(*steps),))


OPPOSITE_ORDERS = (transfer("ab"), transfer("ba"))
READER = Locked("with", "a", (Action("read", "a"),), is_reader=True)
CASES = {
    "opposite orders": (Program(OPPOSITE_ORDERS), "deadlock detected"),
    "opposite orders that the store does not detect": (
        Program(OPPOSITE_ORDERS, has_own_leases=True),
        "deadlock ended by the limit",
    ),
    "block that only reads": (
        alone(change("b"), Action("flush"), READER._replace(is_reader=False)),
        "freed in a transaction with changes",
    ),
    "write under a reader": (alone(READER._replace(steps=(change("b"),))), "kept for a reader"),
    "keys of two kept holds": (
        alone(change("a"), change("b"), change("ab")),
        "kept key taken again",
    ),
    "other key of a lender": (alone(change("ac"), change("cb", change("a"))), "several keys kept"),
    "re-entry of a borrower": (
        alone(change("a"), change("ab", change("ab", is_reentry=True))),
        "kept after a re-entry",
    ),
    "nested readers of a kept key": (
        alone(change("a"), READER._replace(steps=(READER,))),
        "kept key taken again",
    ),
}
"""The programs of rare states, and the shortest ones of faults that have been found, each with a state that it must reach."""


@pytest.mark.parametrize("setup", [DJANGO_SETUP, ASYNC_SETUP])
def test_programs_of_rare_states_and_found_faults_keep_the_properties(runner):
    missed = [
        name for name, (program, state) in CASES.items() if state not in check(runner, program)
    ]
    assert not missed


@pytest.mark.parametrize("setup", [SESSION_SETUP, on("postgres", CONNECTION, "asyncpg")])
def test_block_that_ends_its_transaction_frees_its_borrowed_key_at_once(runner):
    for keys, end in itertools.product(("a", "ab"), ("commit", "rollback")):
        request = Block("request", (change("a"), Locked("with", keys, (Action(end),))))
        assert "kept key taken again" in check(runner, Program(((request,),)))
