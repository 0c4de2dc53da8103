"""Tests of the credentials that a client presents, and of how it verifies a node's TLS certificate."""

# ruff: noqa: ASYNC240 - the tests rotate small files between two requests

from __future__ import annotations

import asyncio
import hashlib
import json
import pickle
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.cli.cluster import admin_api
from holdfast.protocol.requests import StatusBody
from holdfast.runtime.clock import BootClock
from holdfast.stores.connection import credentials
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.transport import NotSent

pytestmark = pytest.mark.slow

TOKEN = "holdfast_the-token-of-a-test"  # noqa: S105


@pytest.fixture
def ca() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def files(tmp_path: Path, ca: trustme.CA) -> dict[str, str]:
    """Write a CA, a client certificate and a bearer token to files, and return environment variables that name them."""
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    leaf = ca.issue_cert("worker.example")
    leaf.cert_chain_pems[0].write_to_path(tmp_path / "worker.pem")
    leaf.private_key_pem.write_to_path(tmp_path / "worker.key")
    leaf.private_key_and_cert_chain_pem.write_to_path(tmp_path / "both.pem")
    (tmp_path / "token").write_text(TOKEN + "\n")
    return {
        "HOLDFAST_BEARER_FILE": str(tmp_path / "token"),
        "HOLDFAST_CA_FILE": str(tmp_path / "ca.pem"),
        "HOLDFAST_CERTIFICATE_FILE": str(tmp_path / "worker.pem"),
        "HOLDFAST_KEY_FILE": str(tmp_path / "worker.key"),
    }


Told = list[tuple[dict[str, str], Any]]


@pytest.fixture
async def node(ca: trustme.CA) -> AsyncIterator[Callable[..., Any]]:
    """Yield a function that starts a fake TLS node, which answers `{}` and records headers and client certificates."""
    servers: list[asyncio.Server] = []

    async def start(*names: str, callers: trustme.CA | None = None) -> tuple[str, Told]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        ca.issue_cert(*names).configure_cert(context)
        if callers is not None:
            callers.configure_trust(context)
            context.verify_mode = ssl.CERT_REQUIRED
        told: Told = []

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
            except asyncio.IncompleteReadError, ConnectionError:
                return writer.close()
            lines = [line.partition(": ") for line in head.splitlines()[1:] if line]
            told.append(
                ({name: value for name, _, value in lines}, writer.get_extra_info("peercert"))
            )
            writer.write(
                b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n"
                b"Connection: close\r\n\r\n{}"
            )
            writer.close()

        server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context)
        servers.append(server)
        return f"https://{names[0]}:{server.sockets[0].getsockname()[1]}", told

    yield start
    for server in servers:
        server.close()


async def ask(endpoint: str, shown: holdfast.Credentials) -> None:
    transport = HttpTransport(clock=BootClock(), **shown.keywords)
    try:
        await transport.send_once(endpoint, StatusBody(), seconds=10)
    finally:
        await transport.aclose()


