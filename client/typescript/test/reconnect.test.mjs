// The connections that a client opens when nodes fail or are slow, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { Agent } from "node:http";
import { createConnection } from "node:net";
import { test } from "node:test";
import { MessagePort } from "node:worker_threads";
import { range } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startCluster } from "./nodes.mjs";
import { block, restNewestRequest, sleep } from "./time.mjs";

const NEVER_MS = 600_000;

/**
 * Count the handshakes with each node from now on. One takes `delayMs(node)`, by way of a fake resolver.
 *
 * Each returned function gives a number for each node. `peak` is the most that were pending at once.
 */
function watchHandshakes(t, cluster, delayMs = () => 0) {
  const [sockets, peaks] = range(2, () => cluster.nodes.map(() => []));
  const countPending = (node) => sockets[node].filter((each) => each.connecting).length;
  t.mock.method(Agent.prototype, "createConnection", (options) => {
    const node = cluster.urls.findIndex((each) => each.endsWith(`:${options.port}`));
    if (node === -1) return createConnection(options); // a client of an earlier test
    const rest = restNewestRequest(sleep(delayMs(node)));
    const lookup = (_host, _options, found) => rest.then(() => found(null, "127.0.0.1", 4));
    const socket = createConnection({ ...options, host: "node.invalid", family: 4, lookup });
    sockets[node].push(socket);
    peaks[node].push(countPending(node));
    return socket;
  });
  return {
    begun: () => sockets.map((each) => each.length),
    pending: () => sockets.map((_, node) => countPending(node)),
    peak: () => peaks.map((each) => Math.max(0, ...each)),
  };
}

/** Return a function that counts how often the standby thread would have renewed by now, if its timers were virtual. */
function watchStandby(t) {
  let [dueAt, renewals] = [Infinity, 0];
  const isDue = () => Number(performance.now() >= dueAt);
  t.mock.method(MessagePort.prototype, "postMessage", ({ afterMs = Infinity }) => {
    renewals += isDue();
    dueAt = performance.now() + afterMs;
  });
  return () => renewals + isDue();
}

/** Let all nodes refuse renewals for `ms`, as during an election. */
async function holdElection(cluster, ms) {
  const renew = cluster.nodes[0].script["sessions/renew"];
  for (const { script } of cluster.nodes)
    script["sessions/renew"] = () => problem(503, "no_leader");
  await sleep(ms);
  for (const { script } of cluster.nodes) script["sessions/renew"] = renew;
}

test("a holder connects once to each surviving node, however long the election takes", async (t) => {
  const cluster = await startCluster(t, 0);
  const countStandbyRenewals = watchStandby(t);
  const { lock } = await cluster.hold();
  const handshakes = watchHandshakes(t, cluster);
  cluster.nodes[0].stop();
  await holdElection(cluster, 7_000);
  await sleep(10_000);
  assert.deepEqual([handshakes.begun().slice(1), countStandbyRenewals()], [[1, 1], 0]);
  assert.equal(await lock.release(), true);
});

test("the standby thread renews once if the event loop blocks during a slow renewal", async (t) => {
  const cluster = await startCluster(t, 0);
  const countStandbyRenewals = watchStandby(t);
  await cluster.hold();
  void holdElection(cluster, NEVER_MS);
  await sleep(6_000);
  assert.equal(countStandbyRenewals(), 0);
  for (let step = 0; step < 3; step++) {
    block(600);
    await sleep(1);
  }
  assert.equal(countStandbyRenewals(), 1);
});

test("hedges wait for a pending handshake, and the one that is no longer needed is abandoned", async (t) => {
  const cluster = await startCluster(t, 0);
  const { lock } = await cluster.hold(3_000);
  const handshakes = watchHandshakes(t, cluster, (node) => (node === 0 ? 0 : 1_500));
  cluster.nodes[0].stop();
  await sleep(2_600);
  assert.deepEqual(
    [handshakes.begun().slice(1), handshakes.pending()],
    [
      [1, 1],
      [0, 0, 0],
    ],
  );
  assert.equal(await lock.release(), true);
});

test("concurrent calls wait for one handshake, and then get a connection each", async (t) => {
  const cluster = await startCluster(t, 1);
  const { hf } = await cluster.hold();
  const handshakes = watchHandshakes(t, cluster, (node) => (node === 0 ? 0 : 400));
  cluster.nodes[0].stop();
  await sleep(1);
  const calls = Promise.all(range(20, (key) => hf.withLock(String(key), () => {})));
  await sleep(300);
  assert.deepEqual(handshakes.begun().slice(1), [1, 0]);
  await calls;
  assert.deepEqual(handshakes.begun().slice(1), [21, 0]); // the last is the stream of a busy client
});

