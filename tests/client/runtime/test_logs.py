"""Tests that a logging filter or handler that raises ends no work of the client, and hides none of its lines."""

import asyncio
import contextvars
import logging
import re
import sys
from pathlib import Path

import pytest

import holdfast
from holdfast.runtime.logs import log
from holdfast.testing import Cluster

request_id = contextvars.ContextVar("request_id")


class RaisingHandler(logging.Handler):
    def emit(self, record):
        request_id.get()


def build_handler_with_raising_filter():
    handler = logging.StreamHandler()
    handler.addFilter(lambda _: request_id.get())
    return handler


@pytest.fixture(params=[RaisingHandler, build_handler_with_raising_filter])
def raising_setup(request):
    """Install a handler that raises in every context that lacks `request_id`."""
    handler, root = request.param(), logging.getLogger()
    root.addHandler(handler)
    yield
    root.removeHandler(handler)


@pytest.mark.usefixtures("raising_setup")
async def test_lost_lock_is_reported_and_later_locks_are_renewed_although_logging_raises(capsys):
    request_id.set("startup")
    async with Cluster() as cluster:
        lost = asyncio.Event()
        hf = cluster.connect(on_lost=lambda _: lost.set())
        assert await hf.acquire_lock("orders/1")
        assert await hf.acquire_lock("orders/2")

        await cluster.connect().force_release("orders/1", reason="hung", operator="on-call")
        await cluster.advance(60)

        assert lost.is_set()
        assert list(cluster.held()) == ["orders/2"]
    line = r"ERROR holdfast: lost the lock on 'orders/1' .* raised LookupError\(.*request_id"
    assert re.search(line, capsys.readouterr().err)


@pytest.mark.usefixtures("raising_setup")
@pytest.mark.parametrize("is_current", [True, False])
def test_line_on_standard_error_keeps_its_own_traceback(capsys, is_current):
    try:
        raise ValueError("the callback's fault")
    except ValueError as error:
        log.error("100%% of %s failed", "it", exc_info=is_current or error)  # noqa: TRY400 - both forms are tested

    printed = capsys.readouterr().err
    assert printed.startswith("ERROR holdfast: 100% of it failed (")
    assert printed.endswith("ValueError: the callback's fault\n")


@pytest.mark.usefixtures("raising_setup")
def test_logging_does_not_raise_in_a_process_without_standard_error(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stderr", None)

    log.warning("nobody can read this")

    assert capsys.readouterr().out == ""


def test_record_names_the_function_that_logged_it(caplog, capsys):
    log.warning("one")
    log.log(logging.WARNING, "two")

    origins = {(each.name, each.funcName) for each in caplog.records}
    assert origins == {("holdfast", "test_record_names_the_function_that_logged_it")}
    assert capsys.readouterr().err == ""


def test_no_module_of_the_library_logs_through_a_plain_logger():
    root = Path(holdfast.__file__).parents[1]
    plain_logger = re.compile(r"^log\b.* = logging\.getLogger", re.MULTILINE)

    modules = [
        each for each in root.glob("holdfast*/**/*.py") if plain_logger.search(each.read_text())
    ]

    assert modules == []