async def test_client_sends_token_and_certificate_configured_in_environment(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    endpoint, told = await node("localhost", callers=ca)
    await ask(endpoint, holdfast.credentials_from_environment(files))
    _, (headers, certificate) = told  # the first one only asks whether the node takes this client
    assert headers["Authorization"] == f"Bearer {TOKEN}"
    assert ("DNS", "worker.example") in certificate["subjectAltName"]


async def test_no_request_is_sent_to_node_with_wrong_host_name_or_ca(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    shown = holdfast.credentials_from_environment(files)
    elsewhere, told = await node("another.example")
    with pytest.raises(NotSent, match="certificate"):
        await ask(elsewhere.replace("another.example", "localhost"), shown)
    strangers = holdfast.Credentials(TOKEN)  # trusts whom this machine trusts
    endpoint, told_too = await node("localhost")
    with pytest.raises(NotSent, match="certificate"):
        await ask(endpoint, strangers)
    assert told == told_too == []


@pytest.mark.parametrize("stream", [True, False])
async def test_rejected_client_certificate_is_named_in_error(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str], tmp_path: Path, stream: bool
) -> None:
    endpoint, told = await node("localhost", callers=ca)
    long_ago = datetime(2020, 1, 31, 12, tzinfo=UTC)
    wrong = {
        "other.pem": trustme.CA().issue_cert("worker.example"),
        "old.pem": ca.issue_cert("w", not_before=long_ago - timedelta(1), not_after=long_ago),
    }
    expected = {"other.pem": "the nodes trust its issuer", "old.pem": "until 2020-01-31 12:00"}
    for name, leaf in wrong.items():
        leaf.private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
        tls = holdfast.tls_context(
            ca_file=files["HOLDFAST_CA_FILE"], certificate_file=tmp_path / name
        )
        async with holdfast.connect(endpoint, tls=tls, stream=stream) as hf:
            with pytest.raises(holdfast.Unreachable, match=f"{name}.*{expected[name]}"):
                await hf.acquire_lock("k")
    tls = holdfast.tls_context(ca_file=files["HOLDFAST_CA_FILE"])
    async with holdfast.connect(endpoint, tls=tls, stream=stream) as hf:
        with pytest.raises(
            holdfast.Unreachable, match="no certificate was presented; pass `certificate_file`"
        ):
            await hf.acquire_lock("k")
    assert told == []


def test_token_does_not_appear_in_repr(files: dict[str, str]) -> None:
    shown = holdfast.credentials_from_environment(files)
    assert shown.token == TOKEN
    assert TOKEN not in repr(shown)
    assert TOKEN not in repr(holdfast.connect("https://n1:1", **shown.keywords))


def test_empty_environment_gives_empty_credentials() -> None:
    assert holdfast.credentials_from_environment({}) == holdfast.Credentials()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"HOLDFAST_BEARER": "x"}, "both given"),
        ({"HOLDFAST_BEARER_FILE": None, "HOLDFAST_BEARER": "a\nb"}, "invalid in an HTTP header"),
        ({"HOLDFAST_BEARER_FILE": None, "HOLDFAST_BEARER": " "}, "is empty"),
        ({"HOLDFAST_BEARER_FILE": "/none"}, "'/none' cannot be read: No such file"),
        ({"HOLDFAST_CA_FILE": "/none"}, "'/none' is not a valid CA certificate file"),
        ({"HOLDFAST_CA_FILE": "{key}"}, "is not a valid CA certificate file"),
        ({"HOLDFAST_CERTIFICATE_FILE": None}, "without a certificate file"),
        ({"HOLDFAST_CERTIFICATE_FILE": "/none"}, "'/none' with the key"),
        ({"HOLDFAST_KEY_FILE": "{ca}"}, "cannot be used"),
    ],
)
def test_invalid_credentials_error_names_cause_and_hides_token(
    files: dict[str, str], changes: dict[str, str | None], words: str
) -> None:
    environ: dict[str, str] = {}
    for name, value in (files | changes).items():
        if value is not None:
            filled = value.replace("{key}", files["HOLDFAST_KEY_FILE"])
            environ[name] = filled.replace("{ca}", files["HOLDFAST_CA_FILE"])
    with pytest.raises(ValueError) as refused:  # noqa: PT011 - the words are looked at below
        holdfast.credentials_from_environment(environ)
    assert words in str(refused.value)
    assert TOKEN not in str(refused.value)


def test_a_certificate_and_its_key_may_be_one_file(files: dict[str, str]) -> None:
    both = Path(files["HOLDFAST_KEY_FILE"]).with_name("both.pem")
    assert isinstance(holdfast.tls_context(certificate_file=both), ssl.SSLContext)


# -- rotation --------------------------------------------------------------------------------------------------------------


def publish(folder: Path, way: str, data: bytes) -> None:
    """Replace the content of `folder / "file"` as an editor, a deployment tool or Kubernetes would, depending on `way`."""
    file, staged = folder / "file", folder / "staged"
    if way == "in place":
        file.write_bytes(data)
    elif way == "rename":
        staged.write_bytes(data)
        staged.replace(file)
    else:
        (version := folder / hashlib.sha256(data).hexdigest()).mkdir(exist_ok=True)
        (version / "file").write_bytes(data)
        staged.symlink_to(version.name)
        staged.replace(folder / "..data")
        if not file.is_symlink():
            file.symlink_to("..data/file")


