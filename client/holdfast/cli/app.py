"""The top-level `holdfast` command and the discovery of its subcommands."""

from __future__ import annotations

import errno
import functools
import importlib
import pkgutil
import re
import signal
import sys
import textwrap
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, cast

import click

from holdfast._version import __version__
from holdfast.cli import commands, exit_codes
from holdfast.cli.arguments import UTF8_TEXT, PathArgument
from holdfast.cli.errors import explain_missing_extras, report_usage_errors_to_journal
from holdfast.cli.output import fail, redirect_to_devnull

if TYPE_CHECKING:
    from importlib.metadata import EntryPoints


ENTRY_POINT_GROUP: Final = "holdfast.commands"
"""The entry point group in which the server and the demo register their commands."""

_HELP = """Distributed locks you can trust: run commands under a lock, inspect locks, and operate the cluster.

\b
  holdfast up                       start a cluster on this machine
  holdfast init HOST HOST HOST      set up a secured cluster
  holdfast lock -n KEY -- COMMAND   run COMMAND unless KEY is held
  holdfast once KEY -- COMMAND      run COMMAND unless it has run for KEY
  holdfast ls payments/             list locks and their holders
  holdfast explain payments/1234    show what blocks each waiter
  holdfast ui                       open the web console
  holdfast history payments/1234    show a lock's past holders
  holdfast reconcile shop.payments  finish the payments in doubt
  holdfast capabilities URL         show a store's guarantees
  holdfast demo                     run payments under injected faults

\b
Exit codes:
  0      success (lock: COMMAND succeeded too)
  1      failure; see standard error. lock: the key is held (-E chooses another code)
  2      invalid arguments or configuration; nothing was started
  69     no node responded or could serve the request
  75     lock, once: the lock was lost, and the command was signalled to stop
  126    lock, once: the command cannot be executed
  127    lock, once: there is no such command
  128+n  terminated by signal n (130: Ctrl-C); lock: also if it ended COMMAND or the wait

HOLDFAST_ENDPOINTS sets the default for --endpoints, and HOLDFAST_CONFIG the default for --config.
For TLS and authentication, use --ca, --cert, --key and --bearer-file, or their environment variables.

Text files are UTF-8, with or without a byte-order mark. The path `-` means standard input or output.

\b
Shell completion (use zsh_source or fish_source for those shells):
  eval "$(_HOLDFAST_COMPLETE=bash_source holdfast)"
"""

_COMMANDS_BY_TASK: Final = {
    "Try Holdfast": "up demo",
    "Run a command under a lock": "lock once elect",
    "Inspect and release locks": "ls show explain watch history ui force",
    "Finish work in doubt, and keep its records": "closed reconcile resolve verification records",
    "Choose, check and change a store": "capabilities sql-schema doctor move unseal",
    "Set up a cluster": "init config credential serve found",
    "Operate a cluster": "status reload limits members step-down",
    "Back up and repair a cluster": "backup restore replace-node journal snapshot",
}
"""The sections of the help's list of commands."""
_OTHER_COMMANDS: Final = "Other commands"
"""The last section, for the commands that other packages register."""

_COMMON_OPTIONS: Final = ("--endpoints", "--ca", "--cert", "--key", "--bearer-file", "--json")
"""Options that most subcommands accept."""

_ADVICE_BY_GUESS: Final = {
    guess: advice
    for guesses, advice in (
        ("release unlock free break delete del remove rm", "'holdfast force' ends another owner's hold."),
        ("acquire trylock run exec hold", "'holdfast lock KEY -- COMMAND' holds a lock while COMMAND runs."),
        ("list locks keys ps", "'holdfast ls' lists the locks."),
        ("get info inspect describe", "'holdfast show KEY' shows a lock."),
        ("reopen reset retry", "'holdfast resolve' reopens a key that is done or in doubt."),
        ("start server", "'holdfast up' starts a cluster on this machine, and 'holdfast serve' one node."),
        ("health check", "'holdfast doctor' checks the cluster."),
        ("log logs", "'holdfast history KEY' shows a lock's past holders."),
    )
    for guess in guesses.split()
}  # fmt: skip
"""Hints for subcommand names that users guess from other tools. Click would suggest `reload` for `release`, for example."""

WIDTH_MAX: Final = 110
"""Maximum width of help text, in columns."""
_TABLE_MARKER: Final = "\b"
_FIRST_COLUMN_PATTERN: Final = re.compile(r"^(?:Exit codes: |\s*\S+(?: \S+)*?  +)(?=\S)")
"""A pattern that matches the first column of a help table's row and the spaces after it."""
_INDENT_MAX: Final = 30
_MARGINS: Final = 6
"""The columns that click keeps free around the name and the summary of a command."""


class HelpFormatter(click.HelpFormatter):
    """A click help formatter that also wraps the rows of preformatted tables.

    A paragraph that starts with click's backspace marker is a table and keeps its lines. A row that is too long continues on an
    indented line.
    """

    def write_text(self, text: str) -> None:
        """Write help text, wrapping table rows to the available width."""
        width = max(self.width - self.current_indent, 11)
        paragraphs = re.split(r"\n\s*\n", text)
        super().write_text("\n\n".join(_wrap_table(paragraph, width) for paragraph in paragraphs))


