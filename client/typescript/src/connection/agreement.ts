// The check that a client's endpoints lead to one cluster. Two clusters would each grant the same lock.
//
// Every acquire needs a session, so each new session is checked before its first acquire. The node that has opened it names its
// members. For the usual list, these are all the endpoints. Any other endpoint may be an alias, a proxy or a node of another
// cluster, and is asked to renew the session. Only the session's own cluster can do that, whatever the names.
// If the opener is no member itself, as through a tunnel, the members' addresses may mean other machines here, so all are asked.
//
// An endpoint that does not answer is no evidence, and stays *unconfirmed*. It is asked again after a later renewal, and a session
// that opens there must be at the cluster that the client has used so far.
//
// The rules follow the Python client (client/holdfast/locks/sessions/endpoint_check.py).

import { Unsuitable } from "../errors.js";
import type * as wire from "../wire.js";
import { now } from "./clock.js";
import type { Ending } from "./exchange.js";
import type { Nodes } from "./nodes.js";
import { type ClusterStatus, toBaseUrl } from "./route.js";

/** The longest time of a check: enough for new connections with TLS. A silent endpoint delays the first session by this. */
const ANSWER_MS = 2_000;
/** The time of a check whose opening has used up the client's timeout. With none, no endpoint could object. */
const ANSWER_MS_MIN = 250;
/** The shortest time between two questions of a process to an unconfirmed endpoint. */
const RECHECK_MS = 10_000;

export interface OpenedSession {
  id: string;
  /** The node that has opened the session. */
  node: number;
  /** The cluster id in its response. It has none if the cluster is blocked as a replacement, or takes the client for a stray. */
  clusterId: string | undefined;
  /** Whether another try may have opened the session too, perhaps at another cluster. */
  mayBeElsewhere: boolean;
}

interface Limit {
  giveUpAt: number;
  isBackground: boolean;
}

/** What a process has learned about one list of endpoints. Its clients may have the list in different orders, so it keeps URLs. */
export class Agreement {
  /** The endpoints that have led to the client's cluster. */
  #confirmed = new Set<string>();
  /** Two endpoints that have led to different clusters. An outage of one of them does not clear this. */
  #conflict: [string, string] | undefined;
  #askedAt = -Infinity;

