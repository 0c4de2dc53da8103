"""Tests that `helm upgrade` keeps the fields that Kubernetes makes immutable: names, selectors and volume claims."""

from __future__ import annotations

import json
import shutil
import threading
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from deploy_files import KIT, cannot_run

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

try:
    import helm_python as helm
except ImportError:
    helm = None

CHART = KIT / "helm" / "holdfast"
GIVEN = {"secret": {"existingSecret": "s"}, "settings": {"insecure": "yes"}}
SELECTOR = {"app.kubernetes.io/name": "holdfast", "app.kubernetes.io/instance": "locks"}
FIRST_DEFAULTS = """
replicas: 3
image: {repository: holdfast, tag: "", pullPolicy: IfNotPresent}
imagePullSecrets: []
clusterName: ""
clusterDomain: cluster.local
secret: {existingSecret: "", key: cluster-secret}
settings: {}
files: []
storage: {size: 10Gi, className: ""}
resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 2Gi}}
probes: {scheme: HTTP, tcp: false}
spread: {topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule}
nodeSelector: {}
tolerations: []
priorityClassName: ""
monitoring: {podMonitor: false, prometheusRule: false, labels: {}}
networkPolicy: {enabled: true, clients: []}
podAnnotations: {}
"""
"""The values.yaml of the first chart, which `--reuse-values` puts in the place of the present one."""
KINDS = {
    "/api/v1": ("ConfigMap", "Service", "PersistentVolumeClaim"),
    "/apis/apps/v1": ("StatefulSet",),
}
CONFIG_MAP = "/api/v1/namespaces/prod/configmaps/locks-holdfast"
STATEFUL_SET = "/apis/apps/v1/namespaces/prod/statefulsets/locks-holdfast"


@pytest.fixture(autouse=True)
def _helm(external_programs: None) -> None:
    if helm is None:
        cannot_run("Helm's library", "pip install --group deploy")


