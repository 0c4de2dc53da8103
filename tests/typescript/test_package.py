"""Tests that the TypeScript client passes its own checks, and that its package works outside the checkout."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import sys
import tarfile
from pathlib import Path

import pytest
import trustme

import holdfast
from holdfast.cli.connection import ENDPOINTS_DEFAULT

SOURCE = Path(__file__).parents[2] / "client" / "typescript"
TOKEN = "holdfast_the-worker-of-a-test"  # noqa: S105 - of a test
STREAMED = (
    *("route", "confirming", "admission", "fairness", "ownership", "generated"),  # scripted nodes
    *("leases", "callers", "cluster", "payment", "foreign"),  # a cluster
    *("readers", "shared"),  # one of each
)
SECURED = f"""
http_tls: {{certificate: node.pem, key: node.pem, ca: ca.pem}}
access:
  identities:
    - name: by-certificate
      certificate_names: [worker.example]
      may: [{{rights: [acquire], prefixes: [certificate/]}}]
    - name: by-token
      bearer_sha256: [{hashlib.sha256(TOKEN.encode()).hexdigest()}]
      may: [{{rights: [acquire], prefixes: [token/]}}]
"""


def test_manifest_has_the_product_version_one_dependency_and_no_registry():
    manifest = json.loads((SOURCE / "package.json").read_text())
    assert manifest["version"] == holdfast.__version__
    assert list(manifest["dependencies"]) == ["@msgpack/msgpack"]
    for folder in (SOURCE, Path(__file__).parent / "programs"):
        assert '"resolved"' not in (folder / "package-lock.json").read_text()


@pytest.mark.parametrize("script", ["lint", "test", "test:cluster"])
def test_npm_script_passes(package, run_program, endpoint, script):
    output = run_program(package, "npm", "run", script, HOLDFAST_ENDPOINTS=endpoint)
    assert re.search(r"pass [1-9]|Prettier code style", output)


@pytest.mark.parametrize(
    "name",
    ["transport", "losses", *(pytest.param(each, marks=pytest.mark.release) for each in STREAMED)],
)
def test_node_tests_pass_over_the_stream(package, run_program, endpoint, name):
    """Their clients are mostly too quiet to open a stream by themselves."""
    command = ("node", "--test", f"test/{name}.test.mjs")
    output = run_program(package, *command, HOLDFAST_ENDPOINTS=endpoint, TEST_STREAM="1")
    assert re.search(r"pass [1-9]", output)


def test_archive_has_only_the_build_and_its_notices(project):
    with tarfile.open(next(project.glob("*.tgz"))) as archive:
        names = {Path(each).parts[1] for each in archive.getnames()}
    assert names == {"dist", "package.json", "README.md", "LICENSE"}


def test_commonjs_and_esm_share_one_set_of_classes(project, run_program):
    assert run_program(project, "node", "types.cjs") == "true\n"


@pytest.mark.sampled("minify", "kind", "suffix")
@pytest.mark.parametrize("minify", ["--minify=false", "--minify"])
@pytest.mark.parametrize(("kind", "suffix"), [("esm", "mjs"), ("cjs", "cjs")])
def test_bundle_takes_a_lock_and_has_one_set_of_classes(
    project, run_program, endpoint, tmp_path, kind, suffix, minify
):
    bundle = tmp_path / f"bundle.{suffix}"
    options = ("--bundle", "--platform=node", f"--format={kind}", minify, f"--outfile={bundle}")
    run_program(project, "node_modules/.bin/esbuild", "bundled.mjs", *options)
    output = run_program(tmp_path, "node", bundle, HOLDFAST_ENDPOINTS=endpoint)
    assert output == "NotAcquired true true\n"


def test_guide_and_readme_lock_examples_run_and_exit(project, run_program, endpoint):
    output = run_program(project, "node", "locks.js", HOLDFAST_ENDPOINTS=endpoint)
    assert re.fullmatch(r"report with fence \d+\nread with fence \d+\nexport\n", output)
    (example,) = re.findall(r"```js\n(.*?)```", (SOURCE / "README.md").read_text(), re.DOTALL)
    example = re.sub(r'"http://.*?"', f'"{endpoint}"', example)
    output = run_program(project, "node", "--input-type=module", "-e", example)
    assert output.startswith("I hold the lock, with fence ")


def test_first_program_of_the_guide_runs_beside_holdfast_up(project, run_program, endpoint):
    """Only the addresses of `holdfast up` are replaced, because another cluster may have its ports."""
    guide = (SOURCE.parents[1] / "docs" / "guide" / "typescript.md").read_text()
    program = re.search(r"^```[jt]s\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)[1]
    assert f'"{ENDPOINTS_DEFAULT}"' in program
    (project / "first.mjs").write_text(program.replace(ENDPOINTS_DEFAULT, endpoint))
    output = run_program(project, "node", "first.mjs", HOLDFAST_ENDPOINTS="")
    assert re.fullmatch(r"I hold the lock, with fence \d+\n", output)


def test_once_example_of_the_guide_marks_its_key_as_done(project, run_program, endpoint):
    run_program(project, "node", "once.js", HOLDFAST_ENDPOINTS=endpoint)
    with holdfast.connect_sync(endpoint) as hf:
        assert hf.read_lock("mails/1234/receipt").closed.by == "done"


def test_testing_page_runs_under_vitest_without_a_cluster(project, run_program):
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    output = run_program(project, "node_modules/.bin/vitest", "run", PATH=path, NO_COLOR="1")
    assert "7 passed (7)" in output


def test_held_lock_does_not_keep_a_finished_process_alive(project, run_program, endpoint):
    program = "require('holdfast-locks').connect().acquireLock('left').then(console.log)"
    assert run_program(project, "node", "-e", program, HOLDFAST_ENDPOINTS=endpoint) == "true\n"


def test_open_stream_does_not_keep_a_finished_process_alive(project, run_program, endpoint):
    program = """
        import { subscribe } from "node:diagnostics_channel";
        import { connect } from "holdfast-locks";
        let state;
        for (const each of ["open", "close"]) subscribe(`undici:websocket:${each}`, () => (state = each));
        const hf = connect();
        while (state !== "open") await hf.withLock("streamed", () => {});
        for (let count = 0; count < 3; count++) await hf.withLock("streamed", () => {});
        process.on("exit", () => console.log(state));
    """
    command = ("node", "--input-type=module", "-e", program)
    assert run_program(project, *command, HOLDFAST_ENDPOINTS=endpoint) == "open\n"


def test_dropped_lock_stays_held_and_warns(project, run_program, endpoint):
    program = """
        const hf = require("holdfast-locks").connect();
        process.on("warning", async ({ message }) => {
          console.log(message, await hf.tryLock("dropped"));
          process.exit();
        });
        hf.tryLock("dropped").then(() => setInterval(gc, 20));
    """
    output = run_program(project, "node", "--expose-gc", "-e", program, HOLDFAST_ENDPOINTS=endpoint)
    assert re.fullmatch(r"the lock .* was dropped without a release.* null\n", output)


async def test_secured_cluster_accepts_token_and_certificate_only(
    project, run_program, new_cluster, tmp_path
):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    for file, name in (
        ("node.pem", "127.0.0.1"),
        ("worker.pem", "worker.example"),
        ("earlier.pem", "unknown.example"),
    ):
        (tmp_path / file).touch(0o600)
        authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(tmp_path / file)
    (tmp_path / "token").write_text(f"{TOKEN}\n")
    tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    async with new_cluster(nodes=1, settings=SECURED, tls=tls) as cluster:
        output = await asyncio.to_thread(
            run_program, tmp_path, "node", project / "secured.mjs", cluster.endpoints
        )
    assert json.loads(output) == {
        "token": True,
        "certificate": True,
        "other prefix": "forbidden",
        "no credential": "unauthenticated",
        "unknown authority": "Unreachable",
        "token file": True,
        "certificate file": True,
        "earlier certificate": "unauthenticated",
        "renewed certificate": True,
        "stream with a token": [True, "forbidden"],
        "stream with a certificate": [True, "forbidden"],
        "stream after a change of certificate": "unauthenticated",
        "half-written authority": True,
        "warnings": 1,
        "blocked event loop": True,
    }
