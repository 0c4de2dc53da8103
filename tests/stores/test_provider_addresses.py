"""Tests that database URLs in hosting providers' formats work, including TLS, for the store, the ledger and the CLI."""

from __future__ import annotations

import asyncio
import contextlib
import ssl

import pytest
import trustme
from sqlalchemy.exc import DBAPIError

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast_ledger import Ledger
from kit.command import run

MYSQL_OPTIONAL = ["ssl-mode=DISABLED", "sslMode=preferred", "useSSL=false", "reconnect=true"]
MYSQL_REQUIRED = [
    "ssl-mode=REQUIRED",
    "ssl_mode=required",
    "sslmode=require",
    "ssl=true",
    "useSSL=true&requireSSL=false",
    "useSSL=false&requireSSL=true",
    "ssl_disabled=true&sslMode=REQUIRED",
    "sslaccept=accept_invalid_certs",
    'ssl={"rejectUnauthorized":false}',
]
MYSQL_VERIFIED = [
    "ssl-mode=VERIFY_CA",
    "ssl_mode=VERIFY_IDENTITY",
    "sslaccept=strict",
    'ssl={"rejectUnauthorized":true}',
    "ssl=%7B%22rejectUnauthorized%22%3Atrue%7D",
    "useSSL=true&verifyServerCertificate=true",
    "tls=true",
    "ssl-mode=VERIFY_CA&ssl_verify_cert=false&ssl=false",
]


def lock(address):
    with holdfast.connect_sync(address) as hf:
        return hf.acquire_lock("k")


def open_ledger(address):
    with Ledger(address) as ledger:
        return ledger.payment("p") is None


@pytest.mark.parametrize(
    ("printed", "url"),
    [
        ("mysql2://u:p@h/n?reconnect=true", "mysql+pymysql://u:p@h/n"),
        (
            "jdbc:mysql://h/n?user=u&sslMode=VERIFY_CA",
            "mysql+pymysql://h/n?user=u&sslmode=verify-ca",
        ),
        (
            "postgres://u.x:p@h:6543/n?sslmode=require&supa=base-pooler.x&pgbouncer=true",
            "postgresql+psycopg://u.x:p@h:6543/n?sslmode=require",
        ),
        (
            "postgresql://h/n?sslmode=require&channel_binding=require&options=endpoint%3Dep-1",
            "postgresql+psycopg://h/n?channel_binding=require&options=endpoint%3Dep-1&sslmode=require",
        ),
        ("postgresql://h/n?schema=s&connection_limit=1&pool_timeout=0", "postgresql+psycopg://h/n"),
        ("postgresql://h/n?sslmode=no-verify", "postgresql+psycopg://h/n?sslmode=require"),
        ("postgresql://h/n?sslmode=disable&ssl=1", "postgresql+psycopg://h/n?sslmode=require"),
        (
            "postgresql://h/n?ssl=true&sslmode=verify-ca",
            "postgresql+psycopg://h/n?sslmode=verify-ca",
        ),
        ("valkey://h/0", "redis://h/0"),
        ("valkeys://:p@h/0?ssl_cert_reqs=CERT_REQUIRED", "rediss://:p@h/0?ssl_cert_reqs=required"),
        ("redis://h:6380/0?ssl=True", "rediss://h:6380/0"),
        ("rediss://h/0?ssl=false", "rediss://h/0"),
    ],
)
def test_printed_address_is_translated_for_the_driver(printed, url):
    assert parse_store_address(printed).url == url


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("mysql://u:secret@h/n?ssl-mode=REQUIRE_IT", "ssl-mode=.*VERIFY_IDENTITY"),
        ("mysql://u:secret@h/n?sslmode=sure&ssl=true", "sslmode=.*VERIFY_IDENTITY"),
        ('mysql://u:secret@h/n?ssl={"ca":"secret"}', "ssl=.*ssl_ca="),
        ("mysql://u:secret@h/n?sslidentity=secret.p12", "sslidentity=.*PyMySQL's"),
        ("mysql://u:secret@h/n?ssl-ca=/no/ca.pem", "ssl_ca=/no/ca.pem"),
        ("rediss://:secret@h/0?ssl_cert_reqs=sure", "Requirements Flag: sure"),
        ("redis://:secret@h/0?tls=sure", "'tls'"),
        ("valkey+sentinel://:secret@h/0", "one primary"),
    ],
)
def test_unknown_option_or_value_is_named_and_never_dropped(address, message):
    with pytest.raises(ValueError, match=message) as refused:
        holdfast.connect(address)
    assert "secret" not in str(refused.value)


