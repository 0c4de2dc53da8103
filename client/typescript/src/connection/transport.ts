// The way of every request to the cluster: it gets a place (places.ts), and then goes from node to node (request.ts).

import { Admission } from "./admission.js";
import { now } from "./clock.js";
import type { TlsOptions } from "./credentials.js";
import { Nodes } from "./nodes.js";
import { RANK } from "./places.js";
import { type Admitted, Request, type RequestOptions, type Response } from "./request.js";

export interface PostOptions extends RequestOptions, Partial<Admitted> {
  rank?: number;
  /** Whether the request needs no place, or its caller has one. Waiting for a second place could deadlock. */
  isAdmitted?: boolean;
}

export class Transport {
  readonly admission: Admission;
  readonly nodes: Nodes;

  constructor(
    endpoints: URL[],
    readonly timeoutMs: number,
    token: () => string | undefined,
    tls: () => TlsOptions,
  ) {
    this.admission = new Admission(timeoutMs);
    this.nodes = new Nodes(endpoints, token, tls);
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
    if (options.isAdmitted)
      return new Request<T>(this, path, body, options, { place: options.place, timeoutFrom }).run();

    const { places } = this.admission;
    const place = options.isBackground
      ? await places.takeInBackground(signals, rank)
      : await places.take(signals, rank);
    const admitted = { place, timeoutFrom: place.timeoutFrom };
    return new Request<T>(this, path, body, options, admitted).run().finally(() => place.leave());
  }
}
