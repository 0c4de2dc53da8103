// Opens Node.js's own `WebSocket` on a request of `node:http`.
//
// By itself, that class takes no TLS options, keeps its process alive, and cannot drop a connection whose peer is silent. But it
// accepts a *dispatcher*, which makes the handshake for it, and so has the socket. The package `ws` would need none, but it
// cannot be bundled into an ES module.

import * as http from "node:http";
import type { Socket } from "node:net";

export type WebSocket = InstanceType<typeof http.WebSocket>;
type Options = Extract<ConstructorParameters<typeof http.WebSocket>[1], { dispatcher?: unknown }>;
type Dispatcher = NonNullable<Options["dispatcher"]>;

/** The control of a response's body, which a handshake does not have. */
const NO_BODY = {
  aborted: false,
  paused: false,
  reason: null,
  abort() {},
  pause() {},
  resume() {},
};

/** Begin a handshake. `request` is a GET that has not been ended. Its owner handles its errors, and destroys its socket. */
export function openWebSocket(origin: string, request: http.ClientRequest): WebSocket {
  const dispatch: Dispatcher["dispatch"] = ({ headers }, handler) => {
    const offered = new Headers(headers as Record<string, string>);
    for (const name of ["sec-websocket-key", "sec-websocket-version"])
      request.setHeader(name, offered.get(name) as string);
    request.setHeader("connection", "upgrade").setHeader("upgrade", "websocket");
    request.on("error", (error) => handler.onResponseError?.(NO_BODY, error));
    request.on("response", ({ statusCode }) =>
      request.destroy(new Error(`the handshake of a stream got the status ${statusCode}`)),
    );
    request.on("upgrade", (response, socket: Socket, head) => {
      if (head.length > 0) socket.unshift(head);
      const rawHeaders = response.rawHeaders.map((each) => Buffer.from(each, "latin1"));
      const control = { ...NO_BODY, rawHeaders };
      handler.onRequestUpgrade?.(control, response.statusCode ?? 0, response.headers, socket);
    });
    request.end();
    return true;
  };
  const webSocket = new http.WebSocket(origin, { dispatcher: { dispatch } as Dispatcher });
  webSocket.binaryType = "arraybuffer";
  return webSocket;
}
