"""Tests of how placeholders, wildcard addresses and plaintext Raft are detected, refused and reported by `doctor`."""

from __future__ import annotations

import base64
import hashlib
import random
import string

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.runtime.text.placeholders import is_placeholder
from holdfast_coordinator.config import ConfigError, load

SECRET = "secret: 0123456789abcdef0123\n"  # noqa: S105 - of a test
PLACEHOLDER = "${THE_CLUSTER_SECRET}"
PLACEHOLDERS = """\
${HOLDFAST_CLUSTER_SECRET}
${SECRET:-}
${{ secrets.CLUSTER }}
"${HOLDFAST_CLUSTER_SECRET}"
payments-${ENVIRONMENT}-secret
$HOLDFAST_CLUSTER_SECRET
$K8S_CLUSTER_SECRET
$holdfastClusterSecret
$env:HOLDFAST_SECRET
$(openssl rand -hex 32)
`cat /run/secrets/holdfast`
{{ lookup('env', 'SECRET') }}
{{.Values.clusterSecret | b64enc}}
<%= ENV['SECRET'] %>
%HOLDFAST_SECRET%
%(cluster_secret)s
#{HoldfastClusterSecret}#
((cluster-secret))
__CLUSTER_SECRET__
@CLUSTER_SECRET@
<secret>
<a random secret of 32 bytes>
<output of openssl rand -hex 32>
[insert the secret]
HOLDFAST_CLUSTER_SECRET
CHANGE_ME_CHANGE_ME
changeme1234567890
please-change-this-now
REPLACE_WITH_32_RANDOM_BYTES
your-cluster-secret
put the secret here
TODO: generate a secret
xxxxxxxxxxxxxxxx
/run/secrets/holdfast
vault:secret/data/holdfast#key
op://production/holdfast/secret
$$HOLDFAST_CLUSTER_SECRET
\\${HOLDFAST_CLUSTER_SECRET}
${HOLDFAST_CLUSTER_SECRET
%{lookup('holdfast::secret')}
!HOLDFAST_CLUSTER_SECRET!
<same secret on all 3 nodes!>
<clusterSecretInBase64>
os.environ["HOLDFAST_KEY"]
process.env.HOLDFAST_KEY
./secrets/cluster.secret
$CREDENTIALS_DIRECTORY/cluster.secret
InsertYourSecretHere
TO_BE_REPLACED_LATER
FILL_ME_IN_PLEASE
XXXX-XXXX-XXXX-XXXX
"""


@pytest.fixture
def file(tmp_path):
    return tmp_path / "cluster.yml"


def write(file, lines, raft="127.0.0.1"):
    node = f"{{name: n1, http: '127.0.0.1:1', raft: '{raft}:2'}}"
    file.write_text(f"cluster: c\ndata_dir: data\nnodes: [{node}]\n{lines}")
    return file


def access(prefix="a/", token=b"a random token"):
    digest = hashlib.sha256(token).hexdigest()
    may = f"[{{rights: [read], prefixes: ['{prefix}']}}]"
    return f"access: {{identities: [{{name: a, bearer_sha256: ['{digest}'], may: {may}}}]}}\n"


def test_variables_templates_and_stock_phrases_are_placeholders():
    assert [each for each in PLACEHOLDERS.splitlines() if not is_placeholder(each.encode())] == []


def test_random_secrets_and_passphrases_are_no_placeholders():
    rng = random.Random(1)  # noqa: S311 - seeded test data
    letters = string.ascii_letters + string.digits
    secrets = [b"correct-horse-battery-staple", b"exchange-medal-replacement-yours"]
    secrets += [b"$real-secret-8f3a91c07d52", b"my secret: environment, fill, token"]
    for size in (16, 24, 32, 64) * 50:
        data = rng.randbytes(size)
        word = "".join(rng.choices(letters, k=size))
        secrets += [data, data.hex().encode(), base64.b64encode(data), b"$" + data.hex().encode()]
        secrets += [form.format(word).encode() for form in ("${}", "<{}>", "%{}%", "{0}${{ab}}{0}")]
        secrets.append("".join(rng.choices(letters + string.punctuation, k=size)).encode())
    assert [each for each in secrets if is_placeholder(each)] == []


