// Leases under a blocked event loop, on the cluster at HOLDFAST_ENDPOINTS.
//
// The client's clock is virtual, and the lease is too long to end at the cluster. Only the standby thread renews it.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import http from "node:http";
import { test } from "node:test";
import threads from "node:worker_threads";
import { connect, LockLost } from "../dist/index.mjs";
import { block, sleep, stopTimeFor } from "./time.mjs";

const TTL_MS = 600_000;
const STEP_MS = 0.46 * TTL_MS;

/** Run `work` under a lock whose lease is one step old. The standby's timer is real, and is then due at once. */
function runUnderAgedLease(t, work) {
  const { request: sendRequest } = http;
  t.mock.method(http, "request", (options) => {
    const request = sendRequest(options);
    if (options.path === "/v1/sessions/renew") request.end = () => {};
    if (options.path === "/v1/sessions")
      request.on("response", (response) => response.on("end", () => block(STEP_MS)));
    return request;
  });
  const hf = connect(undefined, { ttlMs: TTL_MS, timeoutMs: TTL_MS });
  t.after(() => hf.close());
  // A renewal that is read before the work begins would arm the standby for minutes of real time.
  const { mock } = t.mock.method(threads, "receiveMessageOnPort", () => undefined);
  return stopTimeFor(hf.withLock(randomUUID(), (grant) => (mock.restore(), work(grant))));
}

/** Block the event loop until the standby has renewed the lease. */
function blockUntilRenewed({ remainingMs }) {
  for (let count = 0; remainingMs() < 0.6 * TTL_MS; count++) {
    assert.ok(count < 6_000, "the standby has not renewed the lease");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
  }
}

test("synchronous steps of over 0.4 of the TTL keep the lock", async (t) => {
  const work = async (grant) => {
    for (let step = 0; step < 4; step++) {
      blockUntilRenewed(grant);
      block(STEP_MS);
      grant.signal.throwIfAborted();
      await sleep(0);
    }
    return "held";
  };
  assert.equal(await runUnderAgedLease(t, work), "held");
});

test("an event loop that is blocked beyond the TTL loses its lock, although the standby has renewed it", async (t) => {
  const work = async (grant) => {
    blockUntilRenewed(grant);
    block(STEP_MS);
    await Promise.resolve(); // arms the standby, and lets no timer fire
    blockUntilRenewed(grant);
    block(1.15 * TTL_MS - STEP_MS);
    assert.equal(grant.signal.aborted, true);
  };
  await assert.rejects(runUnderAgedLease(t, work), LockLost);
});
