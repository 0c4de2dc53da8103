// The warning for a lost lock, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { connect, LockLost, UnknownOutcome, Unreachable } from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { block, sleep } from "./time.mjs";

const GONE = () => problem(409, "session_expired");
const NO_RENEWAL = /no node has renewed the lease in time$/;

async function start(t, script) {
  await sleep(60_000); // ends the summary of earlier tests' warnings
  const hf = connect((await startNode(t, script)).url);
  return { hf, warnings: watchWarnings(t) };
}

async function blockAndWait(...durationsMs) {
  for (const ms of durationsMs) {
    block(ms);
    await sleep(0);
  }
  await sleep(20_000);
}

for (const [name, script, work, cause] of [
  ["a long block", {}, () => block(15_000), /the event loop was blocked.* for 14000 ms/],
  [
    "several blocks",
    { "sessions/renew": SILENT },
    () => blockAndWait(3_000, 3_000, 3_000),
    /the event loop was blocked/,
  ],
  ["silent nodes", { "sessions/renew": SILENT }, blockAndWait, NO_RENEWAL],
  [
    "silent nodes and a short block",
    { "sessions/renew": SILENT },
    () => blockAndWait(2_000),
    NO_RENEWAL,
  ],
  ["the session's end", { "sessions/renew": GONE }, blockAndWait, /cluster has ended the session/],
  [
    "an operator",
    {
      "sessions/renew": () => ({ remaining_ms: 10_000, forced: [1] }),
      "locks/release": () => problem(409, "not_held"),
    },
    blockAndWait,
    /an operator/,
  ],
  ["an end that only the release finds", { "locks/release": GONE }, () => {}, /session_expired/],
]) {
  test(`a lock that is lost through ${name} warns once, with its key and that cause`, async (t) => {
    const { hf, warnings } = await start(t, script);
    await assert.rejects(
      hf.withLock("k", () => work()),
      LockLost,
    );
    await sleep(20_000);
    assert.match(warnings(), /^the lock 'k' was lost: .*$/);
    assert.match(warnings(), cause);
  });
}

test("a block before the last renewal is not named as the cause", async (t) => {
  const answers = [() => undefined];
  const { hf, warnings } = await start(t, { "sessions/renew": () => (answers.pop() ?? SILENT)() });
  await assert.rejects(
    hf.withLock("k", () => blockAndWait(6_000)),
    LockLost,
  );
  assert.match(warnings(), NO_RENEWAL);
});

test("a lock whose holder never looks at it warns when it is lost", async (t) => {
  const { hf, warnings } = await start(t, { "sessions/renew": SILENT });
  await hf.acquireLock("k");
  await sleep(9_001);
  assert.match(warnings(), /^the lock 'k' was lost: .*$/);
});

test("a once call whose result finds the hold ended warns once", async (t) => {
  const { hf, warnings } = await start(t, { "locks/complete": GONE, "locks/release": GONE });
  await assert.rejects(hf.once("k", () => {})({}), LockLost);
  assert.match(warnings(), /^the lock 'k' was lost: .*$/);
});

test("the loss of a batch is summarized", async (t) => {
  const { hf, warnings } = await start(t);
  await Promise.all(Array.from({ length: 100 }, (_, key) => hf.acquireLock(String(key))));
  await blockAndWait(15_000);
  assert.equal(warnings().split("\n").length, 11);
  assert.match(warnings(), /100 such warnings/);
});

test("a release, a result, a close and the end of an empty session are no loss", async (t) => {
  const { hf, warnings } = await start(t);
  await hf.withLock("k", () => blockAndWait(4_000));
  await hf.once("k", () => {})({});
  await blockAndWait(15_000);
  const lock = await hf.tryLock("k");
  await hf.close();
  await sleep(20_000);
  assert.deepEqual([await lock.release(), warnings()], [true, ""]);
});

test("a grant that arrives after its lease, and is asked for again, is no loss", async (t) => {
  const delaysMs = [15_000];
  const acquire = (body) => (block(delaysMs.pop() ?? 0), HEALTHY["locks/acquire"](body));
  const { hf, warnings } = await start(t, { "locks/acquire": acquire });
  assert.deepEqual([await hf.withLock("k", () => "ran"), warnings()], ["ran", ""]);
});

test("a session that ends before its opening is answered is replaced", async (t) => {
  const answers = [GONE];
  const sessions = (body) => (answers.pop() ?? HEALTHY.sessions)(body);
  const { hf, warnings } = await start(t, { sessions });
  assert.deepEqual([await hf.withLock("k", () => "ran"), warnings()], ["ran", ""]);
});

test("an acquire gives up if every session ends before its opening is answered", async (t) => {
  let openings = 0;
  const sessions = (body) => {
    openings++;
    return GONE(body);
  };
  const { hf } = await start(t, { sessions });
  const expected = { name: "Unreachable", message: /the session ended repeatedly/ };
  await assert.rejects(hf.acquireLock("k", { waitMs: 3_000 }), expected);
  assert.ok(openings < 10, `${openings} openings`);
});

