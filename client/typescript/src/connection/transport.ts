// Requests to a cluster, with retries and failover.
//
// Invariant: a retry repeats the same request, so callers pass only idempotent ones. A request without a definite response
// throws `Unreachable` if no try can have taken effect, and `UnknownOutcome` otherwise.

import * as http from "node:http";
import * as https from "node:https";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { isDeepStrictEqual } from "node:util";
import { UnknownOutcome, Unreachable } from "../errors.js";
import type { Problem } from "../wire.js";
import { Admission } from "./admission.js";
import { now } from "./clock.js";
import { keepLastValue, type TlsOptions } from "./credentials.js";
import { CrowdedKeyBackoff, isKeyCrowded } from "./crowded.js";
import { type Place, RANK } from "./places.js";
import { onAbort, type Signals } from "./signals.js";
import type { Target } from "./standby.js";

/** The time after which a silent node's request also goes to the next node. It doubles each time. */
export const SILENCE_MS = 1_000;
/** Repeats a waiting acquire before its 30 s at the cluster are over, which keeps its place in the queue. */
export const SILENCE_MS_MAX = 10_000;
/** The least time for which open tries outlast a timeout. After a blocked event loop, timers fire before responses are read. */
const READ_MS = 50;
const OPEN_TRIES_MAX = 8;
/** The time after which an unused connection is closed. */
const IDLE_SOCKET_MS = 5_000;
const TLS_READ_INTERVAL_MS = 1_000;
const WHOLE_PEM = /-----END [^-]+-----(?![^]*-----BEGIN )/;
const BACKOFF_MS = 20;
const BACKOFF_MS_MAX = 500;
/** All hedges and retries share a budget of one in this time, so that a slow cluster gets less traffic. */
const REPEAT_INTERVAL_MS = 50;
const REPEAT_BURST = 64;
/** Above a page of closed keys with their kept arguments. */
const RESPONSE_BYTES_MAX = 64 * 2 ** 20;
/** One node may refuse a retry with these although another has accepted the request. */
const NODE_LOCAL_CODES = new Set(["limit_reached", "unauthenticated", "forbidden"]);

export interface PostOptions {
  rank?: number;
  /** Whether the request needs no place, or its caller has one. Waiting for a second place could deadlock. */
  isAdmitted?: boolean;
  /** The place of an admitted request that names keys. The request leaves it while one of them is crowded. */
  place?: Place | undefined;
  /** Only a renewal has `Infinity`. Its repeats are free, and its responses say nothing about admitted requests. */
  timeoutMs?: number;
  /** The time from which an admitted request's timeout counts, such as the end of its caller's wait. */
  timeoutFrom?: number;
  silenceMs?: number;
  /** The first of these to abort ends the request with its reason. */
  signals?: Signals;
  /** A background request does not keep the process alive. */
  isBackground?: boolean;
}

/** A definite response. `mayHaveActed` says whether another try may have taken effect. */
export type Response<T> = { sentAt: number; mayHaveActed: boolean } & (
  { data: T; problem?: undefined } | { data?: undefined; problem: Problem }
);

interface Exchange {
  node: number;
  sentAt: number;
  request: http.ClientRequest;
  isSent: boolean;
}

type Ending = { data?: unknown; problem?: Problem; error?: Error };

export class Transport {
  readonly admission: Admission;
  readonly #endpoints: URL[];
  readonly #token: () => string | undefined;
  readonly #readTls: () => TlsOptions;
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

  constructor(
    endpoints: URL[],
    readonly timeoutMs: number,
    token: () => string | undefined,
    tls: () => TlsOptions,
  ) {
    this.admission = new Admission(timeoutMs);
    this.#endpoints = endpoints;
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
  }

  /** Wait for a place, and send a request. Without a body it is a GET. */
  async post<T>(
    path: string,
    body: () => object | undefined,
    options: PostOptions = {},
  ): Promise<Response<T>> {
    const { rank = RANK.continuing, signals = [], timeoutFrom = now() } = options;
    // An acquire has left its place if its former session ended while its key was crowded.
    if (options.place?.isTaken === false)
      await options.place.retake(signals, RANK.new, timeoutFrom);
    if (options.isAdmitted) return this.#tryNodes(path, body, timeoutFrom, options);
    const { places } = this.admission;
    const place = options.isBackground
      ? await places.takeInBackground(signals, rank)
      : await places.take(signals, rank);
    const responding = this.#tryNodes<T>(path, body, place.timeoutFrom, { ...options, place });
    return responding.finally(() => place.leave());
  }

