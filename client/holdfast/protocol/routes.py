"""The URL path of each request type, shared by the HTTP client and the HTTP server."""

from __future__ import annotations

from typing import Final

from holdfast.protocol import bodies, requests
from holdfast.wire import API_PREFIX

PATHS: Final[dict[type[requests.Request], str]] = {
    bodies.OpenSessionBody: f"{API_PREFIX}/sessions",
    requests.RenewBody: f"{API_PREFIX}/sessions/renew",
    requests.CloseSessionBody: f"{API_PREFIX}/sessions/close",
    bodies.AcquireBody: f"{API_PREFIX}/locks/acquire",
    bodies.ReleaseBody: f"{API_PREFIX}/locks/release",
    bodies.CompleteBody: f"{API_PREFIX}/locks/complete",
    bodies.CheckpointBody: f"{API_PREFIX}/locks/checkpoint",
    bodies.MarkBody: f"{API_PREFIX}/locks/mark",
    bodies.CancelBody: f"{API_PREFIX}/locks/cancel",
    bodies.ForceReleaseBody: f"{API_PREFIX}/locks/force-release",
    bodies.ResolveClosedKeyBody: f"{API_PREFIX}/locks/resolve",
    bodies.StaleWriteReportBody: f"{API_PREFIX}/locks/late-write",
    bodies.ReadLocksBody: f"{API_PREFIX}/locks/read",
    bodies.ExplainBody: f"{API_PREFIX}/locks/explain",
    bodies.ListClosedKeysBody: f"{API_PREFIX}/closed/read",
    bodies.HistoryBody: f"{API_PREFIX}/history/read",
    bodies.SetVerificationBody: f"{API_PREFIX}/verification",
    requests.ListPeriodsBody: f"{API_PREFIX}/verification",
    bodies.ReadRecordsBody: f"{API_PREFIX}/records/read",
    bodies.ImportRecordsBody: f"{API_PREFIX}/records/import",
    bodies.ChangeMoveBody: f"{API_PREFIX}/move",
    requests.ReadMoveBody: f"{API_PREFIX}/move",
    requests.StatusBody: f"{API_PREFIX}/cluster",
    requests.NodeReportBody: f"{API_PREFIX}/cluster/node",
}
"""URL paths by request type. Every request with fields is a POST, even a read, so that keys stay out of access logs."""
