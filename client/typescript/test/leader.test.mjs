// The move to the leader, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { LeaderTracker } from "../dist/connection/leader.js";
import { connect } from "../dist/index.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

/** Start three nodes, of which `cluster.leader` leads. A test may change that, and each node's `script`. */
async function startCluster(t, leader) {
  const cluster = { leader, nodes: [] };
  for (const index of [0, 1, 2]) {
    const script = {
      hint: () => cluster.leader !== index && cluster.nodes[cluster.leader].url,
      cluster: () => ({ node: `n${index}`, leader: `n${cluster.leader}` }),
    };
    cluster.nodes.push({ ...(await startNode(t, script)), script });
  }
  cluster.urls = cluster.nodes.map((each) => each.url);
  /** Take a lock, let a check of the leader end, and return the nodes that got the acquire. */
  cluster.cycle = async (hf) => {
    const count = () => cluster.nodes.map((each) => each.received("locks/acquire").length);
    const before = count();
    await hf.withLock("k", () => {});
    await sleep(1);
    return count().flatMap((after, index) => (after > before[index] ? [index] : []));
  };
  /** Return a client that has learned what its first call can teach it. */
  cluster.connect = async (urls = cluster.urls) => {
    const hf = connect(urls, { ttlMs: 600_000 });
    await cluster.cycle(hf);
    return hf;
  };
  return cluster;
}

test("the client moves to the leader, and follows a change of leader", async (t) => {
  const cluster = await startCluster(t, 2);
  const hf = await cluster.connect(cluster.urls.map((each) => `${each.toUpperCase()}/`));
  assert.deepEqual(await cluster.cycle(hf), [2]);
  cluster.leader = 1;
  await cluster.cycle(hf);
  assert.deepEqual(await cluster.cycle(hf), [1]);
});

test("a leader that is not among the endpoints, as behind a proxy, gets no request", async (t) => {
  const cluster = await startCluster(t, 2);
  let connections = 0;
  cluster.nodes[2].server.on("connection", () => connections++);
  const hf = await cluster.connect([cluster.urls[0], `${cluster.urls[2]}/behind/a/proxy`]);
  assert.deepEqual([await cluster.cycle(hf), connections], [[0], 0]);
});

for (const hint of ["n2", "http://", "http://a, http://b"]) {
  test(`the invalid hint '${hint}' is ignored`, async (t) => {
    const cluster = await startCluster(t, 2);
    cluster.nodes[0].script.hint = () => hint;
    assert.deepEqual(await cluster.cycle(await cluster.connect()), [0]);
  });
}

for (const [current, hint, expected] of [
  ["https://a", "http://b", []],
  ["https://a", "https://b:443", [2]],
  ["http://a", "https://b", [2]],
]) {
  test(`a hint from ${current} to ${hint} is ${expected.length ? "checked" : "ignored"}`, () => {
    const asked = [];
    const endpoints = [current, "http://b", "https://b"].map((each) => new URL(each));
    const readStatus = (node) => (asked.push(node), { destroy() {} });
    new LeaderTracker(endpoints, { readStatus }).follow(hint, 0);
    assert.deepEqual(asked, expected);
  });
}

for (const [name, answer] of Object.entries({
  "no longer leads": () => ({ node: "n2", leader: "n1" }),
  "knows no leader": () => ({ node: "n2", leader: null }),
  "is no Holdfast node": () => ({}),
  "refuses the credential": () => problem(401, "unauthenticated"),
  "is silent": SILENT,
})) {
  test(`a named leader that ${name} delays no call, and is asked once in ten seconds`, async (t) => {
    const cluster = await startCluster(t, 2);
    const { script, received } = cluster.nodes[2];
    const confirm = script.cluster;
    script.cluster = answer;
    const startedAt = performance.now();
    const hf = await cluster.connect();
    assert.deepEqual(await cluster.cycle(hf), [0]);
    assert.ok(performance.now() - startedAt < 10);
    await sleep(9_000);
    assert.deepEqual([await cluster.cycle(hf), received("cluster").length], [[0], 1]);

    script.cluster = confirm;
    await sleep(1_000);
    await cluster.cycle(hf);
    assert.deepEqual(await cluster.cycle(hf), [2]);
  });
}

test("a named leader that refuses connections fails no call", async (t) => {
  const cluster = await startCluster(t, 2);
  cluster.nodes[2].stop();
  assert.deepEqual(await cluster.cycle(await cluster.connect()), [0]);
});

for (const [name, answer] of Object.entries({
  "fallen silent": SILENT,
  "been overloaded": () => problem(503, "overloaded"),
  "refused for lack of a leader": () => problem(503, "no_leader"),
  "lost an outcome": () => problem(504, "unknown_outcome"),
})) {
  test(`the client returns to a leader that has ${name} only after ten seconds`, async (t) => {
    const cluster = await startCluster(t, 0);
    const hf = await cluster.connect();
    cluster.nodes[0].script["locks/acquire"] = answer;
    assert.deepEqual(await cluster.cycle(hf), [0, 1]);
    delete cluster.nodes[0].script["locks/acquire"];
    await sleep(9_000);
    await cluster.cycle(hf);
    assert.deepEqual(await cluster.cycle(hf), [1]);
    await sleep(1_000);
    await cluster.cycle(hf);
    assert.deepEqual(await cluster.cycle(hf), [0]);
  });
}

test("a node that had no leader during the election is followed as soon as it leads", async (t) => {
  const cluster = await startCluster(t, 0);
  const hf = await cluster.connect();
  cluster.nodes[0].stop();
  cluster.leader = 1;
  const answers = [problem(503, "no_leader")];
  cluster.nodes[1].script["locks/acquire"] = (body) =>
    answers.pop() ?? HEALTHY["locks/acquire"](body);
  assert.deepEqual(await cluster.cycle(hf), [1, 2]);
  assert.deepEqual(await cluster.cycle(hf), [1]);
});

test("a late response of the follower is accepted, and does not bring the client back", async (t) => {
  const cluster = await startCluster(t, 2);
  cluster.nodes[2].script.cluster = () => sleep(100, { node: "n2", leader: "n2" });
  const hf = await cluster.connect();
  cluster.nodes[0].script["locks/acquire"] = (body) => sleep(500, HEALTHY["locks/acquire"](body));
  assert.deepEqual(await cluster.cycle(hf), [0]);
  assert.equal(cluster.nodes[2].received("locks/release").length, 1);
  assert.deepEqual(await cluster.cycle(hf), [2]);
});

test("a long wait for a key is no failure of the leader", async (t) => {
  const cluster = await startCluster(t, 1);
  const hf = await cluster.connect();
  const answers = [SILENT];
  cluster.nodes[1].script["locks/acquire"] = (body) =>
    (answers.pop() ?? HEALTHY["locks/acquire"])(body);
  await hf.withLock("k", () => {}, { waitMs: 60_000 });
  assert.equal(cluster.nodes[2].received("locks/acquire").length, 1);
  await sleep(1);
  assert.deepEqual(await cluster.cycle(hf), [1]);
});