test("calls that wait for a handshake share its failure", async (t) => {
  const cluster = await startCluster(t, 1);
  const { hf } = await cluster.hold();
  const handshakes = watchHandshakes(t, cluster, (node) => (node === 1 ? 100 : 0));
  cluster.nodes[0].script["locks/acquire"] = () => problem(503, "no_leader");
  cluster.nodes[1].stop();
  await Promise.all(range(5, (key) => hf.withLock(String(key), () => {})));
  assert.deepEqual([handshakes.begun()[1], cluster.count("locks/acquire")[2]], [1, 5]);
});

test("a call that waits for the handshake of an aborted call makes its own", async (t) => {
  const cluster = await startCluster(t, 0);
  const { hf } = await cluster.hold();
  cluster.nodes[0].script["locks/acquire"] = (body) =>
    body.keys[0] === "slow" ? sleep(900, problem(409, "held")) : HEALTHY["locks/acquire"](body);
  const occupying = hf.tryLock("slow");
  await sleep(1);
  watchHandshakes(t, cluster, () => 100);
  const stopping = new AbortController();
  const aborted = assert.rejects(hf.tryLock("a", { signal: stopping.signal }));
  const waiting = hf.withLock("b", () => {});
  await sleep(50);
  stopping.abort();
  await Promise.all([occupying, aborted, waiting]);
  const keys = cluster.nodes[0].received("locks/acquire").map((each) => each.keys[0]);
  assert.deepEqual(keys.slice(2), ["b"]);
});

for (const [name, chooseDelayMs] of Object.entries({
  "hang at first": (elapsedMs) => (elapsedMs < 2_000 ? NEVER_MS : 0),
  "always take 5 s": () => 5_000,
})) {
  test(`if handshakes ${name}, calls wait for the first, and still succeed`, async (t) => {
    const cluster = await startCluster(t, 0);
    const { hf } = await cluster.hold(600_000);
    const startedAt = performance.now();
    const handshakes = watchHandshakes(t, cluster, (node) =>
      node === 0 ? 0 : chooseDelayMs(performance.now() - startedAt),
    );
    cluster.nodes[0].stop();
    const calls = range(8, (key) => sleep(key * 500).then(() => hf.tryLock(String(key))));
    await sleep(1_900);
    assert.deepEqual(handshakes.begun().slice(1), [1, 1]);
    for (const lock of await Promise.all(calls)) assert.equal(await lock.release(), true);
  });
}

test("a call that cannot be sent after its wait for a handshake fails, and the process goes on", async (t) => {
  const cluster = await startCluster(t, 0);
  let token = "valid";
  const { hf } = await cluster.hold(600_000, { token: () => token });
  watchHandshakes(t, cluster, () => 100);
  const calls = Promise.allSettled(range(3, (key) => hf.tryLock(String(key))));
  await sleep(50);
  token = "two\nlines";
  assert.deepEqual(
    (await calls).map((each) => each.reason?.code),
    [undefined, undefined, "ERR_INVALID_CHAR"],
  );
});

for (const [name, size] of Object.entries({ "one address": 1, "two addresses": 2 })) {
  test(`behind ${name}, a hedge opens a connection beside a pending handshake`, async (t) => {
    const cluster = await startCluster(t, 0, size);
    const { lock } = await cluster.hold(3_000);
    const delaysMs = range(size, () => NEVER_MS);
    const handshakes = watchHandshakes(t, cluster, () => delaysMs.pop() ?? 0);
    const renew = cluster.nodes[0].script["sessions/renew"];
    const answers = [SILENT];
    cluster.nodes[0].script["sessions/renew"] = () => (answers.pop() ?? renew)();
    await sleep(3_000);
    assert.equal(Math.max(...handshakes.peak()), 2);
    assert.equal(await lock.release(), true);
  });
}

for (const [ttlMs, hedgeAfterMs] of [
  [1_000, 100],
  [3_000, 300],
  [10_000, 1_000],
  [60_000, 4_667],
  [600_000, 10_000],
]) {
  test(`with a TTL of ${ttlMs} ms, a renewal goes on every ${hedgeAfterMs} ms, and passes four silent nodes`, async (t) => {
    const cluster = await startCluster(t, 4, 5);
    const countStandbyRenewals = watchStandby(t);
    const { lock } = await cluster.hold(ttlMs);
    for (const { script } of cluster.nodes.slice(0, 4)) script["sessions/renew"] = SILENT;
    await sleep(ttlMs / 3 + hedgeAfterMs - 5);
    assert.deepEqual(cluster.count("sessions/renew"), [1, 0, 0, 0, 0]);
    await sleep(3 * hedgeAfterMs + 10);
    assert.deepEqual(
      [cluster.count("sessions/renew"), countStandbyRenewals()],
      [[1, 1, 1, 1, 1], 0],
    );
    assert.equal(await lock.release(), true);
  });
}

test("slow renewals do not make a client leave its node", async (t) => {
  const cluster = await startCluster(t, 1);
  const { hf } = await cluster.hold();
  for (const { script } of cluster.nodes)
    script["sessions/renew"] = () => sleep(1_500, { remaining_ms: 10_000 });
  await sleep(9_000);
  assert.deepEqual(await cluster.cycle(hf), [0]);
});
