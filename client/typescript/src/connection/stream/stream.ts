// A *stream* is one WebSocket to a node. It sends the requests of one turn of the event loop in one frame.
//
//     opening --- the node's greeting ---> open --- retire() ---> retired: takes no request --- none is awaited ---> closed
//
// A failure closes it in any state, and ends its exchanges without a response. It retires itself once it has been idle, has left
// a request unanswered for too long, or has got a refusal that another connection might not get.
//
// Invariants:
// * No request waits for a stream. One that it cannot take at once goes over plain HTTP.
// * A stream never keeps the process alive. The timer of a request that is awaited does that (request.ts).

import type { ClientRequest } from "node:http";
import type { Socket } from "node:net";
import { now } from "../clock.js";
import { type Ending, type Exchange, IDLE_SOCKET_MS, PROMPT_RESPONSE_MS } from "../exchange.js";
import {
  type Body,
  buildEntry,
  decodeFrame,
  encodeEntry,
  type Entry,
  FRAME_HEADER_BYTES,
  type Greeting,
  joinEntries,
  KIND,
  readResponse,
  VERSION,
} from "./entries.js";
import { openWebSocket, type WebSocket } from "./websocket.js";

/** The least time from the opening of a stream to that of the node's next one. */
const REOPEN_MS = 5_000;
/** The same after a stream that has never opened, as behind a proxy that does not pass WebSockets. */
const REOPEN_AFTER_REFUSAL_MS = 60_000;
/** Behind a proxy, these may mean that the stream leads to a node that is cut off, or to a cluster that has been replaced. */
const RETIRING_CODES = new Set(["no_leader", "unknown_outcome", "no_such_session"]);

/** A request that the node has not answered. */
interface Call {
  readonly entry: Entry;
  readonly exchange: Exchange;
  readonly end: (ending: Ending) => void;
}

export class Stream {
  /** The leader's URL, if the node is known to follow one. */
  #leaderHint: string | undefined;
  readonly #openedAt = now();
  #request: ClientRequest | undefined;
  #socket: Socket | undefined;
  #webSocket: WebSocket | undefined;
  #greeting: Greeting | undefined;
  #isRetired = false;
  #lastCall = 0;
  /** The calls by their numbers, oldest first. A cancelled one stays, because its response is still due. */
  readonly #unanswered = new Map<number, Call>();
  /** The unanswered calls that have not been cancelled. */
  readonly #awaited = new Set<Call>();
  /** The encoded entries of the next frame, and its size. */
  #outbox: Uint8Array[] = [];
  #outboxBytes = FRAME_HEADER_BYTES;

  /** `credentials` are those of the handshake, which apply to the whole stream. */
  constructor(
    private readonly node: number,
    readonly credentials: { token: string | undefined; tls: object | undefined },
  ) {}

