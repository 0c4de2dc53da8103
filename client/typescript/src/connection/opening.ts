// The requests that open a session.
//
// A client remembers the id of the cluster that it has used (known.ts), and *names* it when it opens a session, with its
// *silence*: the time since it last heard from that cluster. Another cluster at the same address thus learns that it lacks
// records of finished work, and refuses `once` and `payment`. Older nodes reject these fields, so they are dropped one by one.

import type * as wire from "../wire.js";
import type { KnownCluster } from "./known.js";
import type { Response } from "./request.js";
import type { Transport } from "./transport.js";

interface Opening {
  response: Response<wire.Lease>;
  /** The cluster that the last request has named. */
  namedCluster: string | undefined;
  /** Whether the request took longer than `transitMs`, and so may have understated the silence. */
  isLate: boolean;
  /** Whether this is another cluster than the known one, and too old to refuse `once` and `payment` itself. */
  isForeign: boolean;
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
  if (!namedCluster)
    return { response: await send({}), namedCluster, isLate: false, isForeign: false };

  const silenceMs = known.measureSilenceMs() + transitMs;
  let response = await send({ cluster_id: namedCluster, silence_ms: silenceMs });
  const isLate = !response.problem && silenceMs < known.measureSilenceMs();
  if (isNodeTooOld(response)) response = await send({ cluster_id: namedCluster });
  if (!isNodeTooOld(response)) return { response, namedCluster, isLate, isForeign: false };

  // The node is too old even for the id, so the client must judge this cluster itself.
  const listed = await transport.post<wire.Periods>("verification", () => undefined, options);
  const isAccepted = listed.data?.periods.some(showsRestoreOrConsent);
  response = await send({});
  if (isAccepted && response.data && !response.data.cluster_id) known.forget();
  const isForeign = response.data?.cluster_id !== known.id;
  return { response, namedCluster: undefined, isLate, isForeign };
}

function isNodeTooOld({ problem }: Response<unknown>): boolean {
  return problem?.code === "bad_request" || problem?.code === "conflict";
}

/** A period of verification on all keys shows a restore or an operator's consent, unless `holdfast found` has started it. */
function showsRestoreOrConsent(period: wire.Periods["periods"][number]): boolean {
  return period.prefix === "" && period.operator !== "holdfast found";
}
