// An *exchange* is one try of a request (call.ts) at one node, with its response. A *plain* one is an HTTP request, which has
// a connection to itself. Others share a stream (stream/stream.ts).

import type { ClientRequest, IncomingMessage } from "node:http";
import type { Socket } from "node:net";
import { TLSSocket } from "node:tls";
import type { Problem } from "../wire.js";
import { now } from "./clock.js";
import type { Entrant, HandshakeLimit } from "./handshakes.js";
import { LEADER_HEADER } from "./route.js";

/** The time within which a healthy node responds. By default, a request then also goes to the next node, as a hedge. */
export const PROMPT_RESPONSE_MS = 1_000;
/** The time after which an unused connection is closed. */
export const IDLE_SOCKET_MS = 5_000;
/** Above a page of closed keys with their kept arguments. */
const RESPONSE_BYTES_MAX = 64 * 2 ** 20;

/** How an exchange has ended: with a success, a refusal, or no valid response. */
export type Ending = { data?: unknown; problem?: Problem; error?: Error };

export interface Exchange {
  readonly node: number;
  /** Whether requests began at this node when the exchange was made. */
  readonly wasPreferred: boolean;
  /** The time at which the exchange was made, and so before any wait for a connection. */
  readonly sentAt: number;
  /** Whether a connection was made, so that the node may have got the request. */
  readonly isSent: boolean;
  /** The leader's URL, if the node has named it. */
  leaderHint: string | undefined;
  /** Give the exchange up. */
  cancel(): void;
}

/** What a plain exchange sends, and who learns how it ends. */
interface Errand {
  /** Returns the request, whose body has not been written yet. */
  createRequest: () => ClientRequest;
  body: string | undefined;
  /** A background exchange does not keep the process alive. */
  isBackground: boolean;
  /** This is called later, and perhaps more than once. */
  end: (ending: Ending) => void;
}

export class PlainExchange implements Exchange, Entrant {
  readonly sentAt = now();
  isSent = false;
  leaderHint: string | undefined;
  #request: ClientRequest | undefined;
  #hasStarted = false;

  constructor(
    readonly node: number,
    readonly wasPreferred: boolean,
    private readonly errand: Errand,
    private readonly handshakes: HandshakeLimit | undefined,
  ) {}

  /** Send the request as soon as the limit on handshakes allows it. This throws if Node.js refuses to build the request. */
  start(): void {
    if (this.handshakes) this.handshakes.enter(this);
    else this.begin();
    this.#hasStarted = true;
  }

  /** Give the exchange up, with its connection or its handshake. */
  cancel(): void {
    this.#request?.destroy();
    this.handshakes?.leave(this);
  }

  begin(): boolean {
    let request: ClientRequest;
    try {
      request = this.errand.createRequest();
    } catch (error) {
      if (!this.#hasStarted) throw error;
      // After a wait, the caller is another exchange's listener, where the error would end the process.
      this.fail(error as Error);
      return false;
    }
    this.#request = request;
    request.on("error", (error) => {
      this.handshakes?.recordFailure(this, error);
      this.errand.end({ error });
    });
    request.on("socket", (socket) => this.#watchSocket(socket));
    request.on("response", (response) => this.#read(response));
    request.end(this.errand.body);
    return !request.reusedSocket;
  }

  fail(error: Error): void {
    if (this.#request) this.#request.destroy(error);
    else this.errand.end({ error });
  }

  #watchSocket(socket: Socket): void {
    if (this.errand.isBackground) socket.unref();
    const event = socket instanceof TLSSocket ? "secureConnect" : "connect";
    if (socket.connecting) socket.once(event, () => this.#recordConnection());
    else this.#recordConnection();
  }

  #recordConnection(): void {
    this.isSent = true;
    this.handshakes?.recordConnection(this);
  }

  #read(response: IncomingMessage): void {
    const { end } = this.errand;
    this.leaderHint = response.headers[LEADER_HEADER] as string | undefined;
    const chunks: Buffer[] = [];
    let size = 0;
    response.on("error", (error) => end({ error }));
    response.on("data", (chunk: Buffer) => {
      if ((size += chunk.length) <= RESPONSE_BYTES_MAX) chunks.push(chunk);
      else this.fail(new Error("the response is too large"));
    });
    response.on("end", () => end(parseResponse(response.statusCode ?? 0, chunks)));
  }
}

/** Parse a node's response. Anything else, such as a proxy's error page, leaves the outcome unknown. */
function parseResponse(status: number, chunks: Buffer[]): Ending {
  const body = chunks.length === 1 ? (chunks[0] as Buffer) : Buffer.concat(chunks);
  try {
    const data = JSON.parse(body.toString());
    if (status >= 200 && status < 300 && typeof data === "object" && data) return { data };
    if (isProblem(data)) return { problem: data };
    return { error: new Error(describeForeignResponse(status)) };
  } catch (cause) {
    return { error: new Error(describeForeignResponse(status), { cause }) };
  }
}

export function isProblem(data: unknown): data is Problem {
  const type = (data as { type?: unknown } | null | undefined)?.type;
  return typeof type === "string" && type.startsWith("urn:holdfast:problem:");
}

function describeForeignResponse(status: number): string {
  return `the response with status ${status} is not from Holdfast`;
}
