// The nodes of a cluster as one client sees them: their connections, and what its requests have learned about them.
//
// An *exchange* is one try of a request (call.ts) at one node, with its response.

import * as http from "node:http";
import * as https from "node:https";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { isDeepStrictEqual } from "node:util";
import type { Problem } from "../wire.js";
import { now } from "./clock.js";
import { keepLastValue, type TlsOptions } from "./credentials.js";
import { type ClusterStatus, LEADER_HEADER, LeaderTracker } from "./leader.js";
import type { Target } from "./standby.js";

/** The time within which a healthy node responds. By default, a request then also goes to the next node, as a hedge. */
export const PROMPT_RESPONSE_MS = 1_000;
/**
 * The time between hedges doubles up to this limit.
 *
 * It repeats a waiting acquire before its 30 s at the cluster are over, which keeps its place in the queue.
 */
export const HEDGE_AFTER_MS_MAX = 10_000;
/** The time after which an unused connection is closed. */
const IDLE_SOCKET_MS = 5_000;
const TLS_READ_INTERVAL_MS = 1_000;
const WHOLE_PEM = /-----END [^-]+-----(?![^]*-----BEGIN )/;
/** All hedges and retries share a budget of one in this time, so that a slow cluster gets less traffic. */
export const REPEAT_INTERVAL_MS = 50;
const REPEAT_BURST = 64;
/** Above a page of closed keys with their kept arguments. */
const RESPONSE_BYTES_MAX = 64 * 2 ** 20;

export interface Exchange {
  node: number;
  sentAt: number;
  request: http.ClientRequest;
  /** Whether a connection was made, so that the node may have got the request. */
  isSent: boolean;
  /** Whether requests began at this node when it was sent. */
  wasPreferred: boolean;
  /** The leader's URL, if the response names it. */
  leaderHint: string | undefined;
}

