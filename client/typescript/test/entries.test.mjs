// The stream beside plain HTTP, on the cluster at HOLDFAST_ENDPOINTS: the same requests must have the same effects and responses.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { Nodes } from "../dist/connection/nodes.js";
import { post } from "./cluster.mjs";
import { sleep } from "./time.mjs";

/** Make requests of each kind through `send`, and return what the client reads of their responses. */
async function record(send) {
  const [session, transcript, tokens] = [randomUUID(), [], []];
  const [a, b, c] = ["a", "é😀", "c"].map((name) => `${session}/${name}`);
  let requestId = 0;
  const ask = async (path, fields) => {
    const { data, problem, error } = await send(path, { session, ...fields });
    assert.ifError(error);
    transcript.push(problem ?? "success");
    return data;
  };
  const readPrevious = (hold) => hold && { token: hold.token, failed: Boolean(hold.failed) };
  const acquire = (...keys) => acquireWith({}, ...keys);
  const acquireWith = async (terms, ...keys) => {
    const fields = { keys, request_id: ++requestId, wait_ms: 0, settled: requestId - 1, ...terms };
    const grant = await ask("locks/acquire", fields);
    if (!grant) return undefined;
    const holds = keys.length > 1 ? keys.map((key) => grant.previous[key]) : [grant.previous];
    transcript.push({ token: grant.token, keys: grant.keys, holds: holds.map(readPrevious) });
    const fences = keys.map((key) => ({ token: grant.fence?.[key] ?? grant.fence }));
    transcript.push(fences);
    tokens.push(grant.token);
    return grant.token;
  };
  const attempt = async (terms) => {
    const fields = { keys: [c], request_id: ++requestId, attempt: { digest: "d", ...terms } };
    const grant = await post("locks/acquire", { session, ...fields });
    transcript.push({ token: grant.recovering, isPending: grant.doubt_check_after_ms > 0 });
    tokens.push(grant.token);
    return grant.token;
  };

  await acquire(a);
  await post("sessions", { session, ttl_ms: 600_000 });
  let token = await acquire(a);
  await acquire(a);
  await ask("locks/release", { token, outcome: "failed", error: "TypeError" });
  await ask("locks/release", { token: await acquire(a, b) });
  await ask("locks/release", { token: await acquire(b), outcome: "unused" });
  await ask("locks/release", { token: 2 ** 50 });
  await acquire("");
  const reader = { mode: "shared" };
  for (const keys of [[b], [b], [a, b], [b, a]]) await acquireWith(reader, ...keys);
  for (const limit of [2, 2, 2, 3]) await acquireWith({ ...reader, limit }, `${session}/permits`);
  token = await attempt({ recover: true });
  await ask("locks/mark", {
    token,
    mark: "body",
    note: "refused, because the mark is not pending",
  });
  await ask("locks/mark", { token, mark: "pending", check_after_ms: 2 ** 33 });
  await ask("locks/release", { token, outcome: "failed" });
  token = await attempt({ recover: true, lookup: true });
  await ask("locks/complete", { token, result: '"é😀"', retain_ms: 2 ** 31 });
  await acquire(c);

  const text = JSON.stringify(transcript, (name, value) => {
    if (name === "token") return `grant ${tokens.indexOf(value)}`;
    return /_ms$|^session_ref$/.test(name) ? typeof value : value;
  });
  return JSON.parse(text.replaceAll(session, "session"));
}

test("the stream answers as plain HTTP does", async () => {
  const url = new URL(process.env.HOLDFAST_ENDPOINTS.split(",")[0]);
  const connect = () =>
    new Nodes(
      [url],
      () => undefined,
      () => ({}),
    );
  const plain = connect();
  const sendPlain = (path, body) => new Promise((end) => plain.send(0, path, body, false, end));
  // A refusal may retire a stream, so each request has its own.
  const sendOnStream = async (path, body) => {
    const stream = connect().openStream(0);
    await sleep(1);
    const { promise, resolve } = Promise.withResolvers();
    assert.ok(stream.trySend(path, body, resolve), `${path} has no entry`);
    return promise.finally(() => stream.retire());
  };
  assert.deepEqual(await record(sendOnStream), await record(sendPlain));
});
