"""What must hold after a correct program has run.

The first line of each message is the same in every run, because `tools/compare_programs.py` compares it between releases.
"""

import re

KEY_OR_NUMBER = re.compile(r"\b(0x)?[0-9a-f]*[0-9][0-9a-f]*\b")


def check(condition, problem, details=""):
    """Fail with `problem` as the first line. Unlike `assert`, this adds no values of this run to it."""
    if not condition:
        raise AssertionError(f"{problem}\n{details}".strip())


def is_free(lock):
    return not lock.holders and lock.queue_length == 0


def check_key_is_free(lock):
    """Check the result of `read_lock` after all calls have ended."""
    check(not lock.holders, "the key is held although the call has ended", lock)
    check(lock.queue_length == 0, "a request still waits although the call has ended", lock)


def check_in_doubt(closures, expected):
    """Check that exactly the `expected` keys are closed without a result."""
    found = {each.key for each in closures if each.by != "done"}
    check(found <= set(expected), "a key is in doubt without cause", found - set(expected))
    check(found >= set(expected), "interrupted work is not in doubt", set(expected) - found)


def check_heard(heard, allowed=()):
    """Check that each log record, warning or line of output matches one of the patterns in `allowed`."""
    for text in heard:
        summary = KEY_OR_NUMBER.sub("N", text.partition("\n")[0])
        is_allowed = any(re.search(pattern, text) for pattern in allowed)
        check(is_allowed, f"the program heard: {summary}", "\n".join(heard))
