// The heartbeats from which `holdfast doctor` tells when a pass of `reconcile` last covered each key template.
//
// A heartbeat is a session without locks, whose owner names the template. Its age is the used part of its lease, by the
// cluster's clock. The date only names the session, so that all reconcilers of a template share one each day.
// While a handler falls behind, a second session with a short lease reports its backlog in the same way.
//
// docs/reference/once-protocol.md specifies both sessions.

import { createHash } from "node:crypto";
import { now } from "../connection/clock.js";
import { errorFromProblem, HoldfastError, warn } from "../errors.js";
import type { Template } from "../template.js";
import type { Transport } from "../connection/transport.js";
import { DAY_MS, isSessionGone, type Problem } from "../wire.js";

const OWNER_BYTES_MAX = 256;
/** A restore may end a session early, and the id of an ended session is refused. */
const SESSION_IDS_MAX = 4;
/** The shorter leases are for a cluster with a lower `ttl_ms_max`. */
const HEARTBEAT_TTLS_MS = [DAY_MS, 3_600_000, 60_000];
const REPEAT_MS = 30_000;
const BACKLOG_TTL_MS = 2 * REPEAT_MS;

const failingTransports = new WeakSet<Transport>();

/** Return a function that writes the heartbeats of one reconciler if they are due. It warns once of a failure, and does not throw it. */
export function createHeartbeatWriter(
  transport: Transport,
  handlers: { definition: { key: Template }; backlog?: string }[],
): () => Promise<void> {
  let dueAt = 0;
  return async () => {
    if (now() < dueAt) return;
    dueAt = now() + REPEAT_MS;
    try {
      for (const { definition, backlog } of handlers) {
        const owner = buildOwner(definition.key);
        await writeSession(transport, owner, HEARTBEAT_TTLS_MS);
        const id = createHash("sha256").update(owner).digest("hex").slice(0, 16);
        if (backlog)
          await writeSession(transport, `holdfast backlog: ${id} ${backlog}`, [BACKLOG_TTL_MS]);
      }
      failingTransports.delete(transport);
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error;
      if (!failingTransports.has(transport))
        warn(
          `reconcile could not write its heartbeat, so holdfast doctor may report it as stopped: ${error.message}`,
        );
      failingTransports.add(transport);
    }
  };
}

function buildOwner(template: Template): string {
  const owner = Buffer.from(`holdfast reconcile: ${template.text.replace(/\{.*?\}/g, "{}")}`);
  if (owner.length <= OWNER_BYTES_MAX) return owner.toString();
  return `${owner.toString("utf8", 0, OWNER_BYTES_MAX - 2).replace(/[{\uFFFD]$/, "")}{}`;
}

/** Renew or open a session with the first of `ttlsMs` that the cluster allows. */
async function writeSession(transport: Transport, owner: string, ttlsMs: number[]): Promise<void> {
  let problem: Problem | undefined;
  for (const ttlMs of ttlsMs) {
    problem = await renewOrOpen(transport, owner, ttlMs);
    if (problem?.field !== "ttl_ms") break;
  }
  if (problem) throw errorFromProblem(problem, "its session was refused");
}

/** Return the last refusal, or undefined if the session is open. */
async function renewOrOpen(
  transport: Transport,
  owner: string,
  ttlMs: number,
): Promise<Problem | undefined> {
  let problem: Problem | undefined;
  for (let number = 0; number < SESSION_IDS_MAX; number++) {
    const name = `${owner} ${ttlMs} ${Math.floor(Date.now() / ttlMs)} ${number}`;
    const session = createHash("sha256").update(name).digest("hex");
    ({ problem } = await transport.post("sessions/renew", () => ({ session })));
    if (isSessionGone(problem))
      ({ problem } = await transport.post("sessions", () => ({ session, ttl_ms: ttlMs, owner })));
    if (!isSessionGone(problem)) break;
  }
  return problem;
}
