// Failover and leases, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import {
  connect,
  LockLost,
  Refused,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
} from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { block, IS_STREAM_FORCED, sleep, stopTimeFor } from "./time.mjs";

for (const [name, answer] of Object.entries({
  "a silent node": SILENT,
  "an unknown outcome": () => problem(504, "unknown_outcome"),
  "a node without a leader": () => problem(503, "no_leader"),
  "a proxy's error page": () => ({ status: 404, page: "<html>" }),
})) {
  test(`after ${name} the same acquire goes to the next node`, async (t) => {
    const answers = [answer];
    const script = {
      "locks/acquire": (body) => (answers.pop() ?? HEALTHY["locks/acquire"])(body),
    };
    const [first, second] = [await startNode(t, script), await startNode(t, script)];
    const hf = connect([first.url, second.url]);
    assert.equal(await hf.withLock("k", ({ fence }) => fence), 1);
    assert.deepEqual(second.received("locks/acquire")[0], first.received("locks/acquire")[0]);
    await hf.close();
  });
}

for (const later of [problem(503, "no_leader"), problem(401, "unauthenticated")]) {
  test(`${later.code} after an unknown outcome stays unknown, and the acquire is cancelled`, async (t) => {
    const answers = [problem(504, "unknown_outcome")];
    const node = await startNode(t, { "locks/acquire": () => answers.pop() ?? later });
    const hf = connect(node.url, { timeoutMs: 2_000 });
    const cancelled = once(node.server, "locks/cancel");
    await assert.rejects(hf.acquireLock("k"), UnknownOutcome);
    assert.equal((await cancelled)[0].request_id, 1);
    await hf.close();
  });
}

test("a last try that is open at the timeout gets its response, and no further one begins", async (t) => {
  const node = await startNode(t, { "locks/acquire": () => sleep(900, problem(503, "no_leader")) });
  await assert.rejects(connect(node.url, { timeoutMs: 2_000 }).tryLock("k"), Unreachable);
  assert.equal(node.received("locks/acquire").length, 3);
});

for (const [name, answer, ending] of [
  ["a refusal", () => problem(503, "no_leader"), "Unreachable"],
  ["a grant", HEALTHY["locks/acquire"], "ran"],
]) {
  test(`${name} that arrives while the event loop is blocked beyond the timeout is read`, async (t) => {
    const node = await startNode(t, { "locks/acquire": (body) => (block(3_000), answer(body)) });
    const call = connect(node.url, { timeoutMs: 2_000 }).withLock("k", () => "ran");
    assert.equal(await call.catch((error) => error.name), ending);
  });
}

for (const [name, answers, limitMs] of [
  ["every try", [], 1_600],
  ["the last try", [problem(503, "no_leader")], 2_000],
]) {
  test(`silence after ${name} is an unknown outcome within ${limitMs} ms`, async (t) => {
    const acquire = () => (answers.length > 0 ? sleep(900, answers.pop()) : SILENT());
    const node = await startNode(t, { "locks/acquire": acquire });
    const startedAt = performance.now();
    await assert.rejects(connect(node.url, { timeoutMs: 1_500 }).tryLock("k"), UnknownOutcome);
    const elapsedMs = performance.now() - startedAt;
    assert.ok(elapsedMs >= 1_500 && elapsedMs < limitMs, `${elapsedMs} ms`);
  });
}

test("a cluster that was never reached is Unreachable, and a refusal is Refused", async (t) => {
  const node = await startNode(t, { sessions: () => problem(401, "unauthenticated") });
  await assert.rejects(connect(node.url).acquireLock("k"), Refused);
  node.stop();
  await assert.rejects(connect(node.url, { timeoutMs: 600_000 }).acquireLock("k"), Unreachable);
});

test("without renewals the signal aborts, and the lost session is neither closed nor used again", async (t) => {
  const node = await startNode(t, { "sessions/renew": SILENT });
  const hf = connect(node.url, { ttlMs: 2_000 });
  const work = ({ signal, remainingMs }) => {
    assert.ok(remainingMs() <= 1_800);
    return once(signal, "abort");
  };
  await assert.rejects(hf.withLock("k", work), LockLost);
  await hf.withLock("k", () => {});
  await hf.close();
  const sessions = node.received("locks/acquire").map((each) => each.session);
  assert.notEqual(sessions[0], sessions.at(-1));
  assert.ok(node.received("sessions/close").every((each) => each.session !== sessions[0]));
});

