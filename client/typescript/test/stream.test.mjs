// The stream of a busy client, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { test } from "node:test";
import { buildEntry } from "../dist/connection/stream/entries.js";
import { connect, UnknownOutcome } from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startCluster, startNode } from "./nodes.mjs";
import { sleep, stopTimeFor } from "./time.mjs";

const runCycle = (hf, key = "k") => hf.withLock(key, ({ fence }) => fence);
const isStreamed = (request) => request.url.endsWith("/stream");

async function makeBusy(hf) {
  for (let count = 0; count < 17; count++) await runCycle(hf);
  await sleep(1);
}

/** Return a node, a busy client of it, and a function that says whether the node gets a cycle on a stream. */
async function startBusy(t, script = {}, options = {}) {
  script.greeting ??= {};
  const node = await startNode(t, script);
  const hf = connect(node.url, { ttlMs: 600_000, ...options });
  await makeBusy(hf);
  const usesStream = async () => {
    node.frames.length = 0;
    await runCycle(hf);
    return node.frames.length === 2;
  };
  node.frames.length = 0;
  return { node, hf, usesStream };
}

/** Return a script for acquires that treats those on a stream with `answer`. */
const onStream = (answer) => (body, request) =>
  (isStreamed(request) ? answer : HEALTHY["locks/acquire"])(body, request);

test("a quiet client opens no stream, and a busy one opens one, to the leader only", async (t) => {
  const cluster = await startCluster(t, 2, 3, { greeting: {} });
  const countStreams = () => cluster.nodes.map((each) => each.streams.clients.size);
  const hf = connect(cluster.urls, { ttlMs: 600_000 });
  for (let count = 0; count < 15; count++) await cluster.cycle(hf);
  assert.deepEqual(countStreams(), [0, 0, 0]);
  for (let count = 0; count < 3; count++) await cluster.cycle(hf);
  assert.deepEqual(countStreams(), [0, 0, 1]);

  cluster.leader = 1;
  await cluster.cycle(hf);
  assert.deepEqual(await cluster.cycle(hf), [1]);
  assert.deepEqual(countStreams(), [0, 1, 1]);
});

test("a leader that a stream has named is forgotten once its node leads", async (t) => {
  const cluster = await startCluster(t, 0, 3, { greeting: {} });
  const { hf } = await cluster.hold();
  await makeBusy(hf);
  cluster.nodes[1].script.cluster = () => ({ node: "n1", leader: "n0" });
  cluster.leader = 1;
  await cluster.cycle(hf);
  cluster.leader = 0;
  await sleep(11_000);
  await cluster.cycle(hf);
  assert.equal(cluster.count("cluster")[1], 1);
});

for (const [name, greeting, sizes] of [
  ["share a frame", {}, [20]],
  ["keep to the node's entries per frame", { frame_operations_max: 8 }, [8, 8, 4]],
  ["keep to the node's bytes per frame", { frame_bytes_max: 500 }, [11, 9]],
  ["use plain HTTP beyond the window", { window: 5 }, [5]],
  ["use plain HTTP if they fit no frame", { frame_bytes_max: 40 }, []],
]) {
  test(`concurrent calls ${name}`, async (t) => {
    const { node, hf } = await startBusy(t, { greeting });
    const fences = await Promise.all(range(20, (key) => runCycle(hf, `k${10 + key}`)));
    assert.deepEqual(
      fences,
      range(20, (index) => 18 + index),
    );
    const acquires = node.frames.filter(([[kind]]) => kind === 4);
    assert.deepEqual(
      acquires.map((each) => each.length),
      sizes,
    );
  });
}

test("a request gets no entry if the stream would drop or change a part of it", () => {
  const release = (fields) => buildEntry(1, "locks/release", { session: "s", token: 7, ...fields });
  assert.deepEqual(release({ error: "é😀", later: undefined }), [5, 1, "s", 7, null, "é😀"]);
  for (const fields of [{ later: 1 }, { error: "\ud83d" }, { token: NaN }, { error: [{}] }])
    assert.equal(release(fields), undefined);
});

test("renewals and waiters do not use the stream, and are not held up by it", async (t) => {
  const script = {};
  const { node, hf } = await startBusy(t, script, { ttlMs: 1_500 });
  const lock = await hf.tryLock("held", { waitMs: 1_000 });
  assert.deepEqual(node.frames, []);
  script["locks/acquire"] = onStream(SILENT);
  await runCycle(hf);
  assert.equal(node.received("sessions/renew").length, 2);
  assert.equal(await lock.release(), true);
});

