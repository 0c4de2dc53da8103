// The lease of a reconciler's heartbeat, on a cluster that limits the leases of its sessions.

import assert from "node:assert/strict";
import { test } from "node:test";
import { createHeartbeatWriter } from "../dist/reconcile/heartbeat.js";

const NO_SESSION = { status: 404, code: "no_such_session", detail: "no such session" };
const TOO_LONG = { status: 400, code: "bad_request", field: "ttl_ms", detail: "too long" };

for (const [ttlMsMax, expected] of [
  [86_400_000, 86_400_000],
  [7_200_000, 3_600_000],
  [300_000, 60_000],
]) {
  test(`with ttl_ms_max ${ttlMsMax}, a heartbeat lasts ${expected} ms, beside its backlog report`, async () => {
    const opened = [];
    const post = async (path, buildBody) => {
      if (path === "sessions/renew") return { problem: NO_SESSION };
      const { ttl_ms } = buildBody();
      if (ttl_ms > ttlMsMax) return { problem: TOO_LONG };
      opened.push(ttl_ms);
      return {};
    };
    const handler = { definition: { key: { text: "orders/{id}" } }, backlog: "1 2 3" };
    await createHeartbeatWriter({ post }, [handler])();
    assert.deepEqual(opened, [expected, 60_000]);
  });
}
