// Readers and permits whose node fails, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, Deadlock, LockLost } from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { problem, SILENT, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

const grant = ({ request_id, keys, limit }) => ({
  token: 10 + request_id,
  fence: limit ? null : 7,
  keys,
});
const refuse = (queue_length) => ({
  ...problem(409, "held"),
  holders: [{ mode: "shared" }],
  queue_length,
});

/** Return a client whose first acquire is granted, and whose later ones get the answer of `decide`. */
async function start(t, decide, script) {
  watchWarnings(t);
  const acquire = (body) => (node.received("locks/acquire").length === 1 ? grant : decide)(body);
  const node = await startNode(t, { "locks/acquire": acquire, ...script });
  return { hf: connect(node.url), node };
}

for (const [name, limit, acquire] of [
  ["a reader", undefined, (hf) => hf.tryShared("k")],
  ["a permit", 3, (hf) => hf.trySemaphore("k", 3)],
]) {
  test(`${name} is asked for again under one request id, with the same terms`, async (t) => {
    const answers = [SILENT, () => problem(503, "unknown_outcome"), grant];
    const node = await startNode(t, { "locks/acquire": (body) => answers.shift()(body) });
    const lock = await acquire(connect(node.url));
    assert.deepEqual([lock.token, lock.fence], [11, limit ? null : 7]);
    const sent = node.received("locks/acquire").map((it) => [it.request_id, it.mode, it.limit]);
    assert.deepEqual(
      sent,
      range(3, () => [1, "shared", limit]),
    );
  });
}

for (const [name, renew] of Object.entries({
  "a forced release": () => ({ remaining_ms: 10_000, forced: [11] }),
  "the end of the lease": SILENT,
})) {
  test(`${name} reaches every use of a hold, which is released once`, async (t) => {
    const { hf, node } = await start(t, () => refuse(1), { "sessions/renew": renew });
    const reasons = [];
    const listen = ({ signal }) =>
      signal.addEventListener("abort", () => reasons.push(signal.reason));
    const reading = hf.withShared("k", async (outer) => {
      listen(outer);
      const nested = hf.withShared("k", (inner) => (listen(inner), sleep(20_000)));
      await assert.rejects(nested, LockLost);
      assert.equal(await hf.tryShared("k"), null);
    });
    await assert.rejects(reading, LockLost);
    assert.deepEqual(
      reasons.map((each) => each.name),
      ["LockLost", "LockLost"],
    );
    assert.equal(node.received("locks/release").length, renew === SILENT ? 0 : 1);
  });
}

test("the wait of a nested reader outlasts an outage longer than the timeout", async (t) => {
  const recoversAt = performance.now() + 40_000;
  const isDown = () => performance.now() < recoversAt;
  const { hf } = await start(t, (body) => (isDown() ? problem(503, "no_leader") : grant(body)));
  const readAgain = () => hf.withShared("k", ({ token }) => token, { waitMs: 60_000 });
  assert.equal(await hf.withShared("k", readAgain), 12);
});

test("a nested reader that waits for a further key notices a writer that gets ahead", async (t) => {
  let writers = 0;
  const decide = async ({ wait_ms }) => {
    if (wait_ms === 0) return refuse(writers);
    await sleep(wait_ms);
    writers = 1;
    return problem(409, "wait_timeout");
  };
  const read = () => ({ holders: [{ mode: "shared" }], waiters: [{ mode: "exclusive" }] });
  const { hf } = await start(t, decide, { "locks/read": read });
  const readMore = () => hf.withShared(["k", "more"], assert.fail, { waitMs: Infinity });
  await assert.rejects(hf.withShared("k", readMore), Deadlock);
});

test("a refused read is no evidence of a deadlock, so the nested reader waits its time", async (t) => {
  const decide = ({ wait_ms }) =>
    wait_ms ? sleep(wait_ms, problem(409, "wait_timeout")) : refuse(1);
  const { hf } = await start(t, decide, { "locks/read": () => problem(403, "forbidden") });
  const startedAt = performance.now();
  const readMore = () => hf.withShared(["k", "more"], assert.fail, { waitMs: 70_000 });
  await assert.rejects(hf.withShared("k", readMore), { code: "wait_timeout" });
  assert.equal(performance.now() - startedAt, 70_000);
});