  /** Try one node after another until a response is definite. Silent tries stay open meanwhile. */
  async #tryNodes<T>(
    path: string,
    body: () => object | undefined,
    timeoutFrom: number,
    options: PostOptions,
  ): Promise<Response<T>> {
    const { signals = [], isBackground = false, timeoutMs = this.timeoutMs } = options;
    const deadline = Math.max(timeoutFrom + timeoutMs, now() + Math.min(timeoutMs, SILENCE_MS));
    const count = this.#endpoints.length;
    const open = new Set<Exchange>();
    const ended: [Exchange, Ending][] = [];
    let { silenceMs = SILENCE_MS } = options;
    let latest: Exchange | undefined;
    let nextTryAt = 0;
    let cutOffAt: number | undefined;
    let failures = 0;
    let mayHaveActed = false;
    let cause: Error | undefined;
    let needsNewConnection = false;
    let resume: (() => void) | undefined;
    const wake = () => resume?.();
    const isUncertain = () => mayHaveActed || [...open].some((each) => each.isSent);

    const abandon = (exchange: Exchange) => {
      mayHaveActed ||= exchange.isSent;
      open.delete(exchange);
      exchange.request.destroy();
    };
    const crowded = new CrowdedKeyBackoff(this.admission, options.place, signals);

    const stopListening = onAbort(signals, wake);
    try {
      for (;;) {
        let crowdedKeyRefusal: Problem | undefined;
        for (const [exchange, { data, problem, error }] of ended.splice(0)) {
          if (!open.delete(exchange)) continue;
          if (!error && (!problem || isDefinite(problem, isUncertain()))) {
            [this.#preferred, this.#hasResponded] = [exchange.node, true];
            if (timeoutMs !== Infinity) this.admission.places.recordResponse();
            const { sentAt } = exchange;
            if (now() < sentAt + SILENCE_MS)
              this.#promptTrySentAt = Math.max(this.#promptTrySentAt, sentAt);
            return { data, problem, sentAt, mayHaveActed: isUncertain() } as Response<T>;
          }
          mayHaveActed ||= problem
            ? problem.status >= 500 && problem.status !== 503
            : exchange.isSent;
          this.#hasResponded ||= problem !== undefined;
          needsNewConnection ||= error !== undefined;
          if (exchange !== latest) continue;
          const reason = error?.message ?? problem?.detail;
          cause = new Error(`${this.#endpoints[exchange.node]?.origin}: ${reason}`, {
            cause: error,
          });
          if (isKeyCrowded(problem)) {
            this.#preferred = exchange.node; // every node would answer the same
            crowdedKeyRefusal = problem;
            continue;
          }
          const backoff = Math.min(
            BACKOFF_MS * 2 ** Math.floor(failures++ / count),
            BACKOFF_MS_MAX,
          );
          nextTryAt = now() + (problem?.retry_after_ms ?? 0) + backoff * Math.random();
        }
        for (const signal of signals) signal?.throwIfAborted();
        if (crowdedKeyRefusal) {
          open.forEach(abandon); // nobody would read their responses, and the retry learns their outcome
          if (!(await crowded.waitForRetry(crowdedKeyRefusal, timeoutFrom, deadline)))
            throw buildFailure(path, mayHaveActed, cause);
          // The retry begins like a first try: at once, at the preferred node, and outside the budget of repeats.
          latest = undefined;
          nextTryAt = 0;
          continue;
        }
        const [oldest] = open;
        let giveUpAt = deadline;
        // To cut off a try that has had no time for its response would turn `Unreachable` into `UnknownOutcome`.
        const silentAt = (oldest?.sentAt ?? 0) + Math.min(this.timeoutMs, SILENCE_MS);
        if (latest && now() >= giveUpAt) cutOffAt ??= Math.max(silentAt, now() + READ_MS);
        if (cutOffAt) [giveUpAt, nextTryAt] = [oldest ? cutOffAt : 0, Infinity];
        const isWrongAddress = failures >= count && !this.#hasResponded && !isUncertain();
        if ((cutOffAt && now() >= giveUpAt) || isWrongAddress) {
          throw buildFailure(path, isUncertain(), cause);
        }
        if (latest && now() >= nextTryAt && timeoutMs !== Infinity && !this.#mayRepeat(latest))
          nextTryAt = now() + REPEAT_INTERVAL_MS * (1 + 2 * Math.random());
        if (now() >= nextTryAt) {
          if (latest && open.has(latest)) {
            silenceMs = Math.min(2 * silenceMs, SILENCE_MS_MAX);
            needsNewConnection = true;
          }
          if (oldest && open.size >= OPEN_TRIES_MAX) abandon(oldest);
          const node = latest ? (latest.node + 1) % count : this.#preferred;
          // Whatever has broken or silenced one connection, such as a balancer's failover, has hit the idle ones too.
          if (needsNewConnection) closeIdleSockets(this.#agents[node]);
          const exchange = this.#send(node, path, body(), isBackground, (ending) => {
            ended.push([exchange, ending]);
            wake();
          });
          open.add((latest = exchange));
          nextTryAt = now() + silenceMs;
        }
        const timer = setTimeout(wake, Math.max(1, Math.min(nextTryAt, giveUpAt) - now()));
        if (isBackground) timer.unref();
        await new Promise<void>((resolve) => (resume = resolve));
        clearTimeout(timer);
      }
    } finally {
      stopListening();
      crowded.leavePermit();
      for (const { request } of open) request.destroy();
    }
  }

  /** Close the idle connections. */
  disconnect(): void {
    this.#agents.forEach(closeIdleSockets);
  }

  /** Return a POST of `path` for each node, as data that another thread can send. */
  listTargets(path: string): Target[] {
    return this.#endpoints.map((url) => ({
      url: url.href,
      options: { ...(this.#tls as https.RequestOptions), ...this.#buildOptions(url, path, "POST") },
    }));
  }

  /** Return whether a try may be repeated now. That is free if a later try has shown that the cluster is not slow. */
  #mayRepeat({ sentAt }: Exchange): boolean {
    if (this.#promptTrySentAt > sentAt || now() >= sentAt + SILENCE_MS_MAX) return true;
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
    this.disconnect();
    const options = { keepAlive: true, timeout: IDLE_SOCKET_MS };
    this.#tls = tls;
    this.#agents = this.#endpoints.map((url) =>
      isTls(url)
        ? new https.Agent({ ...(tls as https.AgentOptions), ...options })
        : new http.Agent(options),
    );
  }

  #buildOptions(url: URL, path: string, method: string) {
    const headers: http.OutgoingHttpHeaders = { "content-type": "application/json" };
    const token = this.#token();
    if (token !== undefined) headers.authorization = `Bearer ${token}`;
    return { method, headers, path: `${url.pathname.replace(/\/$/, "")}/v1/${path}` };
  }

  #send(
    node: number,
    path: string,
    body: object | undefined,
    isBackground: boolean,
    end: (ending: Ending) => void,
  ): Exchange {
    const url = this.#endpoints[node] as URL;
    this.#refreshAgents(node);
    const options: http.RequestOptions = this.#buildOptions(url, path, body ? "POST" : "GET");
    options.agent = this.#agents[node];
    const request = (isTls(url) ? https : http).request(url, options);
    const exchange = { node, sentAt: now(), request, isSent: false };
    request.on("error", (error) => end({ error }));
    request.on("socket", (socket) => {
      if (isBackground) socket.unref();
      if (socket.connecting)
        socket.once(isTls(url) ? "secureConnect" : "connect", () => (exchange.isSent = true));
      else exchange.isSent = true;
    });
    request.on("response", (response) => {
      const chunks: Buffer[] = [];
      let size = 0;
      response.on("error", (error) => end({ error }));
      response.on("data", (chunk: Buffer) => {
        if ((size += chunk.length) <= RESPONSE_BYTES_MAX) chunks.push(chunk);
        else request.destroy(new Error("the response is too large"));
      });
      response.on("end", () => end(parseResponse(response.statusCode ?? 0, Buffer.concat(chunks))));
    });
    request.end(JSON.stringify(body));
    return exchange;
  }
}

