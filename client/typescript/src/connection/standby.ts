// A thread that renews a lease while the event loop is blocked.
//
// The event loop cannot do that itself: two synchronous steps may run with no timer between them, and the response to a
// renewal waits for a further step. The thread's responses can be read without a turn of the loop.
//
// Invariant: the thread renews once for each time that it is armed, and a session arms it only between two steps of the
// program. So a process that hangs for good still loses its locks.

import type { RequestOptions } from "node:https";
import {
  MessageChannel,
  type MessagePort,
  receiveMessageOnPort,
  Worker,
} from "node:worker_threads";
import { warn } from "../errors.js";
import type { Lease } from "../wire.js";
import { now } from "./clock.js";

/** The thread's program. It is text, because a bundler would not ship a file of its own. It asks all nodes at once. */
const PROGRAM = `
const { workerData: port } = require("node:worker_threads");
const timers = new Map();
function renew({ session, targets, sentAt, timeoutMs }) {
  timers.delete(session);
  for (const { url, options } of targets) {
    const { request } = require(url.startsWith("https:") ? "node:https" : "node:http");
    const signal = AbortSignal.timeout(timeoutMs);
    new Promise((resolve, reject) => {
      const sent = request(url, { ...options, signal, agent: false }, resolve);
      sent.on("error", reject).end(JSON.stringify({ session }));
    })
      .then((response) => require("node:stream/consumers").json(response))
      // The main thread's own renewals report why a node does not answer.
      .then((lease) => port.postMessage({ session, sentAt, lease }), () => {});
  }
}
port.on("message", (order) => {
  clearTimeout(timers.get(order.session));
  if (order.targets) timers.set(order.session, setTimeout(renew, order.afterMs, order));
  else timers.delete(order.session);
});`;

export interface Target {
  url: string;
  options: RequestOptions;
}

export interface StandbyRenewal {
  /** The requests that renew the session, one for each node. */
  targets: Target[];
  dueAt: number;
  timeoutMs: number;
  /** Gets a time that precedes the sending of the renewal, and the response. */
  onRenewed: (sentAt: number, lease: Lease) => void;
}

const listeners = new Map<string, StandbyRenewal["onRenewed"]>();
let thread: MessagePort | undefined;
let hasFailed = false;

/** Renew `session` once at `dueAt`, unless it is armed again or disarmed before. */
export function armStandby(session: string, renewal: StandbyRenewal): void {
  const { targets, dueAt, timeoutMs, onRenewed } = renewal;
  const armedAt = now();
  const afterMs = Math.max(1, Math.ceil(dueAt - armedAt));
  listeners.set(session, onRenewed);
  // A timer may fire up to a millisecond early.
  send({ session, targets, afterMs, timeoutMs, sentAt: armedAt + afterMs - 1 });
}

export function disarmStandby(session: string): void {
  if (listeners.delete(session)) send({ session });
}

/** Pass the thread's responses to their sessions. */
export function collectStandbyRenewals(): void {
  for (;;) {
    const received = thread && receiveMessageOnPort(thread);
    if (!received) return;
    const { session, sentAt, lease } = received.message;
    if (Array.isArray(lease?.forced)) listeners.get(session)?.(sentAt, lease);
  }
}

function send(order: object): void {
  if (hasFailed) return;
  try {
    (thread ??= startThread()).postMessage(order, []);
  } catch (error) {
    giveUp(error);
  }
}

/** Start the one thread of this process. */
function startThread(): MessagePort {
  const { port1, port2 } = new MessageChannel();
  // The application's loaders and preloaded modules must not run there.
  const env = { ...process.env, NODE_OPTIONS: "" };
  const options = { eval: true, execArgv: [], env, workerData: port2, transferList: [port2] };
  new Worker(PROGRAM, options).on("error", giveUp).unref();
  return port1;
}

/** Go on without the thread. The event loop still renews. */
function giveUp(error: unknown): void {
  hasFailed = true;
  warn(`no thread renews leases, so synchronous work can lose a lock sooner: ${error}`);
}
