// Usage: node busy.mjs ENDPOINTS
// Sixteen tasks compete for eight keys, until the client's second stream has been in use. Prints a line whenever a stream opens.

import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";
import { setImmediate } from "node:timers/promises";
import { connect } from "holdfast-locks";

const hf = connect(process.argv[2], { ttlMs: 600_000, timeoutMs: 60_000 });
const [fences, held] = [new Map(), new Set()];
let [streams, cyclesOnLatest] = [0, 0];
subscribe("undici:websocket:open", () => ([streams, cyclesOnLatest] = [streams + 1, 0]));

async function work(key, { fence }) {
  assert.ok(!held.has(key) && fence > (fences.get(key) ?? 0));
  held.add(key);
  fences.set(key, fence);
  await setImmediate();
  held.delete(key);
  if (++cyclesOnLatest === 100 && streams > 0) console.log(`stream ${streams}`);
}

async function compete(key) {
  while (streams < 2 || cyclesOnLatest < 100)
    await hf.withLock(key, (grant) => work(key, grant)).catch((error) => assert.equal(error.name, "NotAcquired"));
}

await Promise.all(Array.from({ length: 16 }, (_, task) => compete(`busy/${task % 8}`)));
// The session is still open, so a grant that no task has got would still block its key.
await hf.withLock([...fences.keys()], () => console.log("all keys are free"));
await hf.close();
