// An *exchange* is one try of a request (call.ts) at one node, with its response.

import type { ClientRequest, IncomingMessage } from "node:http";
import type { Socket } from "node:net";
import { TLSSocket } from "node:tls";
import type { Problem } from "../wire.js";
import { now } from "./clock.js";
import type { Entrant, HandshakeLimit } from "./handshakes.js";
import { LEADER_HEADER } from "./route.js";

/** Above a page of closed keys with their kept arguments. */
const RESPONSE_BYTES_MAX = 64 * 2 ** 20;

/** How an exchange has ended: with a success, a refusal, or no valid response. */
export type Ending = { data?: unknown; problem?: Problem; error?: Error };

/** What an exchange sends, and who learns how it ends. */
interface Errand {
  /** Returns the request, whose body has not been written yet. */
  createRequest: () => ClientRequest;
  body: string | undefined;
  /** A background exchange does not keep the process alive. */
  isBackground: boolean;
  /** This is called later, and perhaps more than once. */
  end: (ending: Ending) => void;
}

export class Exchange implements Entrant {
  /** The time at which the exchange was made, and so before any wait for a connection. */
  readonly sentAt = now();
  /** Whether a connection was made, so that the node may have got the request. */
  isSent = false;
  /** The leader's URL, if the response names it. */
  leaderHint: string | undefined;
  #request: ClientRequest | undefined;
  #hasStarted = false;

  constructor(
    readonly node: number,
    /** Whether requests began at this node when the exchange was made. */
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
    if (data?.type?.startsWith("urn:holdfast:problem:")) return { problem: data };
    return { error: new Error(describeForeignResponse(status)) };
  } catch (cause) {
    return { error: new Error(describeForeignResponse(status), { cause }) };
  }
}

function describeForeignResponse(status: number): string {
  return `the response with status ${status} is not from Holdfast`;
}