test("a lock that was never requested has no unknown outcome", async (t) => {
  const answers = [GONE];
  const { hf } = await start(t, { sessions: () => (answers.pop() ?? SILENT)() });
  await assert.rejects(hf.acquireLock("k"), Unreachable);
});

test("a session that a repeated opening finds nearly over is renewed in time", async (t) => {
  const { hf, warnings } = await start(t, { sessions: () => ({ remaining_ms: 2_000 }) });
  await hf.withLock("k", () => sleep(20_000));
  assert.equal(warnings(), "");
});

test("a hold that has ended through its own unanswered result is no loss", async (t) => {
  const release = () => ({ ...problem(409, "not_held"), ended: "completed" });
  const { hf, warnings } = await start(t, { "locks/complete": SILENT, "locks/release": release });
  await assert.rejects(hf.once("k", () => {})({}), UnknownOutcome);
  assert.equal(warnings(), "");
});

for (const [finder, script, find] of [
  ["a renewal", { "sessions/renew": GONE }, () => sleep(20_000)],
  ["a timer", { "sessions/renew": SILENT }, () => sleep(20_000)],
  ["another request", {}, (hf) => (block(15_000), hf.withLock("a", () => {}))],
]) {
  test(`a loss that ${finder} finds is reported under no request's store`, async (t) => {
    const [{ hf }, customer, seen] = [await start(t, script), new AsyncLocalStorage(), []];
    const record = () => void seen.push(customer.getStore());
    process.emitWarning.mock.mockImplementation(record);
    await customer.run("alice", () => hf.withLock("a", () => {}));
    const lock = await customer.run("bob", () => hf.tryLock("b"));
    lock.signal.addEventListener("abort", record);
    await customer.run("alice", find, hf);
    assert.deepEqual(seen, [undefined, undefined]);
  });
}

test("renewals, repeated releases and an idle session's close carry no request's store", async (t) => {
  const answers = range(2, () => problem(403, "forbidden"));
  const node = await startNode(t, { "locks/release": () => answers.pop() });
  const [customer, seen] = [new AsyncLocalStorage(), new Set()];
  const hf = connect(node.url, { token: () => (seen.add(customer.getStore()), "token") });
  await customer.run("alice", () => hf.withLock("a", () => {}));
  seen.clear();
  await sleep(20_000);
  assert.deepEqual([[...seen], node.received("sessions/close").length], [[undefined], 1]);
});

/** Hold 1,101 locks. Return them with a function that forces those from `from` to `to`, as the cluster would report it. */
async function holdMany(t) {
  let listed = [];
  const release = ({ token }) => {
    listed = listed.filter((each) => each !== token);
    return notHeld("forced")();
  };
  const node = await startNode(t, {
    "sessions/renew": () => ({ remaining_ms: 10_000, forced: listed }),
    "locks/release": release,
  });
  watchWarnings(t);
  const [hf, locks] = [connect(node.url), []];
  for (const key of range(1_101, String)) locks.push(await hf.tryLock(key));
  const force = (from, to) => {
    listed = [...listed, ...locks.slice(from, to).map((each) => each.token)].slice(-1_000);
  };
  return { node, locks, force, countHeld: () => locks.filter((each) => each.remainingMs()).length };
}

for (const releaseCount of [0, 5]) {
  test(`all holders are told of more forced locks than a renewal lists, after ${releaseCount} releases`, async (t) => {
    const { node, locks, force, countHeld } = await holdMany(t);
    force(0, 1_100);
    for (const lock of locks.slice(500, 500 + releaseCount)) await lock.release();
    await sleep(4_000);
    assert.equal(countHeld(), 0);
    assert.throws(locks[0].throwIfLost, /1000 or more holds/);
    const endings = ["locks/release", "sessions/close"].map((path) => node.received(path).length);
    assert.deepEqual(endings, [releaseCount, 0]);
  });
}

test("a lock outlasts any number of forced ones that the renewals have listed", async (t) => {
  const { force, countHeld } = await holdMany(t);
  force(0, 999);
  await sleep(4_000);
  force(999, 1_100);
  await sleep(20_000);
  assert.equal(countHeld(), 1);
});

const notHeld = (ended) => () => ({ ...problem(409, "not_held"), ended });
const UNKNOWN = () => problem(504, "unknown_outcome");
const FORBIDDEN = () => problem(403, "forbidden");
/** Return a script that gives the answers in turn, and then repeats the last one. */
const inTurn =
  (...answers) =>
  () =>
    (answers.length > 1 ? answers.shift() : answers[0])();
