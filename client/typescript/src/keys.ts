// The checks of a key that a caller has given, and the form in which a message names keys.
//
// Invariant: a key's size is checked before anything else reads it, and a message never repeats an oversized key.

import { Refused } from "./errors.js";
import { KEY_BYTES_MAX } from "./wire.js";

/** The part of an oversized key that a message shows. */
const SHOWN_LENGTH = 60;
const SHOWN_KEYS_MAX = 10;
/** What a template literal makes of an object without a text of its own, such as `[object Object]` or `[object Promise]`. */
const OBJECT_TEXT = /\[object [A-Z][\w .]*\]/;

/** Throw if `key` cannot be acquired: `Refused` if a node would refuse it too, and `TypeError` if it names no resource. */
export function checkKey(key: string): void {
  if (key.length > KEY_BYTES_MAX || Buffer.byteLength(key) > KEY_BYTES_MAX)
    throw buildRefusal(key, `a key has at most ${KEY_BYTES_MAX} bytes; use a hash of a long id`);
  if (!key.isWellFormed()) {
    throw buildRefusal(
      key,
      "the key has a lone surrogate, which is half of a character; check where its text was cut or decoded",
    );
  }
  const [objectText] = OBJECT_TEXT.exec(key) ?? [];
  if (objectText) {
    throw new TypeError(
      `the key ${quoteKeys([key])} contains ${objectText}, which is the text of every such object and identifies none; put the object's id into the key, and await a promise first`,
    );
  }
}

function buildRefusal(key: string, detail: string): Refused {
  return new Refused({ status: 400, code: "bad_request", field: "keys", detail }, quoteKeys([key]));
}

/** Return `keys` as a message names them: `'a', 'b'`. */
export function quoteKeys(keys: readonly string[]): string {
  const shown = `'${keys.slice(0, SHOWN_KEYS_MAX).map(shorten).join("', '")}'`.toWellFormed();
  return keys.length > SHOWN_KEYS_MAX ? `${shown} and ${keys.length - SHOWN_KEYS_MAX} more` : shown;
}

function shorten(key: string): string {
  return key.length > KEY_BYTES_MAX ? `${key.slice(0, SHOWN_LENGTH)}...` : key;
}
