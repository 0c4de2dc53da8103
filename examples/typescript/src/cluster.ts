// Typed requests to a Holdfast cluster, with retries and failover.

import { setTimeout as sleep } from "node:timers/promises";
import type { components } from "./api.js";

export type Schemas = components["schemas"];

/** The request and response body of each call. */
interface Calls {
  "/v1/sessions": [Schemas["OpenRequest"], Schemas["Session"]];
  "/v1/sessions/renew": [Schemas["SessionRequest"], Schemas["Renewed"]];
  "/v1/sessions/close": [Schemas["SessionRequest"], Schemas["SessionClosed"]];
  "/v1/locks/acquire": [Schemas["AcquireRequest"], Schemas["Grant"]];
  "/v1/locks/release": [Schemas["ReleaseRequest"], Schemas["Released"]];
  "/v1/locks/complete": [Schemas["CompleteRequest"], Schemas["Completed"]];
}

/** Short enough to get past a frozen node before a lease of a few seconds ends. */
const ATTEMPT_TIMEOUT_MS = 1_500;
/** Long enough for several leader elections. */
const RETRY_FOR_MS = 15_000;
const BACKOFF_MS = 50;

/** The cluster refused the request. Branch on `problem.code`. */
export class Refused extends Error {
  constructor(readonly problem: Schemas["Problem"]) {
    super(`${problem.code}: ${problem.detail}`);
  }
}

export class Cluster {
  private preferred = 0;

  constructor(private readonly endpoints: string[]) {}

  /**
   * Send the same body to one node after another until the outcome is definite.
   * `sentAt` is the start of the successful attempt. After any error but `Refused`, the outcome is unknown.
   */
  async post<Path extends keyof Calls>(path: Path, body: Calls[Path][0], waitMs = 0) {
    const giveUpAt = performance.now() + waitMs + RETRY_FOR_MS;
    let cause: unknown;
    for (let node = this.preferred; performance.now() < giveUpAt; node = (node + 1) % this.endpoints.length) {
      const sentAt = performance.now();
      let problem: Schemas["Problem"] | undefined;
      try {
        const response = await fetch(this.endpoints[node] + path, {
          method: "POST",
          headers: { "Content-Type": "application/json" },
          body: JSON.stringify(body),
          signal: AbortSignal.timeout(waitMs + ATTEMPT_TIMEOUT_MS),
        });
        const data = await response.json();
        if (response.ok) {
          this.preferred = node;
          return { data: data as Calls[Path][1], sentAt };
        }
        cause = problem = data as Schemas["Problem"];
      } catch (error) {
        cause = error;
      }
      if (problem && problem.status < 500 && problem.retry_after_ms === undefined) throw new Refused(problem);
      await sleep((problem?.retry_after_ms ?? BACKOFF_MS) + Math.random() * BACKOFF_MS);
    }
    throw new Error(`no definite response to ${path}; the request may have taken effect`, { cause });
  }
}
