// What a whole process leaves behind, in real time: its queued acquires when it ends, and its ended grants while it runs.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { test } from "node:test";
import { promisify } from "node:util";

const PACKAGE = new URL("../dist/index.mjs", import.meta.url);
const FORBIDDEN = { type: "urn:holdfast:problem:forbidden", status: 403, code: "forbidden" };

/** Run `program`, which has the client `hf`, against a node that answers as `script` says, and otherwise with success. */
async function runProgram(t, script, program) {
  const server = createServer(async (request, response) => {
    if (request.method === "GET") return void response.writeHead(404).end();
    const body = await json(request);
    const success = { remaining_ms: 600_000, token: body.request_id };
    const answer = (await script[request.url.slice("/v1/".length)]?.(body)) ?? success;
    response.writeHead(answer.status ?? 200).end(JSON.stringify(answer));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const text = `
    import { connect } from "${PACKAGE}";
    const url = "http://127.0.0.1:${server.address().port}";
    const hf = connect(url, { ttlMs: 600_000 });
    ${program}`;
  const options = ["--expose-gc", "--input-type=module", "--eval", text];
  return (await promisify(execFile)(process.execPath, options, { timeout: 60_000 })).stdout;
}

test("a process that ends after an aborted wait first repeats the withdrawal", async (t) => {
  const answers = [FORBIDDEN, FORBIDDEN, {}];
  const queued = new AbortController();
  const acquire = async ({ keys }) => {
    if (keys[0] === "k") return new Promise(() => queued.abort());
    if (!queued.signal.aborted) await once(queued.signal, "abort");
  };
  const program = `
    const stopping = new AbortController();
    const waiting = hf.tryLock("k", { waitMs: Infinity, signal: stopping.signal });
    await hf.withLock("granted once k is queued", () => {});
    stopping.abort();
    await waiting.catch((error) => console.log(error.name));`;
  const script = { "locks/acquire": acquire, "locks/cancel": () => answers.shift() };
  assert.deepEqual([await runProgram(t, script, program), answers], ["AbortError\n", []]);
});

test("the locks of a collected client stay held", async (t) => {
  const endings = [];
  const end = (body) => void endings.push(body);
  const program = `
    import { setImmediate } from "node:timers/promises";
    const lock = await connect(url).tryLock("a");
    await connect(url).acquireLock("b");
    await setImmediate();
    gc();
    await hf.tryLock("after the collection");
    console.log(lock.signal.aborted);`;
  const output = await runProgram(t, { "locks/release": end, "sessions/close": end }, program);
  assert.deepEqual([output, endings], ["false\n", []]);
});

test("ended grants are freed although each was in an AsyncLocalStorage and had a listener", async (t) => {
  const program = `
    import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
    import { setImmediate } from "node:timers/promises";
    const [current, grants] = [new AsyncLocalStorage(), []];
    for (let round = 0; round < 100; round++) {
      const lock = await hf.tryLock("k");
      current.enterWith(lock);
      lock.signal.addEventListener("abort", AsyncResource.bind(() => current.getStore()));
      grants.push(new WeakRef(lock));
      await lock.release();
    }
    await setImmediate();
    gc();
    console.log(grants.filter((each) => each.deref()).length);`;
  const kept = JSON.parse(await runProgram(t, {}, program));
  assert.ok(kept < 10, `${kept} of 100 grants are still in memory`);
});
