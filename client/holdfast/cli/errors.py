"""Converts exceptions into error messages and process exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import sys
from collections.abc import Coroutine, Iterator
from typing import Any

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.output import fail, print_error, write_stderr
from holdfast.monitoring.health import denials
from holdfast.runtime.extras import SERVER_PYTHON_MAX, install_command
from holdfast.runtime.system_journal import is_journal
from holdfast.runtime.text.escaping import shorten_lines


def run_coroutine_or_exit[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run a command's coroutine, turning a Holdfast error into a message and an exit code."""
    try:
        return asyncio.run(main)
    except holdfast.HoldfastError as error:
        raise click.exceptions.Exit(print_error_and_get_exit_code(error)) from error


def print_error_and_get_exit_code(error: holdfast.HoldfastError) -> int:
    """Print a Holdfast error and return the matching process exit code."""
    denial = denials.classify_denial(error)
    if denial is denials.UNAUTHENTICATED:
        print_error(str(denial))
    else:
        print_error(str(error) or type(error).__name__)
    if denial is denials.TLS_FAILED and isinstance(error, holdfast.Unreachable):
        print_error(str(denial))
        return exit_codes.FAILED
    if isinstance(error, holdfast.BadRequest):
        return exit_codes.USAGE
    if isinstance(error, holdfast.LockLost | holdfast.SessionLost):
        return exit_codes.LOST
    if isinstance(error, holdfast.Unreachable | holdfast.UnknownOutcome):
        return exit_codes.UNREACHABLE
    return exit_codes.FAILED


@contextlib.contextmanager
def report_usage_errors_to_journal() -> Iterator[None]:
    """Print click's errors with their priority if standard error is systemd's journal. Elsewhere, click prints them."""
    try:
        with _shorten_usage_errors():
            yield
    except click.ClickException as error:
        if not is_journal(sys.stderr):
            raise
        text = io.StringIO()
        error.show(text)
        write_stderr(text.getvalue().rstrip(), logging.ERROR)
        raise click.exceptions.Exit(error.exit_code) from error


@contextlib.contextmanager
def _shorten_usage_errors() -> Iterator[None]:
    """Replace a usage error that repeats an oversized argument with a shorter one."""
    try:
        yield
    except click.UsageError as error:
        message = error.format_message()
        if (shortened := shorten_lines(message)) == message:
            raise
        raise click.UsageError(shortened, error.ctx) from None


@contextlib.contextmanager
def exit_on_exception(error_type: type[Exception]) -> Iterator[None]:
    """Print an exception of the given type and exit with code 1."""
    try:
        yield
    except error_type as error:
        fail(str(error), exit_codes.FAILED)


@contextlib.contextmanager
def explain_missing_extras(extras: str, feature: str = "this command") -> Iterator[None]:
    """Turn a failed import into a usage error that names the package extras to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        remedy = f"Install it with: {install_command(extras)}"
        if "server" in extras and sys.version_info[:2] > SERVER_PYTHON_MAX:
            newest = ".".join(map(str, SERVER_PYTHON_MAX))
            remedy = (
                f"The server needs Python {newest}, so install Holdfast with the extra `server` there. "
                f"In a clone, remove .venv and run: make install PYTHON=python{newest}"
            )
        fail(f"{feature} needs {error.name}, which is not installed. {remedy}", exit_codes.USAGE)