const cutStreams = (node) => node.streams.clients.forEach((each) => each.terminate());
const sendOnStreams = (node, frame) => node.streams.clients.forEach((each) => each.send(frame));
for (const [name, fail] of Object.entries({
  "is cut": cutStreams,
  "is closed by a stopping node": (node) => node.streams.clients.forEach((it) => it.close(1001)),
  "falls silent": SILENT,
  "has a frame that is not msgpack": (node) => sendOnStreams(node, Buffer.of(0xc1)),
  "has a text frame": (node) => sendOnStreams(node, "<html>"),
  "answers an acquire as a release": (node) =>
    sendOnStreams(node, Buffer.of(0x91, 0x92, 5, node.frames[0][0][1])),
  "leads to a node without a leader": () => problem(503, "no_leader"),
  "leads to a node that loses outcomes": () => problem(504, "unknown_outcome"),
})) {
  test(`if a stream ${name}, its calls are repeated under their ids, and a new one follows`, async (t) => {
    const script = {};
    const { node, hf, usesStream } = await startBusy(t, script);
    const [stream] = node.streams.clients;
    const closed = once(stream, "close");
    script["locks/acquire"] = onStream((body) => fail(node) ?? HEALTHY["locks/acquire"](body));
    const startedAt = performance.now();
    assert.deepEqual(await Promise.all(["a", "b"].map((key) => runCycle(hf, key))), [18, 19]);
    assert.equal(performance.now() - startedAt >= 1_000, fail === SILENT);
    const tries = node.received("locks/acquire").slice(17);
    const ids = tries.map((each) => `${each.keys} ${each.request_id}`);
    assert.deepEqual(ids.toSorted(), ["a 18", "a 18", "b 19", "b 19"]);
    await stopTimeFor(closed);

    delete script["locks/acquire"];
    assert.equal(await usesStream(), false);
    await sleep(5_000);
    await makeBusy(hf);
    assert.equal(await usesStream(), true);
  });
}

test("an acquire whose stream is cut has an unknown outcome, and is cancelled", async (t) => {
  const script = {};
  const { node, hf } = await startBusy(t, script, { timeoutMs: 2_000 });
  script["locks/acquire"] = (_, request) =>
    isStreamed(request) ? cutStreams(node) : problem(503, "no_leader");
  const cancelled = once(node.server, "locks/cancel");
  await assert.rejects(hf.tryLock("k"), UnknownOutcome);
  assert.equal((await cancelled)[0].request_id, 18);
});

test("a silent stream is left although each call times out before its hedge", async (t) => {
  const script = {};
  const { hf } = await startBusy(t, script, { timeoutMs: 400 });
  script["locks/acquire"] = onStream(SILENT);
  for (let count = 0; count < 3; count++) await assert.rejects(runCycle(hf), UnknownOutcome);
  assert.equal(await runCycle(hf), 21);
});

test("a stream to a replaced cluster is left, because it lacks each new session", async (t) => {
  const script = {};
  const { hf } = await startBusy(t, script);
  script["locks/acquire"] = onStream(() => problem(404, "no_such_session"));
  assert.equal(await runCycle(hf), 1);
});

test("an aborted acquire is cancelled, and its late grant disturbs no other call", async (t) => {
  const [script, stopping] = [{}, new AbortController()];
  const { node, hf, usesStream } = await startBusy(t, script);
  script["locks/acquire"] = (body) => (stopping.abort(), sleep(10, HEALTHY["locks/acquire"](body)));
  await assert.rejects(hf.tryLock("k", { signal: stopping.signal }), { name: "AbortError" });
  assert.equal(node.received("locks/cancel")[0].request_id, 18);
  assert.equal(await runCycle(hf), 19);
  assert.equal(await usesStream(), true);
});

test("a renewed token is used at once, and the old stream closes after its last response", async (t) => {
  let token = "first";
  const [script, seen] = [{}, []];
  const { node, hf, usesStream } = await startBusy(t, script, { token: () => token });
  const closed = once([...node.streams.clients][0], "close");
  script["locks/acquire"] = (body, request) => {
    seen.push([request.headers.authorization, isStreamed(request)]);
    return sleep(100, HEALTHY["locks/acquire"](body));
  };
  const earlier = runCycle(hf, "earlier");
  await sleep(50);
  token = "second";
  await Promise.all([earlier, runCycle(hf)]);
  await stopTimeFor(closed);
  await sleep(5_000);
  await runCycle(hf);
  await sleep(1);
  assert.equal(await usesStream(), true);
  assert.deepEqual(seen, [
    ["Bearer first", true],
    ["Bearer second", false],
    ["Bearer second", false],
    ["Bearer second", true],
  ]);
});

test("closing the client closes its stream", async (t) => {
  const { node, hf } = await startBusy(t);
  const closed = once([...node.streams.clients][0], "close");
  await hf.close();
  await stopTimeFor(closed);
});

for (const [name, stream] of Object.entries({
  "drops the upgrade": () => problem(426, "upgrade_required"),
  "answers with a page": () => ({ page: "<html>" }),
  "never answers the upgrade": SILENT,
})) {
  test(`a proxy that ${name} delays no call, and is asked once a minute at most`, async (t) => {
    const warnings = watchWarnings(t);
    const node = await startNode(t, { stream });
    const hf = connect(node.url, { ttlMs: 600_000 });
    const startedAt = performance.now();
    await makeBusy(hf);
    await sleep(58_000);
    await makeBusy(hf);
    assert.deepEqual(
      [performance.now() - startedAt, node.received("stream").length, warnings()],
      [58_002, 1, ""],
    );
  });
}

test("a stream of an unknown version gets no request", async (t) => {
  const { usesStream } = await startBusy(t, { greeting: { version: 2 } });
  assert.equal(await usesStream(), false);
});

test("a runtime whose WebSocket throws fails no call", async (t) => {
  t.mock.getter(http, "WebSocket", assert.fail);
  const { usesStream } = await startBusy(t);
  assert.equal(await usesStream(), false);
});