function isTls(url: URL): boolean {
  return url.protocol === "https:";
}

function closeIdleSockets(agent: http.Agent | undefined): void {
  for (const socket of Object.values(agent?.freeSockets ?? {}).flat()) socket?.destroy();
}

function isDefinite(problem: Problem, mayHaveActed: boolean): boolean {
  if (mayHaveActed && NODE_LOCAL_CODES.has(problem.code)) return false;
  return problem.status < 500 && problem.retry_after_ms === undefined;
}

/** Parse a node's response. Anything else, such as a proxy's error page, leaves the outcome unknown. */
function parseResponse(status: number, body: Buffer): Ending {
  const message = `the response with status ${status} is not from Holdfast`;
  try {
    const data = JSON.parse(body.toString());
    if (status >= 200 && status < 300 && typeof data === "object" && data) return { data };
    if (data?.type?.startsWith("urn:holdfast:problem:")) return { problem: data };
    return { error: new Error(message) };
  } catch (cause) {
    return { error: new Error(message, { cause }) };
  }
}

function buildFailure(path: string, mayHaveActed: boolean, cause: Error | undefined): Error {
  const reason = cause?.message ?? "no node responded in time";
  return mayHaveActed
    ? new UnknownOutcome(`${path} may or may not have taken effect: ${reason}`, { cause })
    : new Unreachable(`${path} had no effect: ${reason}; check the endpoints and the cluster`, {
        cause,
      });
}
