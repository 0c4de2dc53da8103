"""Which configuration a command reads, and `config`: the commands that write one and check one."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from holdfast.cli import exit_codes
from holdfast.cli.errors import require_extras
from holdfast.cli.options import CommandFunction
from holdfast.cli.output import fail, print_notice

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from holdfast_coordinator.config import ClusterConfig


CONFIG_FILE_NAME: Final = "cluster.yml"
"""What is read where no file is named."""


def config_option(help_text: str) -> Callable[[CommandFunction], CommandFunction]:
    """--config, or HOLDFAST_CONFIG. None: neither was given (see `resolve_config_path`)."""
    return click.option(
        "--config",
        "config_path",
        type=click.Path(dir_okay=False, path_type=Path),
        envvar="HOLDFAST_CONFIG",
        show_envvar=True,
        help=help_text,
    )


def resolve_config_path(explicit_path: Path | None) -> Path:
    """The file that was named, or the one in this folder. Without either the command ends with a sentence."""
    if explicit_path is not None:
        return explicit_path
    if not Path(CONFIG_FILE_NAME).exists():
        fail(
            f"there is no {CONFIG_FILE_NAME} in this folder; name a file with --config, or write one: holdfast config init",
            exit_codes.USAGE,
        )
    return Path(CONFIG_FILE_NAME)


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        print_notice(f"warning: {warning}")


@contextlib.contextmanager
def handle_server_errors() -> Iterator[None]:
    """Exit with a usage error if the server extra is missing or the configuration is invalid."""
    with require_extras("server"):
        from holdfast_coordinator.config import ConfigError

        try:
            yield
        except ConfigError as error:
            fail(str(error), exit_codes.USAGE)


@handle_server_errors()
def load_config(path: Path, environ: Mapping[str, str] = os.environ) -> ClusterConfig:
    """Load the cluster configuration from `path`, or exit with a usage error."""
    from holdfast_coordinator.config import load

    return load(path, environ)
