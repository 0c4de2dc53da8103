// The requests that open a session, and what their responses show about the identity of the cluster.
//
// A client remembers the id of the cluster that it has used (known.ts), and *names* it when it opens a session, with its
// *silence*: the time since it last heard from that cluster. Another cluster at the same address thus learns that it lacks
// records of finished work. It omits its own id from the response, and refuses `once` and `payment`. The silence decides to whom:
//
// * If both clusters were in use at the same time, this client is a *stray*: it has only reached the wrong one. It alone is refused.
// * Otherwise the new cluster may be a *replacement* of the known one, which has lost its data. Other clients are refused too.
//
// So the silence must never be too short. It includes an allowance for the transit, and a request that takes longer is *late*:
//
//     1. The client last hears from cluster A.
//     2. It sends a request that names A, with a short silence. The request is held up.
//     3. A loses its data. Cluster B starts at its address, and finishes work for other clients.
//     4. The request reaches B. By its silence, A was alive after that work, so B refuses only this client. Others may repeat work.
//     5. The client sees that the request was late, and that the response has no id (`mustOpenAgain`).
//     6. It opens another session, with the true silence and twice the allowance. B now learns that it is a replacement.

import type * as wire from "../wire.js";
import type { KnownCluster } from "./known.js";
import type { Response } from "./request.js";
import type { Transport } from "./transport.js";

/** The time allowed for a request that opens a session to reach the lock table. */
export const TRANSIT_MS = 1_000;

interface Opening {
  response: Response<wire.Lease>;
  /** The cluster that the request has named, if the client knew one. */
  namedCluster: string | undefined;
  /** Whether the request took longer than `transitMs`, and so may have understated the silence. */
  isLate: boolean;
}

/** Ask the cluster to open a session. `transitMs` is the time allowed for the request to arrive. */
export async function requestSession(
  transport: Transport,
  known: KnownCluster,
  body: { session: string; ttl_ms: number; owner: string },
  { timeoutFrom, transitMs }: { timeoutFrom: number | undefined; transitMs: number },
): Promise<Opening> {
  const options = { isAdmitted: true, timeoutFrom };
  const send = (fields: object) =>
    transport.post<wire.Lease>("sessions", () => ({ ...body, ...fields }), options);
  const namedCluster = known.id;
  if (!namedCluster) return { response: await send({}), namedCluster: undefined, isLate: false };

  const silenceMs = known.measureSilenceMs() + transitMs;
  const response = await send({ cluster_id: namedCluster, silence_ms: silenceMs });
  const isLate = !response.problem && silenceMs < known.measureSilenceMs();
  return { response, namedCluster, isLate };
}

/**
 * Return whether the `granted` session must give way to a new one, because a cluster may have it without knowing the client's past.
 *
 * Call this after `known` has learned from the response.
 */
export function mustOpenAgain(opening: Opening, granted: wire.Lease, known: KnownCluster): boolean {
  const mayBeTakenForStray = opening.isLate && !granted.cluster_id;
  if (mayBeTakenForStray) return true;

  // A first opening names no cluster, so none would refuse its session. If the endpoints lead to two clusters, the session must
  // therefore exist only at the one that is known now. Another try may have reached the other, or another opening answered first.
  const hasJustLearnedCluster = opening.namedCluster === undefined && known.id !== undefined;
  const mayExistElsewhere = opening.response.mayHaveActed || granted.cluster_id !== known.id;
  return hasJustLearnedCluster && mayExistElsewhere;
}

/** Return whether the `granted` session is at another cluster than the known one, so that it serves only plain locks. */
export function isAtOtherCluster(opening: Opening, granted: wire.Lease): boolean {
  return opening.namedCluster !== undefined && !granted.cluster_id;
}
