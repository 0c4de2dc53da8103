// The nodes of a cluster as one client sees them: their connections, and what its requests have learned about them.
//
// A busy client opens a stream (stream/stream.ts) to its node, which is a fast path for the first try of a request. Everything
// else is plain HTTP. So no renewal queues behind other requests, and no retry or hedge shares the fate of the try before it.
// An acquire that may wait uses plain HTTP too, because a node withdraws its waiter as soon as that connection closes.

import * as http from "node:http";
import * as https from "node:https";
import type { Socket } from "node:net";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { isDeepStrictEqual } from "node:util";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { keepLastValue, type TlsOptions } from "./credentials.js";
import {
  type Ending,
  type Exchange,
  IDLE_SOCKET_MS,
  PlainExchange,
  PROMPT_RESPONSE_MS,
} from "./exchange.js";
import { HandshakeLimit } from "./handshakes.js";
import { type ClusterStatus, Route, toBaseUrl } from "./route.js";
import type { Target } from "./standby.js";
import { Stream } from "./stream/stream.js";

/**
 * The time between hedges doubles up to this limit.
 *
 * It repeats a waiting acquire before its 30 s at the cluster are over, which keeps its place in the queue.
 */
export const HEDGE_AFTER_MS_MAX = 10_000;
const TLS_READ_INTERVAL_MS = 1_000;
const WHOLE_PEM = /-----END [^-]+-----(?![^]*-----BEGIN )/;
/** All hedges and retries share a budget of one in this time, so that a slow cluster gets less traffic. */
export const REPEAT_INTERVAL_MS = 50;
const REPEAT_BURST = 64;
/**
 * The size of the smallest cluster that survives a failure. Fewer endpoints may be proxies, each with several nodes behind it.
 *
 * A new connection is then the only way past a frozen node, so their handshakes are not limited.
 */
export const CLUSTER_SIZE_MIN = 3;

/** The parts of an endpoint that a request needs. Passing the `URL` itself makes Node.js copy a dozen fields several times. */
interface Address {
  isTls: boolean;
  host: http.RequestOptions["host"];
  port: http.RequestOptions["port"];
  /** The URL's user name, for a proxy. */
  auth: http.RequestOptions["auth"];
  apiPath: string;
}

export class Nodes {
  readonly route: Route;
  /** The endpoints in the form of `toBaseUrl`. */
  readonly urls: readonly string[];
  readonly #endpoints: URL[];
  readonly #addresses: Address[];
  readonly #token: () => string | undefined;
  readonly #readTls: () => TlsOptions;
  /** The limit of each node, or none for endpoints that may be proxies. */
  readonly #handshakes: HandshakeLimit[];
  /** When each node has last responded, be it with a refusal. */
  readonly #respondedAt: number[];
  /** The connections of each node. */
  #agents: http.Agent[] = [];
  /** The latest stream of each node, which may have closed. */
  readonly #streams = new Map<number, Stream>();
  #tls: TlsOptions | undefined;
  #tlsReadAt = -Infinity;
  /** The time up to which the budget of repeats is spent. */
  #repeatsSpentUntil = -Infinity;
  /** When the latest try was sent that has got a prompt response. */
  #promptTrySentAt = -Infinity;