@pytest.mark.parametrize(
    ("lines", "environ", "setting", "line"),
    [
        (f"secret: {PLACEHOLDER}", {}, "$.secret", 4),
        ("secret_file: secret", {}, "$.secret_file", 4),
        (f"{SECRET}secondary_secret_file: secret", {}, "$.secondary_secret_file", 5),
        (SECRET, {"HOLDFAST_SECRET": PLACEHOLDER}, "HOLDFAST_SECRET in the environment", None),
        (access(token=b"${TOKEN}\n"), {}, "$.access.identities[0].bearer_sha256", 4),
        (access(token=b"{{ .Values.token }}"), {}, "$.access.identities[0].bearer_sha256", 4),
    ],
)
def test_placeholder_from_any_source_is_a_concern_that_does_not_show_it(
    file, lines, environ, setting, line
):
    file.with_name("secret").write_text(PLACEHOLDER + "\r\n")
    config = load(write(file, lines), environ)
    (concern,) = config.concerns
    assert (concern.setting, concern.line, concern.placeholder is None) == (setting, line, False)
    assert PLACEHOLDER not in repr(config) + repr(config.list_warnings())


@pytest.mark.parametrize("value", ["{{ secret }}", "%THE_SECRET%", "$SECRET", "[${SECRET}]"])
def test_placeholder_that_is_no_valid_secret_is_called_a_placeholder(file, value):
    with pytest.raises(ConfigError, match=r"yml:4: .*placeholder"):
        load(write(file, f"secret: {value}\n"), {})


@pytest.mark.parametrize(
    "folder", ["{{ data_dir }}", "${DATA:-d}", "$(DATA)/x", "$data", "%DATA%", "<data dir>"]
)
def test_data_dir_with_a_variable_is_refused_unless_the_folder_exists(file, folder):
    file.write_text(write(file, "").read_text().replace("dir: data", f"dir: '{folder}'"))
    with pytest.raises(ConfigError, match=r"yml:2: .* write the path itself"):
        load(file, {})
    (file.parent / folder).mkdir(parents=True)
    assert load(file, {}).data_dir == file.parent / folder


def test_config_check_refuses_a_placeholder_unless_the_cluster_exists_or_is_restored(file):
    def check(more=""):
        write(file, f"secret: {PLACEHOLDER}\n{more}")
        result = CliRunner().invoke(command, ["config", "check", str(file)])
        assert "cluster.yml:4: $.secret: is a placeholder" in result.stderr
        return result.exit_code

    assert (check(), check("incarnation: 1")) == (2, 0)
    directory = file.parent / "data" / "n1"
    directory.mkdir(parents=True)
    assert check() == 2
    (directory / "identity.json").touch()
    assert check() == 0


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        (access("payments/*"), "prefixes[0]: 'payments/*' is compared literally; * is no wildcard, so write 'payments/'"),
        (access("^payments/.*"), "write 'payments/'"),
        (access("*"), "leave out prefixes to grant every key"),
        (access("${TEAM}/"), "are not expanded"),
        (access("$TEAM/"), "are not expanded"),
        (access("tenants/<name>/"), "are not expanded"),
        (access("payments/.+"), "write 'payments/'"),
        ("quotas: [{prefix: 'reports/%', holds: 1}]", "write 'reports/'"),
        ('quotas: [{prefix: "Zoe\\u0308/", holds: 1}]', "composed form (NFC), so write 'Zo\xeb/'"),
        ("quotas: [{owner: batch-*, sessions: 1}]", "the owner's whole name"),
    ],
)  # fmt: skip
def test_pattern_in_a_prefix_or_owner_is_warned_of_with_the_plain_form(file, lines, words):
    config = load(write(file, lines), {})
    assert words in config.list_warnings()[-1]
    assert list(config.summarize_concerns()) == ["literal_pattern"]


def test_raft_beyond_loopback_is_a_concern_only_without_tls(file):
    lines = SECRET + access("{tenant}/a%20b?")
    assert load(write(file, lines), {}).concerns == ()
    exposed = load(write(file, lines, raft="192.0.2.1"), {})
    assert exposed.summarize_concerns() == {"plaintext_raft": ["raft_tls"]}
    lines += "raft_tls: {ca: a, certificate: c, key: k}"
    assert load(write(file, lines, raft="192.0.2.1"), {}).concerns == ()
