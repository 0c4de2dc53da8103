"""Recognizes errors from a node that is running but denies access: a 401, a 403 or a TLS failure.

Such a node is never reported as unreachable, because an operator or a script would then wrongly assume an outage.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.errors import BadRequest, HoldfastError, NotAllowed, Unreachable
from holdfast.stores.connection.credentials import ENV_BEARER
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping


class Denial(NamedTuple):
    """A reason why a node denies access: a short code for tables and JSON, a description, and the remedy."""

    code: str
    summary: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.code}: {self.summary}: {self.remedy}"


UNAUTHENTICATED: Final = Denial(
    Code.UNAUTHENTICATED.value,
    "the cluster requires authentication, and your credential is missing or unknown",
    f"pass --bearer-file FILE or --cert FILE, or set {ENV_BEARER}",
)
FORBIDDEN: Final = Denial(
    Code.FORBIDDEN.value,
    "the request is not allowed",
    "use a credential with the missing right, and check the rules of any proxy in front of the nodes",
)
TLS_FAILED: Final = Denial(
    "tls_failed",
    "no TLS connection could be made",
    "check the scheme and the host names in --endpoints, the nodes' authority in --ca, and your certificate in --cert and --key",
)


def classify_denial(error: HoldfastError) -> Denial | None:
    """Classify an error as an authentication, permission or TLS failure, or return None for any other error."""
    if isinstance(error, NotAllowed):
        is_unknown = error.code == Code.UNAUTHENTICATED or error.status == HTTPStatus.UNAUTHORIZED
        return UNAUTHENTICATED if is_unknown else FORBIDDEN
    if isinstance(error, BadRequest) and error.field == "address":  # plain HTTP at a TLS port
        return TLS_FAILED
    return TLS_FAILED if isinstance(error, Unreachable) and error.is_tls_failure else None


def classify_node_denial(url: str, error: HoldfastError) -> Denial | None:
    """Classify `error` as an authentication, permission or TLS failure. Return None for other errors or a non-HTTP `url`."""
    return classify_denial(error) if url.startswith(("http://", "https://")) else None


def find_denial(responses: Mapping[str, object]) -> Denial | None:
    """Return the first authentication, permission or TLS failure in the results of a poll, which are keyed by URL."""
    denials = (
        classify_node_denial(url, each)
        for url, each in responses.items()
        if isinstance(each, HoldfastError)
    )
    return next(filter(None, denials), None)


def name_state(error: HoldfastError) -> str:
    """Return the status label for a node or store that failed with `error`: "unreachable", or the reason access was denied."""
    denial = classify_denial(error)
    return "unreachable" if denial is None else denial.code


def error_to_json(url: str, error: HoldfastError) -> dict[str, str]:
    """Convert the error of a polled node to its `--json` representation."""
    denial = classify_node_denial(url, error)
    return {"error": str(error)} | (
        {} if denial is None else {"code": denial.code, "remedy": denial.remedy}
    )
