"""Tests that a setting which is present but empty is refused, or treated as absent where that is harmless."""

from __future__ import annotations

import copy
import hashlib
import json
import re

import pytest

from holdfast_coordinator.config import ClusterFile, ConfigError, load
from holdfast_coordinator.config.empty_settings import HARMLESS_IF_EMPTY
from holdfast_coordinator.config.setting_paths import walk_sections

SECRET = "0123456789abcdef0123"  # noqa: S105 - of a test
TEXT = "cluster: c\ndata_dir: d\nnodes: [{name: n1, http: '127.0.0.1:1', raft: '127.0.0.1:2'}]\n"
FILES = {"ca": "ca", "certificate": "c", "key": "k"}
SECTIONS = {
    "": {
        "cluster": "c",
        "data_dir": "d",
        "nodes": [{"name": "n1", "http": "127.0.0.1:1", "raft": "127.0.0.1:2"}],
    },
    "raft_tls": FILES,
    "http_tls": FILES,
    "access": {"identities": [{"name": "a", "bearer_sha256": ["0" * 64]}]},
    "access.identities[].may[]": [{"rights": ["read"]}],
    "quotas[]": [{"owner": "o", "holds": 1, "waiters": 1}],
}
"""The least that makes each section valid. One without required settings needs no entry."""
SETTINGS = [field.path for _, fields in walk_sections(ClusterFile) for field in fields]
OTHER_EMPTY_VALUES = ("", " \t", [], {}, [None], [" "])

PROTECTIVE = {
    *("secret", "secret_file", "access", "raft_tls", "http_tls", "console", "incarnation"),
    *("http_tls.ca", "http_tls.require_client_certificate", "format_level_max"),
    "redis_databases",
    *("access.identities[].may[].prefixes", "quotas[].holds", "quotas[].acquires_per_second"),
}


def build_document(setting):
    """Return a valid document, the section of it that holds `setting`, and the setting's name."""
    document = section = copy.deepcopy(SECTIONS[""])
    *parents, name = setting.split(".")
    for depth, parent in enumerate(parents, 1):
        least = copy.deepcopy(SECTIONS.get(".".join(parents[:depth]), {}))
        section = section.setdefault(parent.removesuffix("[]"), least)
        section = section[0] if parent.endswith("[]") else section
    return document, section, name.removesuffix("[]")


def load_text(folder, text, environ=None):
    (folder / "cluster.yml").write_text(text)
    return load(folder / "cluster.yml", environ or {})


@pytest.mark.slow
@pytest.mark.parametrize(
    "values",
    [(None,), pytest.param((None, *OTHER_EMPTY_VALUES), marks=pytest.mark.slow)],
    ids=["null", "all"],
)
def test_every_setting_of_the_schema_is_refused_when_empty_or_is_listed_as_harmless(
    tmp_path, values
):
    accepted = set()
    for setting in SETTINGS:
        document, section, name = build_document(setting)
        load_text(tmp_path, json.dumps(document))
        for value in values:
            section[name] = value
            result = try_load(tmp_path, document)
            if isinstance(result, ConfigError):
                assert result.line == 1, (setting, value)
                continue
            del section[name]
            assert result == try_load(tmp_path, document), (setting, value)
            accepted.add(setting.removesuffix("[]"))
    assert not accepted & PROTECTIVE
    assert {"timing", "limits", "quotas", "log.level", "access.identities[].may"} <= accepted
    for setting in accepted:
        assert {setting, re.sub(r"\.\w+$", ".*", setting)} & HARMLESS_IF_EMPTY, setting


def try_load(folder, document):
    try:
        return load_text(folder, json.dumps(document))
    except ConfigError as error:
        return error


def test_harmless_and_protective_settings_exist_in_the_schema():
    names = {each.removesuffix("[]") for each in SETTINGS}
    assert {each.removesuffix(".*") for each in HARMLESS_IF_EMPTY} | PROTECTIVE <= names


def test_prefixes_whose_last_entry_is_commented_out_are_refused_with_line_and_remedy(tmp_path):
    access = f"""\
access:
  identities:
    - name: reports
      bearer_sha256: ['{"0" * 64}']
      may:
        - rights: [read, force]
          prefixes:
            # - reports/
"""
    words = (
        r"yml:10: \$.access.identities\[0\].may\[0\].prefixes: is empty; .*remove the whole entry"
    )
    with pytest.raises(ConfigError, match=words):
        load_text(tmp_path, TEXT + access)


@pytest.mark.parametrize(
    ("lines", "environ"),
    [
        ("secret:\nsecret_file:", {"HOLDFAST_SECRET": SECRET}),
        ("secret: ''", {"HOLDFAST_SECRET": SECRET}),
        (f"secret: {SECRET}\nsecret_file:", {"HOLDFAST_SECRET_FILE": ""}),
    ],
)
def test_empty_source_of_the_secret_is_accepted_if_another_has_it(tmp_path, lines, environ):
    assert load_text(tmp_path, TEXT + lines, environ).secret.reveal() == SECRET.encode()


@pytest.mark.parametrize(
    ("lines", "environ", "words"),
    [
        ("", {"HOLDFAST_SECRET_FILE": ""}, "HOLDFAST_SECRET_FILE in the environment: is empty"),
        ("", {"HOLDFAST_SECRET": " "}, "has 0 bytes"),
        ("secret_file: blank", {}, "has 0 bytes"),
    ],
)
def test_empty_only_source_of_the_secret_is_refused(tmp_path, lines, environ, words):
    (tmp_path / "blank").write_text("\n")
    with pytest.raises(ConfigError, match=words):
        load_text(tmp_path, TEXT + lines, environ)


@pytest.mark.parametrize("token", [b"", b"\n"])
def test_digest_of_an_empty_token_is_refused(tmp_path, token):
    digest = hashlib.sha256(token).hexdigest()
    with pytest.raises(ConfigError, match="digest of an empty token"):
        load_text(
            tmp_path, f"{TEXT}access: {{identities: [{{name: a, bearer_sha256: ['{digest}']}}]}}"
        )


@pytest.mark.parametrize("value", [None, []])
def test_empty_prefixes_in_any_spelling_get_the_remedy_that_withdraws_rights(tmp_path, value):
    document, section, name = build_document("access.identities[].may[].prefixes")
    section[name] = value
    assert "To withdraw the rights, remove the whole entry" in str(try_load(tmp_path, document))