test("a retry takes a new connection, because the idle ones may have fallen silent too", async (t) => {
  const sockets = new Set();
  const acquire = (body, { socket }) => {
    if (body.keys[0] !== "k") sockets.add(socket);
    else if (sockets.has(socket)) return SILENT();
    return HEALTHY["locks/acquire"](body);
  };
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url, { ttlMs: 60_000 });
  await Promise.all(Array.from({ length: 8 }, (_, key) => hf.tryLock(String(key))));
  assert.ok(IS_STREAM_FORCED ? sockets.size === 1 : sockets.size > 4);
  assert.ok(await hf.tryLock("k"));
});

test("an idle session ends, with its connection, and one with a lock does not", async (t) => {
  const node = await startNode(t);
  const [idle, holding] = [0, 1].map(() => connect(node.url, { ttlMs: 3_000 }));
  const lock = await holding.tryLock("held");
  const closed = once(node.server, "connection").then(([socket]) => once(socket, "close"));
  await idle.withLock("k", () => {});
  await sleep(10_000);
  await stopTimeFor(closed);
  const sessions = node.received("locks/acquire").map((each) => each.session);
  assert.deepEqual(
    node.received("sessions/close").map((each) => each.session),
    sessions.slice(1),
  );
  assert.equal(await lock.release(), true);
  assert.equal(await idle.withLock("k", () => "again"), "again");
});

test("a token that cannot be read, or is empty, leaves the earlier one in use", async (t) => {
  const tokens = [];
  const note = (_, { headers }) => void tokens.push(headers.authorization);
  const node = await startNode(t, { "sessions/renew": note });
  let read = () => "first";
  const hf = connect(node.url, { ttlMs: 3_000, token: () => read() });
  await hf.withLock("k", async () => {
    for (read of [assert.fail, () => "", () => "second"]) await once(node.server, "sessions/renew");
  });
  assert.deepEqual([...new Set(tokens)], ["Bearer first", "Bearer second"]);
  await assert.rejects(connect(node.url, { token: assert.fail }).tryLock("k"));
});

function definePayment(node, booked, find = () => null) {
  const options = { find, book: (_, it) => booked.push(it), resendForMs: 86_400_000 };
  return connect(node.url).payment("k", () => ({ status: "paid", reference: "ch_1" }), options);
}

test("past resendForMs, a payment that is not found an hour after its last request is declined", async (t) => {
  const ages = { recovering: 1, doubt_age_ms: 3_600_000, doubt_first_age_ms: 86_400_000 };
  const acquire = (body) => ({ ...HEALTHY["locks/acquire"](body), ...ages });
  const [node, booked] = [await startNode(t, { "locks/acquire": acquire }), []];
  const declined = { status: "declined", reason: "not_found" };
  assert.deepEqual([await definePayment(node, booked)({}), booked], [declined, [declined]]);
});

for (const wasNeverPaid of [true, false])
  test(`a payment that is confirmed after its reversal is booked only if book never got it (${wasNeverPaid})`, async (t) => {
    const warnings = watchWarnings(t);
    const state = { contradicted: ["Reversed", "failed"], unbooked: [], never_paid: wasNeverPaid };
    const note = {
      $holdfast: ["$payment", { ...state, reported: ["Paid", "ch_1"], reported_at_ms: 0 }],
    };
    const doubt = {
      recovering: 1,
      doubt_age_ms: 3_600_000,
      doubt_check_after_ms: 0,
      doubt_note: JSON.stringify(note),
    };
    const acquire = (body) => ({ ...HEALTHY["locks/acquire"](body), ...doubt });
    const [node, booked] = [await startNode(t, { "locks/acquire": acquire }), []];
    const paid = { status: "paid", reference: "ch_1" };
    const { status } = await definePayment(node, booked, () => paid)({});
    assert.deepEqual([status, booked], wasNeverPaid ? ["paid", [paid]] : ["reversed", []]);
    assert.equal(/needs a person/.test(warnings()), !wasNeverPaid);
    assert.equal(node.received("locks/complete").length, Number(wasNeverPaid));
  });

test("an outcome that cannot be recorded is not booked, and is no refusal", async (t) => {
  const script = { "locks/mark": () => problem(429, "limit_reached") };
  const [node, booked] = [await startNode(t, script), []];
  await assert.rejects(definePayment(node, booked)({}), UnknownOutcome);
  assert.deepEqual([booked, node.received("locks/release")[0].outcome], [[], "failed"]);
});

