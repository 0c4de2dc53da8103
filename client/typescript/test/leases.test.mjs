// Leases under a blocked event loop, on the cluster at HOLDFAST_ENDPOINTS.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { connect, LockLost } from "../dist/index.mjs";

const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

test("synchronous steps of over 0.4 of the TTL keep the lock", async () => {
  const hf = connect(undefined, { ttlMs: 3_000 });
  const work = async ({ signal }) => {
    for (let step = 0; step < 4; step++) {
      block(1_300);
      signal.throwIfAborted();
      await turn();
    }
    return "held";
  };
  assert.equal(await hf.withLock(randomUUID(), work), "held");
});

test("an event loop that is blocked beyond the TTL loses its lock, although it reads the signal", async () => {
  const hf = connect(undefined, { ttlMs: 2_000 });
  const work = ({ signal }) => {
    for (let waitedMs = 0; waitedMs < 2_300 && !signal.aborted; waitedMs += 50) block(50);
  };
  await assert.rejects(hf.withLock(randomUUID(), work), LockLost);
});
