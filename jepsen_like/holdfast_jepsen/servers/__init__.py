"""Real PostgreSQL, MySQL, MariaDB and Redis servers on loopback, for `live --store` and the tests of the stores."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from pathlib import Path
from signal import SIGKILL, Signals
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

from holdfast_coordinator.local_cluster import find_free_ports

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

READY_WITHIN_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.02
STOP_WITHIN_SECONDS: Final = 10.0


class CannotStart(Exception):
    """Raised when a test server fails to start. The message names what is missing, or ends with the server's last output."""


def stop(process: subprocess.Popen[bytes] | None, directory: Path, how: Signals) -> None:
    """Stop a server with the signal `how`, kill it after a timeout, and delete its directory. `process` may be None."""
    if process is not None:
        process.send_signal(how)
        try:
            process.wait(STOP_WITHIN_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
    shutil.rmtree(directory, ignore_errors=True)


class TemporaryServer(ABC):
    """A server process with a temporary directory, which runs during a `with` block and is stopped by its process id.

    Args:
        settings: Further settings of the server. Changes to the attribute of this name apply at the next `start`.
        port: The loopback port to listen on, or 0 for a free one.
        before: A prefix for the server's command line.
    """

    scheme: ClassVar[str]
    _stop_signal: ClassVar[Signals] = SIGKILL
    _crash_signal: ClassVar[Signals] = SIGKILL

    def __init__(
        self, settings: Sequence[str] = (), *, port: int = 0, before: Sequence[str] = ()
    ) -> None:
        self.port: Final = port or find_free_ports(1)[0]
        self.settings = list(settings)
        self.directory = Path()
        self.process: subprocess.Popen[bytes] | None = None
        self._before = tuple(before)
        self._process_options: dict[str, Any] = {}
        """The `subprocess` arguments, such as the environment, with which the server's programs run."""

    def __enter__(self) -> Self:
        self.directory = Path(tempfile.mkdtemp(prefix=f"holdfast-{self.scheme}-"))
        try:
            self._initialize()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop(self.process, self.directory, self._stop_signal)

    @abstractmethod
    def _initialize(self) -> None:
        """Create the files that the server needs for its first start."""

    @abstractmethod
    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""

    def crash(self) -> None:
        """End all processes of the server at once, so that the next start must recover from its files."""
        assert self.process is not None
        self.process.send_signal(self._crash_signal)
        self.process.wait()

    def _run(self, program: Path, *arguments: str | Path, script: bytes = b"") -> bytes:
        """Run one of the server's programs with the input `script`, and return its output."""
        ran: subprocess.CompletedProcess[bytes] = subprocess.run(  # noqa: S603 - the server's own program
            [program, *arguments],
            input=script, capture_output=True, check=False, timeout=READY_WITHIN_SECONDS, **self._process_options,
        )  # fmt: skip
        if ran.returncode != 0:
            output = (ran.stdout + ran.stderr)[-1000:].decode(errors="replace")
            raise CannotStart(f"{program.name}: {output}")
        return ran.stdout

    def _launch(
        self, command: Sequence[str | Path], probe: Callable[[], object], not_ready: type[Exception]
    ) -> None:
        """Start the server's process, and wait until `probe` no longer raises `not_ready`."""
        log = self.directory / "log"
        with log.open("wb") as output:
            self.process = subprocess.Popen(  # noqa: S603 - a fixed command
                [*self._before, *command],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, **self._process_options,
            )  # fmt: skip
        why: object = ""
        for _ in range(int(READY_WITHIN_SECONDS / POLL_SECONDS)):
            if self.process.poll() is not None:
                break
            try:
                probe()
            except not_ready as error:
                why = error
                time.sleep(POLL_SECONDS)  # another process: there is no event to wait for
            else:
                return
        raise CannotStart(f"{why}\n{log.read_text(errors='replace')[-1000:]}")