  /**
   * Throw `Unsuitable` if the endpoints lead to two clusters.
   *
   * `knownId` is the id of the cluster used so far. The check takes at most half of `leftMs`, the rest of the client's timeout.
   */
  async requireOneCluster(
    nodes: Nodes,
    session: OpenedSession,
    knownId: string | undefined,
    leftMs: number,
  ): Promise<void> {
    if (nodes.count === 1) return;
    const opener = nodes.urls[session.node] as string;
    const [earlier] = this.#confirmed;
    // Without an id, only the address shows that this is the same cluster.
    const isKnownCluster =
      session.clusterId === knownId && (knownId ? earlier : this.#confirmed.has(opener));
    const mayBeUnconfirmed = session.mayBeElsewhere && !this.#isComplete(nodes);
    if (isKnownCluster && !mayBeUnconfirmed && !this.#conflict) {
      this.#confirmed.add(opener);
      return;
    }

    const checkMs = Math.min(ANSWER_MS, Math.max(leftMs / 2, ANSWER_MS_MIN));
    const limit = { giveUpAt: now() + checkMs, isBackground: false };
    // The members get half of the time, so that a proxy that ignores this request cannot prevent the questions.
    const members = await readMembers(nodes, session.node, now() + checkMs / 2);
    const trusted = members.has(opener)
      ? members.intersection(new Set(nodes.urls))
      : new Set([opener]);
    const { agreeing, differing } = await this.#askOthers(nodes, trusted, session, limit);
    const hasLeftCluster = knownId !== undefined && session.clusterId !== knownId;
    if (differing) this.#conflict = [opener, differing];
    // A cluster that was restored or replaced would answer at an address of the earlier one.
    else if (hasLeftCluster && earlier && agreeing.isDisjointFrom(this.#confirmed))
      this.#conflict = [earlier, opener];
    else if (this.#conflict?.every((each) => agreeing.has(each))) this.#conflict = undefined;
    if (this.#conflict) {
      throw new Unsuitable(
        `the endpoints ${this.#conflict.join(" and ")} lead to different clusters, so two workers could hold the same lock; give every worker the endpoints of one cluster. \`holdfast doctor\` shows which belong together`,
      );
    }
    // Nothing links the earlier endpoints to this cluster, so they are asked again.
    if (!knownId && agreeing.isDisjointFrom(this.#confirmed)) this.#confirmed = new Set();
    this.#confirmed = this.#confirmed.union(agreeing);
  }

  /** Ask the unconfirmed endpoints again if that is due. Return false if the session must give way to a new one. */
  async recheck(nodes: Nodes, session: OpenedSession): Promise<boolean> {
    if (this.#conflict) return false;
    const isDue = this.#confirmed.size > 0 && now() >= this.#askedAt + RECHECK_MS;
    if (!isDue || this.#isComplete(nodes)) return true;
    const limit = { giveUpAt: now() + ANSWER_MS, isBackground: true };
    const { agreeing, differing } = await this.#askOthers(nodes, this.#confirmed, session, limit);
    this.#confirmed = this.#confirmed.union(agreeing);
    if (differing) this.#conflict = [nodes.urls[session.node] as string, differing];
    return !this.#conflict;
  }

  #isComplete(nodes: Nodes): boolean {
    return nodes.urls.every((url) => this.#confirmed.has(url));
  }

  /** Ask the endpoints that are not `trusted`. Return those that are trusted or share the session's cluster, and one that does not. */
  async #askOthers(
    nodes: Nodes,
    trusted: Set<string>,
    session: OpenedSession,
    limit: Limit,
  ): Promise<{ agreeing: Set<string>; differing: string | undefined }> {
    this.#askedAt = now();
    const agreeing = new Set(trusted);
    let differing: string | undefined;
    const questions = nodes.urls.map(async (url, node) => {
      if (trusted.has(url)) return;
      const agrees = await sharesCluster(nodes, node, session, limit);
      if (agrees) agreeing.add(url);
      else if (agrees === false) differing ??= url;
    });
    await Promise.all(questions);
    return { agreeing, differing };
  }
}

/** Return whether `node` leads to the cluster of `session`, or undefined without evidence. */
async function sharesCluster(
  nodes: Nodes,
  node: number,
  session: OpenedSession,
  limit: Limit,
): Promise<boolean | undefined> {
  const lease = await renew(nodes, node, session, limit);
  if (!lease) return lease;
  // A hedge may have opened the session at both clusters, so the ids must be equal too.
  if (lease.cluster_id !== session.clusterId) {
    // A blocked cluster tells its id to an opening that names it, but to no renewal. So compare two renewals.
    const own = await renew(nodes, session.node, session, limit);
    if (!own) return undefined;
    if (lease.cluster_id !== own.cluster_id) return false;
  }
  return !lease.cluster_id && session.mayBeElsewhere ? undefined : true;
}

/** Return the renewed lease, false if the node's cluster lacks the session, or undefined for any other outcome. */
async function renew(
  nodes: Nodes,
  node: number,
  { id }: OpenedSession,
  limit: Limit,
): Promise<wire.Lease | false | undefined> {
  const { data, problem } = await ask(nodes, node, "sessions/renew", { session: id }, limit);
  if (problem?.code === "no_such_session") return false;
  const lease = data as wire.Lease | undefined;
  return typeof lease?.remaining_ms === "number" ? lease : undefined;
}

/** Return the members' URLs. If they cannot be read, as through a strict proxy, return none, so that all are asked. */
async function readMembers(nodes: Nodes, node: number, giveUpAt: number): Promise<Set<string>> {
  const { data } = await ask(nodes, node, "cluster", undefined, { giveUpAt, isBackground: false });
  const members = (data as ClusterStatus | undefined)?.nodes;
  return new Set(
    (Array.isArray(members) ? members : []).flatMap(({ http }) =>
      http && URL.canParse(http) ? [toBaseUrl(new URL(http))] : [],
    ),
  );
}

/** Make one exchange with `node`, which ends by `giveUpAt`. */
function ask(
  nodes: Nodes,
  node: number,
  path: string,
  body: object | undefined,
  { giveUpAt, isBackground }: Limit,
): Promise<Ending> {
  return new Promise((resolve) => {
    const exchange = nodes.send(node, path, body, isBackground, (ending) => {
      clearTimeout(timer);
      resolve(ending);
    });
    const giveUp = () => {
      exchange.cancel();
      resolve({ error: new Error("no response in time") });
    };
    const timer = setTimeout(giveUp, Math.max(giveUpAt - now(), 0));
    if (isBackground) timer.unref();
  });
}
