"""Detects errors that leave a request's outcome unknown (timeouts, broken connections, server faults), to prevent this sequence.

    time 0  the provider charges the card, and its response is lost
    time 1  the SDK raises `APIConnectionError`, a subclass of the `StripeError` that `final` lists
    time 2  the key is stored as declined, although the customer has paid

No library is imported. An unclear error counts as an unknown outcome: a false alarm costs a `recover` call, a miss costs money.
"""

from __future__ import annotations

import errno
import inspect
import re
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Final

from holdfast.errors import HoldfastError, LockLost, UnknownOutcome, Unreachable
from holdfast.runtime.logs import log

UNDECIDED_CLASSES: Final = (TimeoutError, ConnectionError, UnknownOutcome, Unreachable, LockLost)

LINKED_ERRORS_MAX: Final = 1000
"""The most causes and group members that are searched for one error. An error with more leaves the outcome unknown."""

_CLASS_NAME: Final = re.compile(
    r"Time[dD]?[oO]ut|TimeLimit|DeadlineExceeded|Disconnect|BrokenPipe|BadGateway|Serv(?:ice|er)Unavailable|InternalServer"
    r"|Connect(?:ion|or)?(?:Error|Exception|Fail|Closed|Reset|Refused|Aborted|Lost)|Incomplete(?:Read|Response)"
    r"|(?:Network|Protocol|Proxy|Socket|Server|SSL|TLS|Communication)(?:Error|Exception)|MalformedResponse"
)
_LIBRARY_CLASS: Final = re.compile(
    r"stripe\.APIError|socket\.(?:gaierror|herror)|http\.(?:BadStatusLine|LineTooLong)|urllib\.ContentTooShortError"
    r"|requests\.(?:ChunkedEncoding|ContentDecoding|JSONDecode|Retry)Error|urllib3\.(?:MaxRetry|Decode)Error"
    r"|httpx\d*\.DecodingError|aiohttp\.ClientPayloadError|botocore\.HTTPClientError|braintree\.UnexpectedError"
    r"|concurrent\.BrokenExecutor|anyio\.(?:BrokenResourceError|EndOfStream)"
    r"|gocardless_pro\.GoCardlessInternalError|mollie\.(?:ResponseHandling|NoResponse)Error|razorpay\.GatewayError"
)
"""Matches the package and class of errors with an unknown outcome whose class names mean something else in other libraries."""
_UNSENT_CLASS: Final = re.compile(
    r"builtins\.ConnectionRefusedError|socket\.gaierror|aiohttp\.ClientConnectorError"
    r"|(?:http(?:x|core)\d*|requests|urllib3|botocore)\.(?:ConnectError|NewConnectionError|(?:Connect|Pool)Timeout(?:Error)?)"
)
"""Matches the package and class of errors that are raised before a request is sent."""
_RESPONSE_CLASS: Final = re.compile(r"square\.ApiError|mollie\.ClientError")
"""Matches errors that have a 2xx status only if the response was unreadable. Other SDKs may report a decline with such a status."""
_STATUS_IN_CODE_CLASS: Final = re.compile(r"gocardless_pro\.ApiError|.*\.\w*http\w*", re.IGNORECASE)
"""Matches errors whose `code` is an HTTP status. Elsewhere it is the provider's own number: 530 may mean "do not honour"."""

_NETWORK_ERRNOS: Final = (
    *(errno.ENETDOWN, errno.ENETUNREACH, errno.ENETRESET),
    *(errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENOTCONN),
)
_RPC_CLASS: Final = re.compile(r".*\.\w*rpc\w*", re.IGNORECASE)
_RPC_CODES: Final = (
    *("CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED"),
    *("INTERNAL", "UNAVAILABLE", "DATA_LOSS"),
)
_STATUS_ATTRIBUTES: Final = (
    *("http_status", "http_status_code", "http_code"),
    *("status_code", "statusCode", "status"),
)


def is_undecided_class(kind: type[BaseException]) -> bool:
    """Return whether an exception class stands for a timeout, a connection error or a server fault."""
    if issubclass(kind, UNDECIDED_CLASSES):
        return True
    if (status := _find_status(kind)) is not None and status >= HTTPStatus.BAD_REQUEST:
        return _is_undecided_status(status)
    is_named_so = any(_CLASS_NAME.search(each.__name__) for each in kind.__mro__)
    return is_named_so or _has_base(kind, _LIBRARY_CLASS)


def is_unsafe_to_list(kind: type[BaseException], option: str) -> bool:
    """Return whether `final` or `no_effect` would misjudge an exception class. A failure to connect does prove no effect."""
    is_unsent = _has_base(kind, _UNSENT_CLASS)
    return is_undecided_class(kind) and not (is_unsent and option == "no_effect")


def _has_base(error: BaseException | type[BaseException], pattern: re.Pattern[str]) -> bool:
    """Return whether `pattern` matches "package.Class" for the class of `error` or one of its bases."""
    kind = error if isinstance(error, type) else type(error)
    names = (f"{str(each.__module__).partition('.')[0]}.{each.__name__}" for each in kind.__mro__)
    return any(map(pattern.fullmatch, names))


