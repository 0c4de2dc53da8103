"""Tests that the transcripts in docs/guide/http.md match a node's responses."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

PAGE = (Path(__file__).parents[3] / "docs" / "guide" / "http.md").read_text()


def shown_part(response: Any, shown: Any) -> Any:
    """Reduce `response` to the fields that appear in the documented response `shown`."""
    if isinstance(shown, list):
        return [shown_part(*pair) for pair in zip(response, shown, strict=True)]
    if not isinstance(shown, dict):
        return response
    return {name: shown_part(response[name], value) for name, value in shown.items()}


async def test_documented_http_calls_return_documented_responses(caller):
    await caller.acquire("pay/1")
    exchanges = re.findall(r"^\$ (curl [^']*'[^']*')\n(.*)$", PAGE, re.MULTILINE)
    assert len(exchanges) == PAGE.count("\n$ ") > 0
    for command, output in exchanges:
        _, silent, url, option, body = shlex.split(command.replace("\\\n", ""))
        assert (silent, option) == ("-s", "--json")
        reply = await caller.post(urlsplit(url).path, json.loads(body))
        shown = json.loads(output)
        assert shown_part(reply.body, shown) == shown