test("a refused release is repeated in the background", async (t) => {
  const answers = [problem(401, "unauthenticated")];
  const node = await startNode(t, { "locks/release": () => answers.pop() });
  const hf = connect(node.url);
  await hf.acquireLock("k");
  assert.equal(await hf.releaseLock("k"), false);
  await once(node.server, "locks/release");
  await hf.close();
});

test("a grant without an idempotency key is given back before the body runs", async (t) => {
  const node = await startNode(t, { "locks/acquire": () => ({ token: 1, keys: ["k"] }) });
  const hf = connect(node.url);
  await assert.rejects(hf.once("k", () => assert.fail())({}), Unsuitable);
  assert.equal(node.received("locks/release")[0].outcome, "unused");
  await hf.close();
});

test("a result that no node accepts is an unknown outcome", async (t) => {
  const node = await startNode(t, { "locks/complete": () => problem(503, "no_leader") });
  const hf = connect(node.url, { timeoutMs: 2_000 });
  await assert.rejects(hf.once("k", () => "charged")({}), UnknownOutcome);
  assert.equal(node.received("locks/release")[0].outcome, "failed");
  await hf.close();
});

test("invalid options are refused with their names", async () => {
  const url = "http://127.0.0.1:1"; // never contacted
  assert.throws(() => connect(url, { ttl: 10 }), /no option 'ttl'/);
  assert.throws(() => connect(url, { ttlMs: 10 }), /ttlMs must be/);
  assert.throws(
    () => connect("postgresql://u:secret@db/x"),
    (error) => !error.message.includes("secret"),
  );
  assert.throws(() => connect(url, { tls: {} }), /https/);
  assert.throws(() => connect(url).once("k", () => {}, { final: [Error] }), /unknown outcomes/);
  assert.throws(() => connect(url).once("k", () => {}, { verify: true }), /recover/);
  await assert.rejects(
    connect(url).withLock([], () => {}),
    TypeError,
  );
  await assert.rejects(connect(url).acquireLock("k", { waitMs: NaN }), RangeError);
  await assert.rejects(connect(url).acquireLock("k", 5), /object of options/);
});

test("a blocked event loop is noticed before any timer fires", async (t) => {
  const hf = connect((await startNode(t)).url, { ttlMs: 1_000 });
  const work = ({ signal, remainingMs }) => {
    assert.equal(signal.aborted, false);
    block(remainingMs() + 5);
    assert.equal(signal.aborted, true);
    assert.throws(() => signal.throwIfAborted(), LockLost);
  };
  await assert.rejects(hf.withLock("k", work), LockLost);
});

test("a long wait does not let a session's stored outcomes grow without limit", async (t) => {
  const acquire = (body) => (body.keys[0] === "busy" ? SILENT() : problem(409, "held"));
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const waiting = assert.rejects(hf.acquireLock("busy", { waitMs: Infinity }), {
    name: "ClientClosed",
  });
  for (let round = 0; round < 22; round++)
    await Promise.all(Array.from({ length: 50 }, () => hf.acquireLock("k")));
  assert.ok(
    node.received("locks/acquire").every((each) => each.request_id - each.settled <= 1_000),
  );
  await hf.close();
  await waiting;
});

for (const [name, waitsMs] of Object.entries({
  alone: [2_000],
  "in a line": range(20, () => 2_000),
  "beside a longer wait": [60_000, 2_000, 0],
  "after a longer wait": [0, 2_000, 60_000],
})) {
  test(`on a node that falls silent, a call ${name} ends within its wait and the timeout`, async (t) => {
    const script = {};
    const hf = connect((await startNode(t, script)).url);
    await hf.withLock("k", () => {});
    for (const path of ["sessions", "sessions/renew", "locks/acquire", "locks/cancel"])
      script[path] = SILENT;
    const startedAt = performance.now();
    const check = async (waitMs) => {
      await assert.rejects(hf.tryLock("k", { waitMs }), { name: /UnknownOutcome|Unreachable/ });
      const tookMs = performance.now() - startedAt;
      assert.ok(tookMs <= waitMs + 15_100, `a wait of ${waitMs} ms took ${tookMs} ms`);
    };
    await Promise.all(waitsMs.map(check));
  });
}
