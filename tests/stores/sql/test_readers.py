"""Tests that read-only commands and clients never modify a SQL database, whatever state it is in."""

from __future__ import annotations

import json
import secrets

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, make_url, select

import holdfast
from holdfast.stores.sql.losses.markers import RESERVED_SESSION
from kit.command import run, run_for_json

pytestmark = pytest.mark.sampled("url", per_file=True)

READS = ("ls", "show doubt", "closed", "status", "doctor", "verification", "records export")
HARMS = {
    "marker_deleted": [f"DELETE FROM holdfast_requests WHERE session = '{RESERVED_SESSION}'"],  # noqa: S608 - a constant
    "doubt_of_an_earlier_release": [
        "UPDATE holdfast_records SET result = NULL, recovering = NULL WHERE expires_ms IS NULL"
    ],
    "records_dropped": [
        "DROP TABLE holdfast_records",
        "DROP TABLE holdfast_generations",
    ],
    "locks_dropped": ["DROP TABLE holdfast_locks"],
}


def execute(url, *statements):
    with create_engine(url, poolclass=NullPool).begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def read_everything(url):
    with create_engine(url, poolclass=NullPool).connect() as connection:
        (found := MetaData()).reflect(connection)
        contents = {
            name: set(connection.execute(select(each))) for name, each in found.tables.items()
        }
        if connection.dialect.name == "postgresql":
            contents["sequences"] = set(connection.exec_driver_sql("TABLE pg_sequences"))
    return contents


def leave_doubt(url):
    def time_out() -> None:
        raise TimeoutError

    with holdfast.connect_sync(url) as client, pytest.raises(TimeoutError):
        client.once("doubt")(time_out)()


def run_reads(url):
    return [run(*each.split(), "--endpoints", url) for each in READS]


def test_reading_commands_create_no_store(url):
    execute(url, "CREATE TABLE orders (id integer)")
    for result in run_reads(url):
        assert (result.exit_code, "there is no store in" in result.stderr) == (2, True)
    assert read_everything(url).keys() - {"sequences"} == {"orders"}


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARMS)
def test_reading_commands_change_nothing(url, harm):
    leave_doubt(url)
    execute(url, *HARMS[harm])
    before = read_everything(url)
    lacks_tables = harm.endswith("_dropped")
    for result in run_reads(url):
        assert (result.exit_code, "lacks holdfast_" in result.stderr) == (lacks_tables,) * 2
    assert read_everything(url) == before


def test_client_reports_a_loss_but_records_it_only_with_its_first_write(url):
    leave_doubt(url)
    execute(
        url, "DROP INDEX holdfast_records_tag" if "sqlite" in url else "TRUNCATE holdfast_records"
    )
    execute(url, "DELETE FROM holdfast_records")
    before = read_everything(url)
    with holdfast.connect_sync(url) as client:
        (period,) = client.verification_periods()
        assert (period.cause, "new" in period.reason) == ("missing_tables", False)
        assert (client.closures().closed, client.read_lock("doubt").closed) == ((), None)
        assert read_everything(url) == before
        client.end_verification(reason="checked", operator="on-call")
        assert client.verification_periods() == []
    assert run_for_json("verification", "--endpoints", url)["periods"] == []


AS_IN_POSTGRES_18 = (
    "ALTER FUNCTION pg_catalog.pg_sequence_last_value(regclass) RENAME TO former_last_value",
    "CREATE FUNCTION pg_catalog.pg_sequence_last_value(regclass) RETURNS bigint LANGUAGE sql AS"
    " $$ SELECT CASE WHEN has_sequence_privilege($1, 'SELECT, USAGE') THEN former_last_value($1) END $$",
)
"""The statements that make any server hide a denial of this function behind a null."""


@pytest.mark.parametrize("changes", [(), AS_IN_POSTGRES_18], ids=["native", "as_in_18"])
@pytest.mark.parametrize("privilege", [None, "USAGE"])
def test_export_has_the_true_floor_or_is_refused_if_its_role_cannot_read_the_sequence(
    postgres_url, changes, privilege
):
    with holdfast.connect_sync(postgres_url) as client, client.lock("k") as grant:
        token = grant.token
    role = f"reader_{secrets.token_hex(4)}"
    grants = [f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"]
    if privilege is not None:
        grants.append(f"GRANT {privilege} ON SEQUENCE holdfast_tokens TO {role}")
    execute(postgres_url, *changes, f"CREATE ROLE {role} LOGIN", *grants)
    try:
        url = make_url(postgres_url).set(username=role).render_as_string()
        export = run("records", "export", "-", "--endpoints", url)
    finally:
        execute(postgres_url, f"DROP OWNED BY {role}", f"DROP ROLE {role}")
    if privilege is not None:
        assert json.loads(export.stdout.splitlines()[-1])["floor"] >= token
    else:
        assert export.exit_code == 1
        assert "permission denied for sequence holdfast_tokens" in export.stderr


def test_role_that_may_only_select_from_the_tables_sees_records_and_losses(postgres_url):
    leave_doubt(postgres_url)
    role = f"reader_{secrets.token_hex(4)}"
    grant = f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"
    copying = f"UPDATE holdfast_requests SET state = state WHERE session = '{RESERVED_SESSION}'"  # noqa: S608 - a constant
    execute(postgres_url, f"CREATE ROLE {role} LOGIN", grant, copying)
    try:
        url = make_url(postgres_url).set(username=role).render_as_string()
        assert [each.exit_code for each in run_reads(url)[:-1]] == [0] * (len(READS) - 1)
        report = run_for_json("doctor", "--endpoints", url)
        assert (report["doubts"]["in_doubt"], report["periods"][0]["cause"]) == (1, "restore")
    finally:
        execute(postgres_url, f"DROP OWNED BY {role}", f"DROP ROLE {role}")
