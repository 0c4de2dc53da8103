// Routing by URL fragment, which makes screens linkable. Browsers do not send the fragment,
// so lock keys stay out of server logs.
const SCREENS = ["locks", "lock", "sessions", "session", "closed", "cluster"];

// { screen, name, find }: `name` is the key of a lock or the reference of a session, `find` what is searched for.
export function parseRoute(hash) {
  const [, screen = "", rest = ""] = /^#\/([a-z]*)\/?(.*)$/s.exec(hash) ?? [];
  if (!SCREENS.includes(screen)) return { screen: "locks", name: "", find: "" };
  const value = decoded(rest);
  return ["lock", "session"].includes(screen)
    ? { screen, name: value, find: "" }
    : { screen, name: "", find: value };
}

export const buildHash = (screen, value = "") =>
  value === "" ? `#/${screen}` : `#/${screen}/${encodeURIComponent(value)}`;

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}
