// Routing by URL fragment, which makes screens linkable. Browsers do not send the fragment,
// so lock keys stay out of server logs.
import { hasRecords } from "./api.js";
import { store } from "./store.js";

export const SCREEN_NAMES = ["locks", "lock", ...(hasRecords ? ["closed"] : []), ...(store ? [] : ["sessions", "session", "cluster"])];

// { screen, name, find, kind }: `name` is the key of a lock or the reference of a session, `find` what is searched for,
// and `kind` the filter of the closed keys.
export function parseRoute(hash) {
  const [, screen = "", rest = "", kind = ""] = /^#\/([a-z]*)\/?(.*?)(?:\?kind=(\w+))?$/s.exec(hash) ?? [];
  if (!SCREEN_NAMES.includes(screen)) return { screen: "locks", name: "", find: "" };
  const value = decoded(rest);
  return ["lock", "session"].includes(screen)
    ? { screen, name: value, find: "" }
    : { screen, name: "", find: value, kind };
}

export const buildHash = (screen, value = "", kind = "") =>
  `#/${screen}${value && `/${encodeURIComponent(value)}`}${kind && `?kind=${kind}`}`;

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}
