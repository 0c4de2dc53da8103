"""Content negotiation between JSON and msgpack for request and response bodies."""

from __future__ import annotations

from holdfast import wire
from holdfast.protocol.problems import Problem
from holdfast.wire import Code


def is_msgpack_content_type(header: str | None) -> bool:
    """Return whether a Content-Type header selects msgpack rather than JSON, the default.

    Raises:
        Problem: The media type is unsupported (415).
    """
    if header is None or header == wire.MEDIA_JSON:
        return False
    if header == wire.MEDIA_MSGPACK:
        return True
    media, _, parameters = header.partition(";")
    media = media.strip().lower()
    parameters = parameters.strip().lower().replace('"', "").replace(" ", "")
    if media == wire.MEDIA_JSON and parameters in ("", "charset=utf-8", "charset=utf8"):
        return False
    if media == wire.MEDIA_MSGPACK and not parameters:
        return True
    raise Problem(
        Code.UNSUPPORTED_MEDIA_TYPE,
        f"unsupported media type; send Content-Type: {wire.MEDIA_JSON} in UTF-8 (curl: --json), or {wire.MEDIA_MSGPACK}",
        headers={"Accept-Post": f"{wire.MEDIA_JSON}, {wire.MEDIA_MSGPACK}"},
    )


def wants_msgpack(accept: str | None) -> bool:
    """Return whether an Accept header lists msgpack and ranks it no lower than JSON (RFC 9110, 12.5.1)."""
    if accept is None or accept in ("*/*", wire.MEDIA_JSON) or "msgpack" not in accept:
        return False
    if accept == wire.MEDIA_MSGPACK:
        return True
    quality = {"json": 0.0, "msgpack": 0.0}
    for part in accept.split(","):
        media, *parameters = (piece.strip().lower() for piece in part.split(";"))
        if media in (wire.MEDIA_JSON, wire.MEDIA_MSGPACK):
            name = "json" if media == wire.MEDIA_JSON else "msgpack"
            quality[name] = max(quality[name], _parse_quality_value(parameters))
    return quality["msgpack"] > 0 and quality["msgpack"] >= quality["json"]


def _parse_quality_value(parameters: list[str]) -> float:
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            try:
                return float(value)
            except ValueError:
                return 0.0
    return 1.0
