"""Tests that a client with TLS settings sends no token unencrypted, and that one without them still may."""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl

import pytest
import trustme
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.stores.connection.endpoints import parse_endpoints
from holdfast_coordinator.local_cluster import find_free_ports
from kit.command import holdfast_command, run

TOKEN = "t0ken" * 8
COMMANDS = (
    "status",
    "doctor",
    "ls",
    "force k --token 1 --reason r --operator o",
    "reload",
    "step-down",
    "members",
    "ui --print",
)


@pytest.fixture
def authority(tmp_path):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    return ca


@contextlib.asynccontextmanager
async def serve(handler, tls=None):
    """Yield the `host:port` of a server on loopback that gives every request to `handler`."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


class Listener:
    """A handler that records the credential of each request, and refuses it."""

    def __init__(self):
        self.credentials = []

    async def handle(self, request):
        self.credentials.append(request.headers.get("Authorization"))
        return web.json_response({"code": "forbidden", "status": 403}, status=403)


def build_server_context(authority):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    return context


@given(
    st.lists(st.sampled_from(["a:1", " b ", "[::1]:2/ui/", "https://c", "http://d"]), min_size=1)
)
def test_endpoints_with_tls_are_all_https_or_refused(parts):
    if "http://d" in parts:
        with pytest.raises(ValueError, match="write https://d"):
            parse_endpoints(parts, has_tls=True)
    else:
        assert all(each.startswith("https://") for each in parse_endpoints(parts, has_tls=True))


def test_bare_endpoint_without_tls_settings_is_http_unless_another_is_https():
    assert parse_endpoints("a:1,http://b:2") == ("http://a:1", "http://b:2")
    assert parse_endpoints("a:1, https://b:2") == ("https://a:1", "https://b:2")


@pytest.mark.parametrize("connect", [holdfast.connect, holdfast.connect_sync])
@pytest.mark.usefixtures("authority")
def test_http_is_refused_with_tls_from_the_argument_or_the_environment(
    connect, tmp_path, monkeypatch
):
    url = "http://user:secret@127.0.0.1:1"
    with pytest.raises(ValueError, match=r"write https://127\.0\.0\.1:1\."):
        connect(url, tls=ssl.create_default_context())
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    for arguments, options in (((), {}), ((url,), {"token": TOKEN})):
        with pytest.raises(ValueError, match="TLS is configured"):
            connect(*arguments, **options)


@pytest.mark.parametrize("has_tls", [True, False], ids=["TLS", "service mesh"])
async def test_token_reaches_a_bare_endpoint_in_the_way_that_the_settings_say(
    authority, tmp_path, monkeypatch, has_tls
):
    listener = Listener()
    monkeypatch.setenv("HOLDFAST_BEARER", TOKEN)
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem") if has_tls else "")
    async with serve(listener.handle, build_server_context(authority) if has_tls else None) as bare:
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", bare)
        async with holdfast.connect() as client:
            with pytest.raises(holdfast.NotAllowed):
                await client.acquire_lock("k")
        assert f"Bearer {TOKEN}" in listener.credentials
        for words in ("ls", "step-down"):
            listener.credentials.clear()
            await holdfast_command(words)
            assert f"Bearer {TOKEN}" in listener.credentials, words


@pytest.mark.usefixtures("authority")
async def test_commands_with_tls_send_nothing_to_http(tmp_path, monkeypatch):
    listener = Listener()
    monkeypatch.setenv("HOLDFAST_BEARER", TOKEN)
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))
    async with serve(listener.handle) as bare:
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", f"http://{bare}")
        for words in COMMANDS:
            result = await asyncio.to_thread(run, *words.split())
            assert (result.exit_code, f"write https://{bare}" in result.output) == (2, True), words
    assert listener.credentials == []


async def test_redirect_from_https_to_http_gets_no_token(authority, tmp_path, monkeypatch):
    listener = Listener()

    async def redirect(request):
        if request.path == "/healthz":
            return web.json_response({"alive": True})
        raise web.HTTPTemporaryRedirect(f"http://{plain}{request.path}")

    monkeypatch.setenv("HOLDFAST_BEARER", TOKEN)
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))
    async with (
        serve(listener.handle) as plain,
        serve(redirect, build_server_context(authority)) as secure,
    ):
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", secure)
        async with holdfast.connect(timeout=1) as client:
            with pytest.raises((holdfast.UnknownOutcome, holdfast.Unreachable)):
                await client.acquire_lock("k")
        code, output = await holdfast_command("step-down")
        assert (code, "TLS is configured" in output) == (2, True), output
    assert not any(listener.credentials)


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("members apply", "give their https:// addresses with --endpoints"),
        ("limits apply", "give their https:// addresses with --endpoints"),
        ("replace-node n2", "run the command where nobody can read its traffic"),
    ],
)
@pytest.mark.usefixtures("authority")
async def test_address_from_the_configuration_is_refused_with_a_remedy_of_its_own(
    words, remedy, tmp_path, monkeypatch
):
    listener = Listener()
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.delenv("HOLDFAST_ENDPOINTS", raising=False)
    async with (
        serve(listener.handle) as first,
        serve(listener.handle) as second,
        serve(listener.handle) as third,
    ):
        nodes = [
            {"name": f"n{number}", "http": http, "raft": f"127.0.0.1:{port}"}
            for number, http, port in zip(
                (1, 2, 3), (first, second, third), find_free_ports(3), strict=True
            )
        ]
        config = tmp_path / "cluster.yml"
        config.write_text(json.dumps({"cluster": "c", "data_dir": "data", "nodes": nodes}))
        code, output = await holdfast_command(*words.split(), "--config", config)
    assert (code, remedy in output, "write https" in output) == (2, True, False), output
    assert listener.credentials == []