@pytest.mark.parametrize("way", ["in place", "rename", "symlink swap"])
async def test_new_connection_trusts_only_the_present_authority_even_after_chdir(
    node: Callable[..., Any],
    ca: trustme.CA,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    way: str,
) -> None:
    endpoint, _ = await node("localhost")
    other = trustme.CA().cert_pem.bytes()
    publish(tmp_path, way, other)
    monkeypatch.chdir(tmp_path)
    transport = HttpTransport(clock=BootClock(), tls=holdfast.tls_context(ca_file="file"))
    monkeypatch.chdir(tmp_path.parent)
    reached = []
    for data in (other + ca.cert_pem.bytes(), other):
        publish(tmp_path, way, data)
        reached.append(await transport.probe(endpoint, seconds=10))
    await transport.aclose()
    assert reached == [True, False]


@pytest.mark.parametrize("fault", ["missing", "empty", "cut off"])
async def test_unusable_files_keep_the_last_good_credentials_and_are_logged_once(
    node: Callable[..., Any],
    ca: trustme.CA,
    files: dict[str, str],
    caplog: pytest.LogCaptureFixture,
    fault: str,
) -> None:
    endpoint, told = await node("localhost")
    shown = holdfast.credentials_from_environment(files)
    trusted, token = Path(files["HOLDFAST_CA_FILE"]), Path(files["HOLDFAST_BEARER_FILE"])
    half = trustme.CA().cert_pem.bytes() + ca.cert_pem.bytes()[:200]
    trusted.write_bytes(half if fault == "cut off" else b"")
    token.write_text("")
    if fault == "missing":
        trusted.unlink()
        token.unlink()
    for _ in range(2):
        await ask(endpoint, shown)
    assert told[-1][0]["Authorization"] == f"Bearer {TOKEN}"
    assert caplog.text.count("keeps its former credentials") == 2  # one for each file