def test_mysql_server_without_tls_is_refused_exactly_if_tls_is_required(mariadb_url):
    for options in MYSQL_OPTIONAL:
        assert lock(f"{mariadb_url}?{options}")
    for options in (*MYSQL_REQUIRED, *MYSQL_VERIFIED[:1]):
        with pytest.raises(holdfast.Unreachable, match="SSL is required"):
            lock(f"{mariadb_url}?{options}")
    with pytest.raises(DBAPIError, match="SSL is required"):
        open_ledger(f"{mariadb_url}?ssl-mode=REQUIRED")
    assert "SSL is required" in run("ls", "--endpoints", f"{mariadb_url}?ssl-mode=REQUIRED").stderr


def test_untrusted_mysql_certificate_is_refused_exactly_if_it_is_to_be_verified(
    mysql_server, mysql_url, tmp_path, monkeypatch
):
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other.pem"))
    ca = mysql_server.directory / "data" / "ca.pem"  # its certificate names no host
    trusting = (f"ssl-ca={ca}", f"ssl-mode=REQUIRED&ssl-ca={ca}", f"sslMode=VERIFY_CA&ssl_ca={ca}")
    for options in (*MYSQL_REQUIRED, *trusting):
        assert lock(f"{mysql_url}?{options}")
    for options in (
        *MYSQL_VERIFIED,
        f"ssl-ca={tmp_path / 'other.pem'}",
        f"ssl-mode=VERIFY_IDENTITY&ssl-ca={ca}",
        f"ssl=true&ssl_ca={ca}",
        f"sslaccept=strict&sslcert={ca}",
    ):
        with pytest.raises(holdfast.Unreachable, match="certificate"):
            lock(f"{mysql_url}?{options}")
    printed = mysql_url.replace("mysql:", "mysql2:")
    assert open_ledger(f"{printed}?ssl-mode=REQUIRED&reconnect=true")
    assert run("ls", "--endpoints", f"{printed}?ssl-mode=REQUIRED").exit_code == 0
    with pytest.raises(DBAPIError, match="certificate"):
        open_ledger(f"{printed}?sslaccept=strict")


def test_postgres_server_without_tls_is_refused_exactly_if_tls_is_required(postgres_url):
    printed = f"postgres://{postgres_url.partition('://')[2]}?pgbouncer=true&connection_limit=1"
    assert lock(printed)
    assert open_ledger(printed)
    assert run("ls", "--endpoints", printed).exit_code == 0
    for options in ("ssl=true", "sslmode=no-verify", "sslaccept=strict"):
        with pytest.raises(holdfast.Unreachable, match="SSL was required"):
            lock(f"{printed}&{options}")
        with pytest.raises(DBAPIError, match="SSL was required"):
            open_ledger(f"{printed}&{options}")
    with pytest.raises(DBAPIError, match=r'(?s)libpq.*"scheme"'):
        open_ledger(f"{printed}&scheme=locks")


@pytest.mark.parametrize(
    ("address", "is_verified"),
    [
        ("postgres://u@{}/n?sslmode=no-verify", False),
        ("postgres://u@{}/n?ssl=true&sslaccept=strict&sslrootcert={}", True),
        ("valkeys://{}/0?ssl_cert_reqs=CERT_NONE", False),
        ("valkeys://{}/0?ssl_cert_reqs=CERT_REQUIRED", True),
        ("redis://{}/0?ssl=true", True),
    ],
)
async def test_login_reaches_a_server_with_an_untrusted_certificate_only_if_unverified(
    tmp_path, monkeypatch, address, is_verified
):
    context, other = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), tmp_path / "other.pem"
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    trustme.CA().cert_pem.write_to_path(other)
    monkeypatch.setenv("SSL_CERT_FILE", str(other))
    monkeypatch.setenv("PGGSSENCMODE", "disable")
    login = asyncio.Event()

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):  # a refused handshake
            if address.startswith("postgres"):
                await reader.readexactly(8)
                writer.write(b"S")
                await writer.start_tls(context)
            if await reader.read(1):
                login.set()

    at_once = None if address.startswith("postgres") else context
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=at_once) as server:
        place = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with holdfast.connect(address.format(place, other)) as hf:
            call = asyncio.ensure_future(hf.read_lock("k"))
            arrival = asyncio.ensure_future(login.wait())
            await asyncio.wait([call, arrival], return_when=asyncio.FIRST_COMPLETED)
            assert login.is_set() is not is_verified
            if is_verified:
                assert "certificate verify failed" in str(call.exception())
            for each in (call, arrival):
                each.cancel()
