"""Locates and loads cluster.yml for a command."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import FILE_PATH
from holdfast.cli.errors import explain_missing_extras
from holdfast.cli.output import fail, print_warning

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from holdfast_coordinator.config import ClusterConfig


CONFIG_FILE_NAME: Final = "cluster.yml"
"""The configuration file that is read when `--config` is not given."""


def config_option[CommandFunction: Callable[..., object]](
    help_text: str,
) -> Callable[[CommandFunction], CommandFunction]:
    """Return a decorator that adds `--config` (or HOLDFAST_CONFIG) with the given help text."""
    return click.option(
        "--config",
        "config_path",
        type=FILE_PATH,
        envvar="HOLDFAST_CONFIG",
        show_envvar=True,
        help=help_text,
    )


def resolve_config_path(explicit_path: Path | None) -> Path:
    """Return the given configuration path or ./cluster.yml, and exit if there is neither."""
    if explicit_path is not None:
        return explicit_path
    if not Path(CONFIG_FILE_NAME).exists():
        fail(
            f"there is no {CONFIG_FILE_NAME} in this folder; pass --config FILE, or create one with: holdfast config init",
            exit_codes.USAGE,
        )
    return Path(CONFIG_FILE_NAME)


def print_warnings(warnings: Iterable[str]) -> None:
    """Print configuration warnings to standard error."""
    for warning in warnings:
        print_warning(f"warning: {warning}")


@contextlib.contextmanager
def exit_on_import_or_config_error() -> Iterator[None]:
    """Exit with a usage error if the server extra is missing or the configuration is invalid."""
    with explain_missing_extras("server"):
        from holdfast_coordinator.config import ConfigError

        try:
            yield
        except ConfigError as error:
            fail(str(error), exit_codes.USAGE)


@exit_on_import_or_config_error()
def load_config(path: Path, environ: Mapping[str, str] = os.environ) -> ClusterConfig:
    """Load the cluster configuration from `path`, or exit with a usage error."""
    from holdfast_coordinator.config import load

    return load(path, environ)