def find_undecided_error(
    error: Exception, listed: type[Exception], *, is_final: bool
) -> BaseException | None:
    """Find a timeout, connection error or server fault in `error` or its causes. Such an error overrides `final` and `no_effect`.

    An error that was being handled when `error` was raised counts as its cause, with three exceptions:

    * The caller of the `once` function is handling the earlier error, which therefore predates this attempt.
    * `error` has exactly the class `listed`, and was raised `from None`.
    * `error` is final and has HTTP status 402, so a retry got the provider's decision. A 429 would leave the outcome unknown.
    """
    is_exact = type(error) is listed
    if is_exact and is_undecided_class(listed):
        return None  # the user's own choice
    found: list[BaseException] = [error]
    seen = {id(error)}
    for each in found:
        if _is_undecided(each) or len(found) > LINKED_ERRORS_MAX:
            return each
        links = [each.__cause__, *_iterate_wrapped(each)]
        is_detached = each is error and is_exact and each.__suppress_context__
        is_decline = is_final and _find_status(each) == HTTPStatus.PAYMENT_REQUIRED
        if not (is_detached or is_decline or _is_handled_by_caller(each.__context__)):
            links.append(each.__context__)
        new = {id(it): it for it in links if isinstance(it, BaseException) and id(it) not in seen}
        seen.update(new)
        found += new.values()
    return None


def find_swallowed_undecided_error(handled: Exception) -> BaseException | None:
    """Return the timeout, connection error or server fault behind `handled`, an exception that a payment handler caught, or None.

    An exception that the handler's caller caught is ignored, because it predates this payment attempt.
    """
    if _is_handled_by_caller(handled):
        return None
    return find_undecided_error(handled, Exception, is_final=True)


def _iterate_wrapped(error: BaseException) -> Iterator[object]:
    """Yield the objects in `error` that may be wrapped exceptions: exception group members, `args` and attribute values."""
    if isinstance(error, BaseExceptionGroup):
        yield from error.exceptions
    if isinstance(args := _read(error, "args"), tuple):
        yield from args
    yield from vars(error).values()


def _is_handled_by_caller(error: BaseException | None) -> bool:
    """Return whether `error` was caught by a frame still on the stack, meaning outside the `once` function, which has ended."""
    if error is None or error.__traceback__ is None:
        return False
    frame = inspect.currentframe()
    while frame is not None and frame is not error.__traceback__.tb_frame:
        frame = frame.f_back
    return frame is not None


def _is_undecided(error: BaseException) -> bool:
    if isinstance(error, (*UNDECIDED_CLASSES, HoldfastError)):  # a node's refusal is definite
        return isinstance(error, UNDECIDED_CLASSES)
    if (status := _find_status(error)) is not None and status >= HTTPStatus.BAD_REQUEST:
        return _is_undecided_status(status)
    if status is not None and _has_base(error, _RESPONSE_CLASS):
        return True
    if isinstance(error, OSError) and error.errno in _NETWORK_ERRNOS:
        return True
    return is_undecided_class(type(error)) or _find_rpc_code(error) in _RPC_CODES


def _is_undecided_status(status: int) -> bool:
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.REQUEST_TIMEOUT


def _find_status(error: BaseException | type[BaseException]) -> int | None:
    """Return the HTTP status of an error, of its class or of its response."""
    response = _read(error, "response")
    for holder in (error, response, _read(error, "resp"), _read(response, "ResponseMetadata")):
        for name in (*_STATUS_ATTRIBUTES, "HTTPStatusCode"):
            if (status := _parse_status(_read(holder, name))) is not None:
                return status
    if isinstance(code := inspect.getattr_static(error, "code", None), HTTPStatus):
        return code
    return _parse_status(_read(error, "code")) if _has_base(error, _STATUS_IN_CODE_CLASS) else None


def _parse_status(value: object) -> int | None:
    if isinstance(value, str) and re.fullmatch("[0-9]{3}", value):
        value = int(value)
    return value if isinstance(value, int) and 100 <= value <= 599 else None


def _find_rpc_code(error: BaseException) -> object:
    """Return the gRPC status name of `error`, such as "UNAVAILABLE", or None if it is not a gRPC error."""
    has_method = inspect.isroutine(inspect.getattr_static(error, "code", None))
    if not (has_method or _has_base(error, _RPC_CLASS)):
        return None
    code = _read(error, "code", may_call=True)
    return _read(_read(error, "status") if code is None else code, "name")


def _read(holder: object, name: str, *, may_call: bool = False) -> object:
    """Return the attribute or item `name` of `holder`. Return None on any exception, so as not to mask the error being examined."""
    try:
        value = holder.get(name) if isinstance(holder, Mapping) else getattr(holder, name, None)
        return value() if may_call and inspect.isroutine(value) else value
    except Exception:
        log.debug("%s.%s cannot be read", type(holder).__name__, name, exc_info=True)
        return None