  /** Begin the handshake, in the background. A failure only closes the stream, since plain requests report what is wrong. */
  open(origin: string, createRequest: () => ClientRequest): void {
    const fail = (error: Error) => this.#close(error);
    const end = () => fail(new Error("the stream was closed"));
    try {
      this.#request = createRequest().on("error", fail);
      this.#request.on("socket", (socket) => {
        this.#socket = socket.on("error", fail).on("close", end).unref();
        socket.setTimeout(IDLE_SOCKET_MS, () => this.retire());
      });
      this.#webSocket = openWebSocket(origin, this.#request);
      this.#webSocket.addEventListener("close", end);
      this.#webSocket.addEventListener("message", ({ data }) => this.#read(data));
    } catch (error) {
      fail(error as Error);
    }
  }

  /** Return whether it is time for another stream to this one's node. */
  isDueForReplacement(): boolean {
    const pauseMs = this.#greeting ? REOPEN_MS : REOPEN_AFTER_REFUSAL_MS;
    return this.#isRetired && now() >= this.#openedAt + pauseMs;
  }

  get isOpen(): boolean {
    const webSocket = this.#webSocket;
    if (!webSocket || !this.#greeting || this.#isRetired) return false;
    return webSocket.readyState === webSocket.OPEN;
  }

  /** Begin an exchange at the preferred node, or return undefined if this stream cannot take it now. `end` is called later. */
  trySend(path: string, body: object, end: (ending: Ending) => void): Exchange | undefined {
    const sentAt = now();
    if (this.#outbox.length === 0 && this.#hasOverdueCall(sentAt)) this.retire();
    if (!this.isOpen) return undefined;
    const limits = this.#greeting as Greeting;
    if (this.#unanswered.size >= limits.window) return undefined;
    const number = this.#lastCall + 1;
    const entry = buildEntry(number, path, body as Body);
    if (!entry) return undefined;
    const encoded = encodeEntry(entry);
    if (FRAME_HEADER_BYTES + encoded.length > limits.frame_bytes_max) return undefined;

    const exchange = {
      node: this.node,
      wasPreferred: true,
      sentAt,
      isSent: true, // an entry is never taken out of the outbox
      leaderHint: undefined,
      cancel: () => this.#stopAwaiting(call),
    };
    const call: Call = { entry, exchange, end };
    this.#lastCall = number;
    this.#unanswered.set(number, call);
    this.#awaited.add(call);
    this.#queue(encoded, limits);
    return exchange;
  }

  forgetLeader(): void {
    this.#leaderHint = undefined;
  }

  /** Take no further request, and close as soon as no response is awaited. */
  retire(): void {
    this.#isRetired = true;
    if (this.#awaited.size === 0) this.#close(new Error("the stream was retired"));
  }

  /** No request on a stream waits for a key, so silence is a sign of a failed node or connection. */
  #hasOverdueCall(time: number): boolean {
    const [oldest] = this.#unanswered.values();
    return oldest !== undefined && time >= oldest.exchange.sentAt + PROMPT_RESPONSE_MS;
  }

  #queue(encoded: Uint8Array, limits: Greeting): void {
    const isFull =
      this.#outbox.length >= limits.frame_operations_max ||
      this.#outboxBytes + encoded.length > limits.frame_bytes_max;
    if (isFull) this.#flush();
    // The next tick follows all promise callbacks that are ready, and so the next request of each caller that a frame has woken.
    if (this.#outbox.length === 0) process.nextTick(() => this.#flush());
    this.#outbox.push(encoded);
    this.#outboxBytes += encoded.length;
  }

  #flush(): void {
    const entries = this.#outbox;
    this.#outbox = [];
    this.#outboxBytes = FRAME_HEADER_BYTES;
    if (entries.length > 0) this.#webSocket?.send(joinEntries(entries));
  }

  #read(frame: unknown): void {
    try {
      for (const entry of decodeFrame(frame)) this.#dispatch(entry);
    } catch (error) {
      this.#close(error as Error);
    }
  }

  /** Other entries are ignored. A renewal reports what the node pushes about a session. */
  #dispatch(entry: Entry): void {
    const [kind, number] = entry;
    const call = this.#unanswered.get(number);
    if (call) this.#answer(call, readResponse(call.entry, entry));
    else if (kind === KIND.leader) this.#leaderHint = entry[3] as string;
    else if (kind === KIND.hello) this.#greet(entry[2] as Greeting);
  }

  #greet(greeting: Greeting): void {
    if (greeting.version !== VERSION) throw new Error("the stream has an unknown version");
    this.#greeting = greeting;
  }

  #answer(call: Call, ending: Ending): void {
    this.#unanswered.delete(call.entry[1]);
    call.exchange.leaderHint = this.#leaderHint;
    if (this.#awaited.has(call)) call.end(ending);
    this.#stopAwaiting(call);
    if (ending.problem && RETIRING_CODES.has(ending.problem.code)) this.retire();
  }

  #stopAwaiting(call: Call): void {
    this.#awaited.delete(call);
    if (this.#isRetired) this.retire();
  }

  /** Drop the connection without the closing handshake, which a frozen node would never complete. This may be called again. */
  #close(error: Error): void {
    this.#isRetired = true;
    this.#webSocket = undefined;
    this.#request?.destroy();
    this.#socket?.destroy();
    const calls = [...this.#awaited];
    this.#awaited.clear();
    this.#unanswered.clear();
    for (const call of calls) call.end({ error });
  }
}
