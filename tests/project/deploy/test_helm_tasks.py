"""The chart's backups and the hooks that guard an upgrade."""

from __future__ import annotations

import asyncio
import os
import runpy
import sys
from pathlib import Path

import pytest
from test_helm import CHART, EVERYTHING, GIVEN, _helm, rendered, rendered_files  # noqa: F401 - fixtures

from holdfast_coordinator.config import INSECURE

OPEN = {**GIVEN, "settings": {"insecure": INSECURE}}
roll_pods = runpy.run_path(str(CHART / "hooks" / "roll_pods.py"))["roll_pods"]


async def run_job(job, endpoints, folder, **environ):
    """Run a rendered Job's container here, with `folder` as its backup volume, and return its exit code and errors."""
    (container,) = job["spec"]["template"]["spec"]["containers"]
    words = [*container.get("command", ["holdfast"]), *container["args"]]
    given = {each["name"]: each["value"] for each in container["env"]}
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    process = await asyncio.create_subprocess_exec(
        *(each.replace("/backups", str(folder)).replace("$$", "$") for each in words),
        env=given | {"HOLDFAST_ENDPOINTS": endpoints, "PATH": path} | environ,
        stderr=asyncio.subprocess.PIPE,
    )
    _, errors = await process.communicate()
    return process.returncode, errors.decode()


async def test_rendered_jobs_back_up_real_nodes_and_keep_a_pod_for_each(new_cluster, tmp_path):
    pipe = 'cat > "/backups/uploaded-$$-$HOLDFAST_BACKUP_NAME"'
    objects = rendered({**OPEN, "backup": {"pipe": pipe}})
    backup = objects["CronJob/locks-holdfast-backup"]["spec"]["jobTemplate"]
    (check,) = (each for name, each in objects.items() if "-voters-" in name)
    pods = check["spec"]["template"]["spec"]["containers"][0]["args"]
    assert pods == [f"locks-holdfast-{number}" for number in range(3)]
    async with new_cluster(nodes=1) as cluster:
        place = (cluster.endpoints, tmp_path)
        assert (await run_job(backup, *place))[0] == 0
        (kept,), (uploaded,) = tmp_path.glob("holdfast-*"), tmp_path.glob("uploaded-[0-9]*")
        assert kept.read_bytes() == uploaded.read_bytes()

        code, errors = await run_job(check, *place)
        assert (code, "no pod for the members n1" in errors) == (1, True)
        pods[:] = cluster.names
        assert await run_job(check, *place, SHRINKS="true") == (0, "")
        await cluster.stop()
        assert (await run_job(check, *place))[0] == 0
        assert (await run_job(check, *place, SHRINKS="true"))[0] == 1


@pytest.mark.parametrize(
    ("values", "backs_up"),
    [
        (OPEN, True),
        (EVERYTHING, True),
        (GIVEN, False),
        ({**GIVEN, "members": {"tokenKey": "without-rights"}}, False),
        ({**OPEN, "backup": {"enabled": False}}, False),
    ],
)
def test_release_keeps_backups_beyond_its_uninstall_or_warns(values, backs_up):
    files = rendered_files(values)
    assert ("NO BACKUPS" in files["holdfast/templates/NOTES.txt"]) != backs_up
    assert ("helm.sh/resource-policy: keep" in files["holdfast/templates/backups.yaml"]) == backs_up


class Pods:
    """A model of three outdated pods. `failures` names the pod that goes down when another is replaced."""

    def __init__(self, down, failures):
        self.down, self.failures, self.replaced = set(down), failures, ""

    def call(self, method, group, path, body=None):
        if path == "statefulsets/n":
            status = {"observedGeneration": 2, "updateRevision": "new"}
            metadata = {"name": "n", "generation": 2}
            return {"metadata": metadata, "spec": {"replicas": 3}, "status": status}
        pod = path.removeprefix("pods/n-")
        if method == "DELETE":
            self.replaced += pod
            self.down = (self.down - {pod}) | set(self.failures.get(pod, ""))
        labels = {"controller-revision-hash": "new" if pod in self.replaced else "old"}
        ready = {"type": "Ready", "status": str(pod not in self.down)}
        return {"metadata": {"uid": pod, "labels": labels}, "status": {"conditions": [ready]}}


@pytest.mark.parametrize(
    ("down", "failures", "replaced"),
    [
        ("", {}, "210"),
        ("0", {}, "021"),
        ("0", {"0": "0"}, "0"),
        ("", {"2": "2"}, "2"),
        ("", {"2": "0", "0": "0"}, "20"),
        ("01", {}, ""),
    ],
)
def test_rollout_never_stops_a_pod_while_another_is_down(down, failures, replaced):
    pods = Pods(down, failures)
    failure = roll_pods("n", pods.call, lambda seconds: None)
    assert (pods.replaced, failure is None) == (replaced, len(replaced) == 3)