/** How an exchange has ended: with a success, a refusal, or no valid response. */
export type Ending = { data?: unknown; problem?: Problem; error?: Error };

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
  readonly #endpoints: URL[];
  readonly #addresses: Address[];
  readonly #token: () => string | undefined;
  readonly #readTls: () => TlsOptions;
  readonly #leader: LeaderTracker;
  /** The connections of each node. */
  #agents: http.Agent[] = [];
  #tls: TlsOptions | undefined;
  #tlsReadAt = -Infinity;
  #preferred = 0;
  #hasResponded = false;
  /** The time up to which the budget of repeats is spent. */
  #repeatsSpentUntil = -Infinity;
  /** When the latest try was sent that has got a prompt response. */
  #promptTrySentAt = -Infinity;

  constructor(endpoints: URL[], token: () => string | undefined, tls: () => TlsOptions) {
    this.#endpoints = endpoints;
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
    this.#leader = new LeaderTracker(endpoints, {
      readStatus: (node, end) =>
        this.send(node, "cluster", undefined, true, ({ data }) => end(data as ClusterStatus))
          .request,
      moveTo: (node) => this.prefer(node),
    });
  }

  get count(): number {
    return this.#endpoints.length;
  }

  /** The node at which a request begins. */
  get preferred(): number {
    return this.#preferred;
  }

  /** Whether any node has ever responded to this client. */
  get hasResponded(): boolean {
    return this.#hasResponded;
  }

  describe(node: number): string {
    return (this.#endpoints[node] as URL).origin;
  }

  prefer(node: number): void {
    this.#preferred = node;
  }

  /** Note a response that has not decided its request, such as "no leader". */
  recordIndefiniteResponse(): void {
    this.#hasResponded = true;
  }

  /** Note that a node has failed or is slow, so that no hint leads back to it for a while. */
  recordFailure(node: number): void {
    this.#leader.recordFailure(node);
  }

  recordDefiniteResponse({ node, sentAt, wasPreferred, leaderHint }: Exchange): void {
    // A response from the node that the client has left meanwhile must not bring it back.
    if (!wasPreferred) this.#preferred = node;
    if (leaderHint && node === this.#preferred) this.#leader.follow(leaderHint, node);
    this.#hasResponded = true;
    const isPrompt = now() < sentAt + PROMPT_RESPONSE_MS;
    if (isPrompt) this.#promptTrySentAt = Math.max(this.#promptTrySentAt, sentAt);
  }

  /** Close the idle connections to one node. */
  disconnectFrom(node: number): void {
    closeIdleSockets(this.#agents[node]);
  }

  /** Close the idle connections, and end a check of the leader. */
  disconnect(): void {
    this.#leader.cancelCheck();
    this.#agents.forEach(closeIdleSockets);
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

  /** Read the TLS configuration if that is due or `node` needs a new connection, and leave the connections of an outdated one. */
  #refreshAgents(node = 0): void {
    const agent = this.#agents[node];
    const willConnect = agent instanceof https.Agent && !Object.keys(agent.freeSockets).length;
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

  #buildOptions(node: number, path: string, method: string): http.RequestOptions {
    const { host, port, auth, apiPath } = this.#addresses[node] as Address;
    const headers: http.OutgoingHttpHeaders = { "content-type": "application/json" };
    const token = this.#token();
    if (token !== undefined) headers.authorization = `Bearer ${token}`;
    const options = { host, port, method, headers, path: apiPath + path };
    return auth ? { ...options, auth } : options;
  }

  /** Begin an exchange. `end` is called later, and perhaps more than once. */
  send(
    node: number,
    path: string,
    body: object | undefined,
    isBackground: boolean,
    end: (ending: Ending) => void,
  ): Exchange {
    const address = this.#addresses[node] as Address;
    this.#refreshAgents(node);
    const options = this.#buildOptions(node, path, body ? "POST" : "GET");
    options.agent = this.#agents[node];
    const request = (address.isTls ? https : http).request(options);
    const exchange: Exchange = {
      node,
      sentAt: now(),
      request,
      isSent: false,
      wasPreferred: node === this.#preferred,
      leaderHint: undefined,
    };
    request.on("error", (error) => end({ error }));
    request.on("socket", (socket) => {
      if (isBackground) socket.unref();
      if (socket.connecting)
        socket.once(address.isTls ? "secureConnect" : "connect", () => (exchange.isSent = true));
      else exchange.isSent = true;
    });
    request.on("response", (response) => {
      exchange.leaderHint = response.headers[LEADER_HEADER] as string | undefined;
      const chunks: Buffer[] = [];
      let size = 0;
      response.on("error", (error) => end({ error }));
      response.on("data", (chunk: Buffer) => {
        if ((size += chunk.length) <= RESPONSE_BYTES_MAX) chunks.push(chunk);
        else request.destroy(new Error("the response is too large"));
      });
      response.on("end", () => end(parseResponse(response.statusCode ?? 0, chunks)));
    });
    request.end(JSON.stringify(body));
    return exchange;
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

function closeIdleSockets(agent: http.Agent | undefined): void {
  for (const socket of Object.values(agent?.freeSockets ?? {}).flat()) socket?.destroy();
}

/** Parse a node's response. Anything else, such as a proxy's error page, leaves the outcome unknown. */
function parseResponse(status: number, chunks: Buffer[]): Ending {
  const body = chunks.length === 1 ? (chunks[0] as Buffer) : Buffer.concat(chunks);
  try {
    const data = JSON.parse(body.toString());
    if (status >= 200 && status < 300 && typeof data === "object" && data) return { data };
    if (data?.type?.startsWith("urn:holdfast:problem:")) return { problem: data };
    return { error: new Error(describeForeignResponse(status)) };
  } catch (cause) {
    return { error: new Error(describeForeignResponse(status), { cause }) };
  }
}

function describeForeignResponse(status: number): string {
  return `the response with status ${status} is not from Holdfast`;
}
