"""What a trial needs of a lock service: three secured nodes, and a program that runs a share of the clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from signal import Signals
from typing import Any, Protocol


class Service(Protocol):
    """Three running nodes that serve TLS.

    Attributes:
        ports: The port for clients of each node, by the node's name.
        client_command: The program that runs clients, in the protocol of drivers/holders.py.
        client_environment: Additional variables for that program.
        address: What that program needs to connect, as a JSON value.
        opens_per_second: The rate at which two cores open clients with time to spare for those that are open.
    """

    ports: Mapping[str, int]
    client_command: Sequence[str]
    client_environment: Mapping[str, str]
    address: Any
    opens_per_second: float

    def list_leaders(self) -> list[str]:
        """Return the leader of each term so far, oldest first. They come from the logs, so asking adds no load."""

    def find_pid(self, node: str) -> int | None:
        """Return the process id of a node, or None while it does not run."""

    def signal(self, node: str, number: Signals) -> None:
        """Send a signal to a node's process."""

    async def step_down(self, leader: str) -> None:
        """Make the leader hand over to another node, as an operator would."""

    async def restart(self, node: str) -> None:
        """Stop a node with SIGTERM, start it again, and wait until it is ready."""