  constructor(endpoints: URL[], token: () => string | undefined, tls: () => TlsOptions) {
    this.#endpoints = endpoints;
    this.urls = endpoints.map(toBaseUrl);
    this.#addresses = endpoints.map(toAddress);
    this.#token = token;
    this.#readTls = keepLastValue("the TLS configuration", () => {
      const given = tls();
      if (this.#tls && isDeepStrictEqual(given, this.#tls)) return this.#tls;
      // Node.js silently skips an authority that is half written.
      for (const text of this.#tls ? [given.ca ?? []].flat() : [])
        if (!WHOLE_PEM.test(Buffer.from(text).toString())) throw new Error("'ca' is cut off");
      // This throws for a new certificate whose key has not been replaced yet.
      if (endpoints.some(isTls)) createSecureContext(given as SecureContextOptions);
      return { ...given };
    });
    this.#refreshAgents();
    this.#respondedAt = endpoints.map(() => -Infinity);
    this.#handshakes = this.#mayBeProxies()
      ? []
      : endpoints.map((_, node) => new HandshakeLimit(() => hasIdleSocket(this.#agents[node])));
    this.route = new Route(endpoints, (node, end) =>
      this.send(node, "cluster", undefined, true, ({ data }) => end(data as ClusterStatus)),
    );
  }

  get count(): number {
    return this.#endpoints.length;
  }

  /** Whether any node has ever responded to this client. */
  get hasResponded(): boolean {
    return this.#respondedAt.some(Number.isFinite);
  }

  describe(node: number): string {
    return (this.#endpoints[node] as URL).origin;
  }

  /** Return whether a handshake with `node` is pending, for which a further exchange would wait. */
  awaitsHandshake(node: number): boolean {
    return this.#handshakes[node]?.isAwaited() ?? false;
  }

  /** Note a response that has not decided its request, such as "no leader". */
  recordIndefiniteResponse({ node }: Exchange): void {
    this.#respondedAt[node] = now();
  }

  recordDefiniteResponse(exchange: Exchange): void {
    const { node, sentAt, wasPreferred, leaderHint } = exchange;
    // A node that becomes the leader does not say so on its streams.
    if (exchange instanceof PlainExchange && !leaderHint) this.#streams.get(node)?.forgetLeader();
    // A response from the node that the client has left meanwhile must not bring it back.
    if (!wasPreferred) this.route.prefer(node);
    if (node === this.route.preferred) this.route.considerMove(leaderHint);
    if (this.route.isBusyAt(node)) this.openStream(node);
    this.#respondedAt[node] = now();
    const isPrompt = now() < sentAt + PROMPT_RESPONSE_MS;
    if (isPrompt) this.#promptTrySentAt = Math.max(this.#promptTrySentAt, sentAt);
  }

  /**
   * Close the idle connections to `node`, because whatever has broken or stalled another connection at `since` may have hit them.
   *
   * A later response clears a node's own address of that doubt. From a proxy, it says nothing about the other connections.
   */
  distrustConnections(node: number, since: number): void {
    const hasRespondedSince = (this.#respondedAt[node] as number) > since;
    if (this.#mayBeProxies() || !hasRespondedSince) closeIdleSockets(this.#agents[node]);
  }

  /** Close the idle connections, and end the check before a move. */
  disconnect(): void {
    this.route.cancelCheck();
    this.#agents.forEach(closeIdleSockets);
    for (const stream of this.#streams.values()) stream.retire();
  }

  /** Return a POST of `path` for each node, as data that another thread can send. */
  listTargets(path: string): Target[] {
    return this.#endpoints.map((url, node) => ({
      url: url.href,
      options: {
        ...(this.#tls as https.RequestOptions),
        ...this.#buildOptions(node, path, "POST"),
      },
    }));
  }

  /** Charge a repeat to the budget, or return false. It is free if a later exchange has shown that the cluster is not slow. */
  tryChargeRepeat({ sentAt }: Exchange): boolean {
    if (this.#promptTrySentAt > sentAt || now() >= sentAt + HEDGE_AFTER_MS_MAX) return true;
    if (this.#repeatsSpentUntil > now()) return false;
    const earliest = now() - REPEAT_BURST * REPEAT_INTERVAL_MS;
    this.#repeatsSpentUntil = Math.max(this.#repeatsSpentUntil, earliest) + REPEAT_INTERVAL_MS;
    return true;
  }

  #mayBeProxies(): boolean {
    return this.count < CLUSTER_SIZE_MIN;
  }

  /** Read the TLS configuration if that is due or a new connection needs it, and leave the connections of an outdated one. */
  #refreshAgents({ willConnect = false } = {}): void {
    if (!willConnect && now() < this.#tlsReadAt + TLS_READ_INTERVAL_MS) return;
    this.#tlsReadAt = this.#endpoints.some(isTls) ? now() : Infinity;
    const tls = this.#readTls();
    if (tls === this.#tls) return;
    this.#agents.forEach(closeIdleSockets);
    const options = { keepAlive: true, timeout: IDLE_SOCKET_MS };
    this.#tls = tls;
    this.#agents = this.#endpoints.map((url) =>
      isTls(url)
        ? new https.Agent({ ...(tls as https.AgentOptions), ...options })
        : new http.Agent(options),
    );
  }

  #buildOptions(
    node: number,
    path: string,
    method: string,
    token = this.#token(),
  ): http.RequestOptions {
    const { host, port, auth, apiPath } = this.#addresses[node] as Address;
    const headers: http.OutgoingHttpHeaders = { "content-type": "application/json" };
    if (token !== undefined) headers.authorization = `Bearer ${token}`;
    const options = { host, port, method, headers, path: apiPath + path };
    return auth ? { ...options, auth } : options;
  }

  /** Begin the first exchange of a request, at the preferred node, and on its stream if possible. `end` is as for `send`. */
  sendFirst(
    path: string,
    body: object | undefined,
    isBackground: boolean,
    end: (ending: Ending) => void,
  ): Exchange {
    const node = this.route.preferred;
    const streamed = body && this.#findStream(node)?.trySend(path, body, end);
    return streamed ?? this.send(node, path, body, isBackground, end);
  }

  /** Return the open stream of `node`. One whose credentials have been renewed is retired instead. */
  #findStream(node: number): Stream | undefined {
    const stream = this.#streams.get(node);
    if (!stream?.isOpen) return undefined;
    this.#refreshAgents();
    const { token, tls } = stream.credentials;
    if (token === this.#token() && tls === this.#tls) return stream;
    stream.retire();
    return undefined;
  }

  /** Return the stream of `node`, and begin to open one if that is due. It takes no connection away from plain requests. */
  openStream(node: number): Stream {
    const latest = this.#streams.get(node);
    if (latest && !latest.isDueForReplacement()) return latest;
    const stream = new Stream(node, { token: this.#token(), tls: this.#tls });
    this.#streams.set(node, stream);
    const createRequest = () => {
      const options = this.#buildOptions(node, "stream", "GET", stream.credentials.token);
      if (!(this.#addresses[node] as Address).isTls)
        return http.request({ ...options, agent: new http.Agent() });
      return https.request({ ...options, agent: new https.Agent(this.#tls as https.AgentOptions) });
    };
    runDetached(() => stream.open(this.describe(node), createRequest));
    return stream;
  }

  /** Begin a plain exchange. `end` is called later, and perhaps more than once. */
  send(
    node: number,
    path: string,
    body: object | undefined,
    isBackground: boolean,
    end: (ending: Ending) => void,
  ): Exchange {
    const createRequest = () => this.#createRequest(node, path, body ? "POST" : "GET");
    const errand = { createRequest, body: JSON.stringify(body), isBackground, end };
    const isPreferred = node === this.route.preferred;
    const exchange = new PlainExchange(node, isPreferred, errand, this.#handshakes[node]);
    exchange.start();
    return exchange;
  }

  #createRequest(node: number, path: string, method: string): http.ClientRequest {
    const agent = this.#agents[node];
    const willConnect = agent instanceof https.Agent && !Object.keys(agent.freeSockets).length;
    this.#refreshAgents({ willConnect });
    const options = this.#buildOptions(node, path, method);
    options.agent = this.#agents[node];
    return ((this.#addresses[node] as Address).isTls ? https : http).request(options);
  }
}

function toAddress(url: URL): Address {
  const { hostname: host, port, auth } = urlToHttpOptions(url);
  const apiPath = `${url.pathname.replace(/\/$/, "")}/v1/`;
  return { isTls: isTls(url), host, port, auth, apiPath };
}

function isTls(url: URL): boolean {
  return url.protocol === "https:";
}

function listIdleSockets(agent: http.Agent | undefined): Socket[] {
  return Object.values(agent?.freeSockets ?? {}).flatMap((sockets) => sockets ?? []);
}

function hasIdleSocket(agent: http.Agent | undefined): boolean {
  return listIdleSockets(agent).some((socket) => !socket.destroyed);
}

function closeIdleSockets(agent: http.Agent | undefined): void {
  for (const socket of listIdleSockets(agent)) socket.destroy();
}