const LOST = /^the lock 'k' was lost: .*$/;
const REFUSED = /^the release of the lock 'k' was refused, .*$/;
const BLOCKS = {
  withLock: (hf, work) => hf.withLock("k", work),
  "await using": async (hf, work) => {
    const lock = await hf.tryLock("k");
    work(lock);
    await lock[Symbol.asyncDispose]();
  },
};

for (const [name, answers, isLoss, warning] of [
  ["forced", [notHeld("forced")], true, LOST],
  ["forced after an unknown outcome", [UNKNOWN, notHeld("forced")], true, LOST],
  ["forced after the lease", [() => (block(15_000), notHeld("forced")())], true, LOST],
  ["not held", [notHeld()], true, LOST],
  ["not held after a try without effect", [() => problem(503, "no_leader"), notHeld()], true, LOST],
  ["not held after an unknown outcome", [UNKNOWN, notHeld()], false, REFUSED],
  ["not held after a silent try", [SILENT, notHeld()], false, REFUSED],
  ["not held in the background", [FORBIDDEN, notHeld()], false, REFUSED],
  ["forced in the background", [FORBIDDEN, notHeld("forced")], false, LOST],
  ["expired after the lease", [() => (block(15_000), notHeld("expired")())], false, REFUSED],
  ["of an ended session after an unknown outcome", [UNKNOWN, GONE], false, REFUSED],
  ["completed", [notHeld("completed")], false, /^$/],
]) {
  for (const [form, runBlock] of Object.entries(BLOCKS)) {
    test(`${form} ${isLoss ? "throws" : "returns"} if its release is refused as ${name}`, async (t) => {
      const { hf, warnings } = await start(t, { "locks/release": inTurn(...answers) });
      let grant;
      const error = await runBlock(hf, (given) => void (grant = given)).catch((each) => each);
      assert.equal(error?.name, isLoss ? "LockLost" : undefined);
      if (isLoss) {
        assert.throws(grant.throwIfLost, (thrown) => thrown === error);
        assert.deepEqual([grant.signal.aborted, grant.signal.reason], [true, error]);
      }
      await sleep(20_000);
      assert.match(warnings(), warning);
    });
  }
}

test("a refused release is a loss although the session has ended while it was in transit", async (t) => {
  const script = { "sessions/renew": GONE, "locks/release": () => sleep(600, notHeld()()) };
  const { hf } = await start(t, script);
  await assert.rejects(
    hf.withLock("k", () => sleep(3_000)),
    LockLost,
  );
});

test("a forced lock leaves the body's error, and makes release and releaseLock return false", async (t) => {
  const { hf } = await start(t, { "locks/release": notHeld("forced") });
  const fail = () => Promise.reject(new RangeError("own"));
  await assert.rejects(hf.withLock("k", fail), RangeError);
  await assert.rejects(hf.once("k", fail)({}), RangeError);
  const lock = await hf.tryLock("k");
  await hf.acquireLock("other");
  assert.deepEqual([await lock.release(), await hf.releaseLock("other")], [false, false]);
});

test("a logger that throws loses no line, and keeps no holder from learning of its loss", async (t) => {
  const { hf } = await start(t, { "sessions/renew": GONE });
  process.emitWarning.mock.mockImplementation(() => assert.fail("the logger is broken"));
  const written = [];
  t.mock.method(process.stderr, "write", (text) => written.push(text));
  const aborted = [];
  for (const key of ["a", "b"])
    (await hf.tryLock(key)).signal.addEventListener("abort", () => aborted.push(key));
  await sleep(4_000);
  assert.deepEqual(aborted, ["a", "b"]);
  assert.match(written.join(""), /the lock 'a' was lost[^]*the lock 'b' was lost/);
});

test("close resends the withdrawal of an aborted wait that no node has acknowledged", async (t) => {
  let isReachable = false;
  const acknowledged = [];
  const cancel = (body) => (isReachable ? void acknowledged.push(body.request_id) : SILENT());
  const node = await startNode(t, { "locks/acquire": SILENT, "locks/cancel": cancel });
  const [hf, stopping] = [connect(node.url), new AbortController()];
  const waiting = hf.tryLock("k", { waitMs: Infinity, signal: stopping.signal });
  await sleep(100);
  stopping.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  await sleep(4_000);
  isReachable = true;
  await hf.close();
  assert.deepEqual([acknowledged, node.received("sessions/close").length], [[1], 1]);
});

test("close waits for the withdrawal of a waiting call even without waitMs, but not for long", async (t) => {
  const node = await startNode(t, { "locks/acquire": SILENT, "locks/cancel": SILENT });
  const hf = connect(node.url);
  const waiting = assert.rejects(hf.tryLock("k", { waitMs: Infinity }), { name: "ClientClosed" });
  await sleep(100);
  const startedAt = performance.now();
  await hf.close({ waitMs: 0 });
  const tookMs = performance.now() - startedAt;
  assert.ok(tookMs >= 2_000 && tookMs < 2_500, `${tookMs} ms`);
  await waiting;
});
