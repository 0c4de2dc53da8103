// Makes the calls that remote_client.py sends as lines of JSON, and answers each with one line.
//
// Usage: node remote.mjs ENDPOINTS http|stream
//
// Each task of the test has one *caller* here: an `async` function that makes the task's calls in turn. The calls within a
// task's `async with` are made by the work of `withLock`, `withShared` or `withSemaphore`.

import { EventEmitter, on } from "node:events";
import { createInterface } from "node:readline";
import { connect } from "holdfast-locks";
import { Route } from "./node_modules/holdfast-locks/dist/connection/route.js";
import { Stream } from "./node_modules/holdfast-locks/dist/connection/stream/stream.js";

const [endpoints, transport] = process.argv.slice(2);
const WARM_UP_CYCLES_MAX = 10_000;
const [clients, locks, controllers, callers] = [new Map(), new Map(), new Map(), new Map()];

// Only a busy client has a stream, so the test decides that.
Route.prototype.isBusyAt = () => transport === "stream";
let streamedCount = 0;
const { trySend } = Stream.prototype;
Stream.prototype.trySend = function (path, ...rest) {
  const exchange = trySend.call(this, path, ...rest);
  if (exchange && path === "locks/acquire") streamedCount++;
  return exchange;
};

// A call that returns null gives no code, but one that has skipped its wait names it in a warning.
let skippedWait;
process.emitWarning = (warning) => {
  if (/^the wait was skipped/.test(warning)) skippedWait = warning;
};

const answer = (id, fields) => console.log(JSON.stringify({ id, ...fields }));

function describeError({ name, message, code, problem, stack }) {
  return { error: { name, message, code, holders: problem?.holders, stack } };
}

function describeNull() {
  const [, code = "held"] = /\((\w+)\)$/.exec(skippedWait) ?? [];
  const name = code === "deadlock" ? "Deadlock" : "NotAcquired";
  const error = describeError({ name, code, message: skippedWait ?? "null" });
  skippedWait = undefined;
  return error;
}

function describeGrant({ token, keys, fence, limit = null, fenceFor }) {
  const fences = limit ? {} : Object.fromEntries(keys.map((key) => [key, fenceFor(key)]));
  return { token, keys, fence, limit, fences };
}

async function open(settings) {
  const hf = connect(endpoints, settings);
  const before = streamedCount;
  for (let count = 0; transport === "stream" && streamedCount === before; count++) {
    if (count === WARM_UP_CYCLES_MAX) throw new Error("no stream has opened");
    await hf.withLock(`warm-up/${crypto.randomUUID()}`, () => {});
  }
  return hf;
}

/** Make the calls of one task, until the end of the block that the caller is in. Return the id of that last message. */
async function serve(inbox) {
  for (;;) {
    const [{ id, call, client, kind, args, waitMs, lock }] = (await inbox.next()).value;
    if (call === "exit") return id;
    const controller = new AbortController();
    controllers.set(id, controller);
    const options = { waitMs: waitMs ?? Infinity, signal: controller.signal };
    let answerId = id;
    try {
      const hf = await clients.get(client);
      if (call === "enter") {
        const work = async (grant) => {
          answer(id, describeGrant(grant));
          answerId = await serve(inbox);
        };
        await hf[`with${kind}`](...args, work, options);
        answer(answerId, {});
      } else if (call === "acquire") {
        const held = await hf[`try${kind}`](...args, options);
        if (held) locks.set(id, held);
        answer(id, held ? describeGrant(held) : describeNull());
      } else {
        answer(id, { isReleased: await hf.releaseLock(locks.get(lock)) });
      }
    } catch (error) {
      answer(answerId, describeError(error));
    }
  }
}

function deliver(message) {
  if (!callers.has(message.task)) {
    callers.set(message.task, new EventEmitter());
    void serve(on(callers.get(message.task), "message"));
  }
  callers.get(message.task).emit("message", message);
}

for await (const line of createInterface({ input: process.stdin })) {
  const message = JSON.parse(line);
  if (message.call === "connect") clients.set(message.client, open(message.settings));
  else if (message.call === "abort") controllers.get(message.wait).abort();
  else deliver(message);
}
process.exit();
