// The client for this node's HTTP API (/v1/openapi.yaml). The bearer token is kept only in memory,
// never in a URL or in browser storage. The exception is the token of `holdfast ui`, which ends with that process.
import { store } from "./store.js";

const REQUEST_TIMEOUT_MS = store ? 20_000 : 8000; // `holdfast ui` gives a call up first, and says why
const TOKEN_BYTES_MAX = 512;
const REDIS_DATABASE = /^redis-db\/[1-9]\d*\//; // a right covers its keys in every database of the Redis port

export const hasRecords = store?.hasRecords ?? true;

let token = null;
let forcePrefixes = store?.canChange ? [""] : [];
let answeredAt = 0;
let isProbing = false;

// A node reports for which prefixes its caller may end holds and resolve keys. Until then the page offers neither.
export const setForcePrefixes = (given) => {
  forcePrefixes = given;
};
export const canChangeAnyKey = () => forcePrefixes.length > 0;
export const canChangeKey = (key) => forcePrefixes.some((prefix) => key.startsWith(prefix) || key.replace(REDIS_DATABASE, "").startsWith(prefix));

// The time of the last successful response, by performance.now().
export const getAnsweredAt = () => answeredAt;

export const hasToken = () => token !== null;
export const setToken = (given) => {
  token = given;
};

// An error response from the node, with its error `code` and `message`.
export class ApiError extends Error {
  constructor(status, problem) {
    super(problem.detail ?? `the node responded with HTTP status ${status}`);
    this.status = status;
    this.code = problem.code ?? "";
    this.problem = problem;
  }
}

// A request that got no response, so its outcome is unknown.
export class NoResponseError extends Error {}

// Whether `problem` means that the node, `holdfast ui` or the store behind it does not answer.
export const isSilence = (problem) => problem instanceof NoResponseError || problem.code === "store_unavailable";

// Whether a request that failed with `problem` may have taken effect. An error without a code comes from a proxy.
export const isOutcomeUnknown = (problem) => problem instanceof NoResponseError || ["unknown_outcome", "internal", ""].includes(problem.code);

// Return the token's UTF-8 bytes, one in each character, as fetch takes a header. A token that no header can carry is wrong.
function encodeToken() {
  const bytes = new TextEncoder().encode(token);
  if (bytes.length > TOKEN_BYTES_MAX || bytes.some((byte) => byte < 0x20 || byte === 0x7f)) throw new ApiError(401, { code: "unauthenticated" });
  return String.fromCharCode(...bytes);
}

// Send a GET request, or a POST if there is a body, and return the decoded response.
export async function callApi(path, body) {
  const headers = { Accept: "application/json" };
  if (token !== null) headers.Authorization = `Bearer ${encodeToken()}`;
  const request = { headers, cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
  if (body !== undefined) {
    headers["Content-Type"] = "application/json";
    Object.assign(request, { method: "POST", body: JSON.stringify(body) });
  }
  let response, payload;
  try {
    response = await fetch(`../v1/${path}`, request);
    payload = await response.json();
  } catch (error) {
    throw new NoResponseError(`${store ? "holdfast ui" : "the node"} is not responding`, { cause: error });
  }
  if (!response.ok) throw new ApiError(response.status, payload);
  answeredAt = performance.now();
  return payload;
}

// Send a cheap request, unless one is under way. Its answer tells a slow read from a node that hangs.
export async function probeNode() {
  if (isProbing) return;
  isProbing = true;
  await Promise.allSettled([callApi("cluster")]); // the polls report any error
  isProbing = false;
}

// Exchange the secret in the link of `holdfast ui` for its token, which this tab keeps and the address bar does not show.
export async function enterStore() {
  const [, secret, route] = /^#token=([\w-]+)(.*)$/s.exec(location.hash) ?? [];
  if (secret) {
    history.replaceState(null, "", `#${route}`);
    token = secret;
    try {
      sessionStorage.setItem("token", (await callApi("console/enter", {})).token);
    } catch (problem) {
      if (!(problem instanceof ApiError || problem instanceof NoResponseError)) throw problem; // otherwise the first poll reports it
    }
  }
  token = sessionStorage.getItem("token") ?? token;
}

// Read this node's local state, which works without a leader. The response reports its staleness.
export const readLocal = (path, body) => callApi(`${path}?consistency=local`, body);