async def test_new_client_certificate_is_presented_once_its_key_matches(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    endpoint, told = await node("localhost", callers=ca)
    shown, leaf = holdfast.credentials_from_environment(files), ca.issue_cert("new.example")
    leaf.cert_chain_pems[0].write_to_path(files["HOLDFAST_CERTIFICATE_FILE"])
    await ask(endpoint, shown)
    assert told[-1][1]["subjectAltName"] == (("DNS", "worker.example"),)
    leaf.private_key_pem.write_to_path(files["HOLDFAST_KEY_FILE"])
    await ask(endpoint, shown)
    assert told[-1][1]["subjectAltName"] == (("DNS", "new.example"),)


async def test_rejection_does_not_quote_a_certificate_that_is_not_in_use(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    endpoint, _ = await node("localhost", callers=trustme.CA())
    shown = holdfast.credentials_from_environment(files)
    ca.issue_cert("new").cert_chain_pems[0].write_to_path(files["HOLDFAST_CERTIFICATE_FILE"])
    with pytest.raises(NotSent, match=r"worker\.pem' as it was before"):
        await ask(endpoint, shown)


async def test_rejection_omits_the_expiry_date_without_cryptography(
    node: Callable[..., Any], files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint, _ = await node("localhost", callers=trustme.CA())
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(NotSent, match=r"worker\.pem'; check its validity period"):
        await ask(endpoint, holdfast.credentials_from_environment(files))


def test_context_is_rebuilt_only_after_a_change_and_keeps_the_settings_of_its_caller(
    files: dict[str, str],
) -> None:
    tls = holdfast.tls_context(ca_file=files["HOLDFAST_CA_FILE"])
    tls.check_hostname = False
    assert tls.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO()).context is tls
    trustme.CA().cert_pem.write_to_path(files["HOLDFAST_CA_FILE"])
    rebuilt = tls.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO()).context
    assert rebuilt is not tls
    assert (rebuilt.check_hostname, rebuilt.verify_mode) == (False, ssl.CERT_REQUIRED)
    with socket.socket() as plain, tls.wrap_socket(plain) as direct_stream:
        assert direct_stream.context is rebuilt


async def test_certificate_loaded_by_the_caller_survives_a_change_of_the_files(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    endpoint, told = await node("localhost", callers=ca)
    tls = holdfast.tls_context(ca_file=files["HOLDFAST_CA_FILE"])
    tls.load_cert_chain(files["HOLDFAST_CERTIFICATE_FILE"], files["HOLDFAST_KEY_FILE"])
    trustme.CA().cert_pem.write_to_path(files["HOLDFAST_CA_FILE"], append=True)
    await ask(endpoint, holdfast.Credentials(tls=tls))
    assert told[-1][1]["subjectAltName"] == (("DNS", "worker.example"),)


async def test_pickled_client_follows_its_files(
    node: Callable[..., Any], ca: trustme.CA, files: dict[str, str]
) -> None:
    endpoint, told = await node("localhost")
    trustme.CA().cert_pem.write_to_path(files["HOLDFAST_CA_FILE"])
    client = holdfast.connect(endpoint, **holdfast.credentials_from_environment(files).keywords)
    settings = pickle.loads(pickle.dumps(client))._settings  # noqa: S301 - our own
    ca.cert_pem.write_to_path(files["HOLDFAST_CA_FILE"], append=True)
    Path(files["HOLDFAST_BEARER_FILE"]).write_text("new")
    await ask(endpoint, holdfast.Credentials(settings.token, settings.tls))
    assert told[-1][0]["Authorization"] == "Bearer new"


async def test_refused_token_is_replaced_from_its_file_on_the_same_connection(
    files: dict[str, str],
) -> None:
    seen = []

    async def refuse(request: web.Request) -> web.Response:
        seen.append((request.headers["Authorization"], request.transport))
        return web.json_response({}, status=401)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", refuse)
    shown = holdfast.credentials_from_environment(files)
    transport = HttpTransport(clock=BootClock(), **shown.keywords)
    async with TestServer(app) as server:
        for token in (TOKEN, "new"):
            Path(files["HOLDFAST_BEARER_FILE"]).write_text(token)
            await transport.send_once(str(server.make_url("")), StatusBody(), seconds=10)
        await transport.aclose()
    assert seen == [(f"Bearer {each}", seen[0][1]) for each in (TOKEN, TOKEN, "new")]


async def test_admin_session_sends_the_present_token(
    node: Callable[..., Any], files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint, told = await node("localhost")
    shown = holdfast.credentials_from_environment(files)
    monkeypatch.setattr(admin_api, "load_credentials", lambda: shown)
    async with admin_api.open_http_session(10) as http:
        Path(files["HOLDFAST_BEARER_FILE"]).write_text("new")
        async with http.get(endpoint):
            assert told[-1][0]["Authorization"] == "Bearer new"


# -- the command -----------------------------------------------------------------------------------------------------------


def test_credential_command_generates_random_token_with_matching_digest() -> None:
    runner = CliRunner()
    made = [
        json.loads(runner.invoke(command, ["credential", "new", "--json"]).stdout) for _ in "ab"
    ]
    assert made[0]["bearer"] != made[1]["bearer"]
    assert len(made[0]["bearer"]) == len("holdfast_") + 43
    token = made[0]["bearer"]
    assert made[0]["sha256"] == hashlib.sha256(token.encode()).hexdigest()
    digest = runner.invoke(command, ["credential", "digest"], input=token + "\n")
    assert digest.stdout.strip() == made[0]["sha256"]
    lines = runner.invoke(command, ["credential", "new"]).stdout.splitlines()
    assert hashlib.sha256(lines[0].split()[-1].encode()).hexdigest() == lines[1].split()[-1]
    assert runner.invoke(command, ["credential", "digest"], input="").exit_code == 2


@pytest.mark.parametrize("arguments", [["ls"], ["step-down"], ["replace-node", "n1"]])
def test_command_names_unusable_credential_file(
    files: dict[str, str], arguments: list[str]
) -> None:
    environ = files | {"HOLDFAST_KEY_FILE": files["HOLDFAST_CA_FILE"]}
    done = CliRunner().invoke(command, arguments, env=environ)
    assert done.exit_code == 2
    assert "worker.pem" in done.stderr
    assert TOKEN not in done.output


def test_cli_ignores_credential_variables_for_sqlite_url(
    files: dict[str, str], tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path}/locks.db"
    done = CliRunner().invoke(command, ["lock", "--endpoints", url, "k", "true"], env=files)
    assert done.exit_code == 0, done.output


def test_credential_variable_names_appear_in_command_help() -> None:
    shown = CliRunner().invoke(command, ["status", "--help"], env={"COLUMNS": "200"}).output
    for name in ("ENV_BEARER_FILE", "ENV_CA_FILE", "ENV_CERTIFICATE_FILE", "ENV_KEY_FILE"):
        assert getattr(credentials, name) in shown