def _wrap_table(paragraph: str, width: int) -> str:
    """Wrap the rows of a table paragraph to `width`, and return any other paragraph unchanged."""
    lines = paragraph.splitlines()
    if not paragraph.lstrip(" ").startswith(_TABLE_MARKER) or all(
        len(line) <= width for line in lines
    ):
        return paragraph
    mark, first, *others = lines
    rows = [first]
    for line in others:
        text = line.lstrip()
        is_continuation = text[:1].isalpha() and len(line) - len(text) >= _continuation_indent(
            rows[-1]
        )
        if is_continuation:
            rows[-1] += f" {text}"
        else:
            rows.append(line)
    return "\n".join((mark, *(_wrap_row(row, width) for row in rows)))


def _continuation_indent(row: str) -> int:
    """Return the column at which the wrapped lines of a table row start."""
    column = _FIRST_COLUMN_PATTERN.match(row)
    if column and column.end() <= _INDENT_MAX:
        return column.end()
    return len(row) - len(row.lstrip()) + 2


def _wrap_row(row: str, width: int) -> str:
    if len(row) <= width:
        return row
    return textwrap.fill(
        row,
        width,
        subsequent_indent=" " * _continuation_indent(row),
        break_long_words=False,
        break_on_hyphens=False,
    )


class HelpContext(click.Context):
    """A click context that formats help with `HelpFormatter`."""

    formatter_class = HelpFormatter


class _LazyCommands(Mapping[str, click.Command]):
    """All subcommands by name, each imported on first use to keep start-up fast."""

    def __init__(self) -> None:
        modules = pkgutil.iter_modules(commands.__path__)
        self._client_modules = {each.name.replace("_", "-"): each.name for each in modules}

    @functools.cached_property
    def _entry_points(self) -> EntryPoints:
        from importlib.metadata import entry_points

        return entry_points(group=ENTRY_POINT_GROUP)

    def __getitem__(self, name: str) -> click.Command:
        if module := self._client_modules.get(name):
            loaded = getattr(importlib.import_module(f"{commands.__name__}.{module}"), module)
        else:
            with explain_missing_extras("server"):
                loaded = self._entry_points[name].load()
        _install_help_and_argument_checks(loaded)
        return cast("click.Command", loaded)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted({*self._client_modules, *self._entry_points.names}))

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _group_by_task(names: Collection[str]) -> dict[str, list[str]]:
    """Divide the names of commands among the sections of the help, and leave out empty sections."""
    sections = {
        task: [name for name in listed.split() if name in names]
        for task, listed in _COMMANDS_BY_TASK.items()
    }
    placed = {name for section in sections.values() for name in section}
    sections[_OTHER_COMMANDS] = [name for name in names if name not in placed]
    return {title: section for title, section in sections.items() if section}


class _RootGroup(click.Group):
    """The top-level command group, with the error handling that all commands share."""

    context_class = HelpContext

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in one section for each task, with their summaries in one column."""
        shown = {name: each for name, each in self.commands.items() if not each.hidden}
        name_width = max(map(len, shown))
        summary_width = formatter.width - name_width - _MARGINS
        for title, names in _group_by_task(shown).items():
            rows = [
                (name.ljust(name_width), shown[name].get_short_help_str(summary_width))
                for name in names
            ]
            with formatter.section(title):
                formatter.write_dl(rows)

    @report_usage_errors_to_journal()
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, with a hint if a subcommand's option comes first, as etcdctl and kubectl allow."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name not in _COMMON_OPTIONS:
                raise
            raise click.UsageError(
                f"{error.option_name} must follow the subcommand, as in: holdfast ls {error.option_name} ...",
                ctx,
            ) from None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand named in `args`. For a common wrong name, add a hint to the usage error."""
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:
            if (advice := _ADVICE_BY_GUESS.get(error.command_name.lower())) is None:
                raise
            raise click.UsageError(f"{error.message} {advice}", ctx) from None

    @report_usage_errors_to_journal()
    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, turning Ctrl-C and operating system errors into exit codes without a traceback."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            raise click.exceptions.Exit(128 + signal.SIGINT) from None
        except OSError as error:
            if error.errno == errno.EPIPE:
                raise  # click exits silently on a broken pipe
            if error.filename is None:
                redirect_to_devnull(sys.stdout)
            where = "" if error.filename is None else f"{error.filename}: "
            fail(f"{where}{error.strerror or error}", exit_codes.FAILED)


@click.group(
    cls=_RootGroup,
    commands=_LazyCommands(),
    help=_HELP,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": WIDTH_MAX},
)
@click.version_option(__version__, prog_name="holdfast")
def command() -> None:
    """Run the `holdfast` command line."""
    pass


def _install_help_and_argument_checks(each: click.Command) -> None:
    """Install the help formatter and the validation of text and path arguments on a command and all its subcommands."""
    each.context_class = HelpContext
    for parameter in each.params:
        if parameter.type is click.STRING:
            parameter.type = UTF8_TEXT
        elif type(parameter.type) is click.Path:
            parameter.type = PathArgument(parameter.type)
    if isinstance(each, click.Group):
        for below in each.commands.values():
            _install_help_and_argument_checks(below)