@contextmanager
def cluster_with(objects: dict[str, dict[str, Any]]) -> Iterator[Any]:
    """Yield Helm's connection to a fake API server, which has `objects` under their paths."""
    responses = objects | {
        path: {
            "kind": "APIResourceList",
            "groupVersion": path.split("/", 2)[2],
            "resources": [
                {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds
            ],
        }
        for path, kinds in KINDS.items()
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found = responses.get(self.path.partition("?")[0])
            self.send_response(404 if found is None else 200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found or {}).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        kubeconfig = {
            "current-context": "fake",
            "contexts": [{"name": "fake", "context": {"cluster": "fake"}}],
            "clusters": [
                {"name": "fake", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
            ],
        }
        try:
            with helm.Config(kubeconfig_content=json.dumps(kubeconfig)) as connection:
                yield connection
        finally:
            server.shutdown()


def claim_templates(size: str, mode: str) -> list[dict[str, Any]]:
    spec = {"accessModes": [mode], "resources": {"requests": {"storage": size}}}
    return [{"metadata": {"name": "data", "labels": SELECTOR}, "spec": spec}]


def release_with(size: str, mode: str) -> dict[str, dict[str, Any]]:
    spec = {"volumeClaimTemplates": claim_templates(size, mode)}
    return {CONFIG_MAP: {"kind": "ConfigMap"}, STATEFUL_SET: {"kind": "StatefulSet", "spec": spec}}


def stateful_set(files: dict[str, str]) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load(files["holdfast/templates/statefulset.yaml"])
    return found


def upgrade(
    objects: dict[str, dict[str, Any]],
    values: dict[str, Any],
    folder: Path = CHART,
    name: str = "locks",
) -> dict[str, Any]:
    with cluster_with(objects) as cluster, helm.Chart.load(str(folder)) as chart:
        return stateful_set(
            cluster.render(chart, values, name=name, namespace="prod", is_upgrade=True)
        )


@pytest.mark.parametrize(
    ("size", "mode"),
    [("10Gi", "ReadWriteOncePod"), ("32Gi", "ReadWriteOnce"), ("100Gi", "ReadWriteOnce")],
)
def test_an_upgrade_keeps_the_immutable_fields(size: str, mode: str) -> None:
    upgraded = upgrade(release_with(size, mode), GIVEN)
    spec = upgraded["spec"]
    assert upgraded["metadata"]["name"] == "locks-holdfast"
    assert (spec["serviceName"], spec["podManagementPolicy"]) == (
        "locks-holdfast-nodes",
        "Parallel",
    )
    assert spec["selector"] == {"matchLabels": SELECTOR}
    assert spec["volumeClaimTemplates"] == claim_templates(size, mode)


def test_upgrade_with_values_of_the_first_chart_version_keeps_the_volume_claims(
    tmp_path: Path,
) -> None:
    folder = shutil.copytree(CHART, tmp_path / "holdfast")
    (folder / "values.yaml").write_text(FIRST_DEFAULTS)
    settings = {"access": {"identities": []}, "http_tls": {"key": "k"}}
    everything = {**GIVEN, "settings": settings, "monitoring": {"podMonitor": True}}
    for values in (GIVEN, everything):
        spec = upgrade(release_with("10Gi", "ReadWriteOncePod"), values, folder)["spec"]
        assert spec["volumeClaimTemplates"] == claim_templates("10Gi", "ReadWriteOncePod")


@pytest.mark.parametrize(
    ("is_upgrade", "size", "mode"),
    [(False, "100Gi", "ReadWriteOnce"), (True, "10Gi", "ReadWriteOncePod")],
)
def test_offline_render_uses_current_volume_defaults_on_install_and_old_ones_on_upgrade(
    is_upgrade: bool, size: str, mode: str
) -> None:
    with helm.Chart.load(str(CHART)) as chart:
        files = chart.render(GIVEN, name="locks", is_upgrade=is_upgrade, is_install=not is_upgrade)
    assert stateful_set(files)["spec"]["volumeClaimTemplates"] == claim_templates(size, mode)


def test_recreated_stateful_set_uses_new_volume_size() -> None:
    """After an operator deletes the nodes' StatefulSet, a Helm upgrade must recreate it with the new volume size.

    This is the documented way to enlarge the volumes.
    """
    values = {**GIVEN, "storage": {"size": "64Gi"}}
    spec = upgrade({CONFIG_MAP: {"kind": "ConfigMap"}}, values)["spec"]
    assert spec["volumeClaimTemplates"] == claim_templates("64Gi", "ReadWriteOnce")


def test_upgrade_keeps_an_existing_resource_name_that_starts_with_a_digit() -> None:
    accepted = {"/api/v1/namespaces/prod/services/1-holdfast": {"kind": "Service"}}
    assert upgrade(accepted, GIVEN, name="1")["metadata"]["name"] == "1-holdfast"
    assert upgrade({}, GIVEN, name="1")["metadata"]["name"] == "hf-1-holdfast"


@pytest.mark.parametrize(
    ("ready", "values", "is_refused"),
    [
        (5, {}, True),
        (4, {}, True),
        (0, {"mode": "stopped"}, True),
        (0, {"mode": "restore"}, True),
        (0, {"mode": "restore", "settings": {"insecure": "yes", "incarnation": 1}}, False),
        (0, {"replicas": 5}, False),
        (3, {}, False),  # the hook asks the nodes
    ],
)
def test_upgrade_that_forgets_two_of_five_nodes_is_refused(
    ready: int, values: dict[str, Any], is_refused: bool
) -> None:
    objects = release_with("100Gi", "ReadWriteOnce")
    objects[CONFIG_MAP]["data"] = {"cluster.yml": "nodes: [a, b, c, d, e]"}
    objects[STATEFUL_SET]["status"] = {"readyReplicas": ready}
    with pytest.raises(helm.HelmError, match="replicas: 5") if is_refused else nullcontext():
        upgrade(objects, GIVEN | values)
