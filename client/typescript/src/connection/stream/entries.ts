// The *entries* of the stream (docs/reference/stream.md): the bodies of plain requests and responses, as msgpack arrays.
//
// Invariant: a request gets an entry only if that says exactly what its body says. Any other, such as one with a field that
// this file does not know, is left to plain HTTP.

import { Decoder, Encoder } from "@msgpack/msgpack";
import type * as wire from "../../wire.js";
import { type Ending, isProblem } from "../exchange.js";

export const VERSION = 1;
export const KIND = {
  hello: 0,
  acquire: 4,
  release: 5,
  complete: 7,
  refused: 9,
  leader: 15,
  mark: 17,
} as const;

/** A kind, the number of a call, and the fields of that kind. */
export type Entry = [kind: number, call: number, ...fields: unknown[]];
export type Body = Record<string, unknown>;

/** What a node says first on a stream. */
export interface Greeting {
  version: number;
  window: number;
  frame_operations_max: number;
  frame_bytes_max: number;
}

const ACQUIRE_FIELDS = ["session", "request_id", "keys", "wait_ms", "settled"];
/** An acquire with a `mode` has a longer entry. That field cannot be null, so an exclusive acquire ends before it. */
const SHARED_ACQUIRE = {
  kind: KIND.acquire,
  fields: [...ACQUIRE_FIELDS, "owner", "context", "mode", "limit"],
};

/** The kind of each request that the stream carries, and its fields in order. Null stands for an absent one. */
const LAYOUTS: Record<string, { kind: number; fields: string[] }> = {
  "locks/acquire": { kind: KIND.acquire, fields: ACQUIRE_FIELDS },
  "locks/release": { kind: KIND.release, fields: ["session", "token", "outcome", "error"] },
  "locks/complete": { kind: KIND.complete, fields: ["session", "token", "result", "retain_ms"] },
  "locks/mark": { kind: KIND.mark, fields: ["session", "token", "mark", "check_after_ms", "note"] },
};

/** A frame begins with the header of a msgpack `array 16`: this byte, and the number of entries. */
const ARRAY_16 = 0xdc;
export const FRAME_HEADER_BYTES = 3;

const encoder = new Encoder();
const decoder = new Decoder();

/** Return the entry of a request, or undefined if it needs plain HTTP. */
export function buildEntry(call: number, path: string, body: Body): Entry | undefined {
  const layout = path === "locks/acquire" && body.mode ? SHARED_ACQUIRE : LAYOUTS[path];
  // A node withdraws a waiter as soon as its own connection closes. On a stream, a dead worker could still be granted its keys.
  if (!layout || body.wait_ms) return undefined;
  for (const name in body) {
    const value = body[name];
    if (value !== undefined && !(layout.fields.includes(name) && isExact(value))) return undefined;
  }
  const entry: Entry = [layout.kind, call];
  for (const name of layout.fields) entry.push(body[name] ?? null);
  return entry;
}

/** Return whether msgpack and JSON agree on a value. Half a surrogate pair would make a node refuse the whole frame. */
function isExact(value: unknown): boolean {
  if (typeof value === "string") return value.isWellFormed();
  return Array.isArray(value) ? value.every(isExact) : Number.isSafeInteger(value);
}

export function encodeEntry(entry: Entry): Uint8Array {
  return encoder.encode(entry);
}

/** Return the frame of up to 65,535 encoded entries. */
export function joinEntries(entries: Uint8Array[]): Uint8Array {
  const header = Uint8Array.of(ARRAY_16, entries.length >> 8, entries.length & 0xff);
  return Buffer.concat([header, ...entries]);
}

/** Return the entries of a frame. This throws if it is anything else. */
export function decodeFrame(frame: unknown): Entry[] {
  const entries = frame instanceof ArrayBuffer ? decoder.decode(frame) : undefined;
  if (Array.isArray(entries) && entries.every(Array.isArray)) return entries as Entry[];
  throw new Error("a frame of the stream is not from Holdfast");
}

/** Return what plain HTTP would have answered to `request`, as far as this client reads it. This throws for a foreign `response`. */
export function readResponse(request: Entry, response: Entry): Ending {
  const [kind] = response;
  if (kind === KIND.refused && isProblem(response[3])) return { problem: response[3] };
  if (kind !== request[0]) throw new Error(`a request of kind ${request[0]} got kind ${kind}`);
  return { data: kind === KIND.acquire ? readGrant(request[4] as string[], response) : {} };
}

type PreviousItem = [token: number, ended: string, floor?: number, resolved?: true, failed?: true];

function readGrant(keys: string[], response: Entry): wire.Grant {
  const token = response[2] as number;
  if (!Number.isSafeInteger(token)) throw new Error("a grant has no token");
  const holds = (response[6] as (PreviousItem | null)[]).map(readPrevious);
  const fences = response[4] as number | number[] | null;
  const fence = Array.isArray(fences)
    ? Object.fromEntries(keys.map((key, index) => [key, fences[index] as number]))
    : fences;
  if (keys.length === 1) return { token, fence, keys, previous: holds[0] ?? null };
  const previous = Object.fromEntries(keys.map((key, index) => [key, holds[index] ?? null]));
  return { token, fence, keys, previous };
}

function readPrevious(item: PreviousItem | null): wire.Previous | null {
  if (!item) return null;
  const [token, , , , failed] = item;
  return failed ? { token, failed } : { token };
}
