// The states of closed keys, their stored errors, and how to read a list of any length.
import { ApiError, NoResponseError, callApi } from "../api.js";
import { count } from "../format.js";

const PAGE_ROWS = 1000;
const PAGE_TRIES = 4; // outlasts a leader election
const RETRY_MS = 1000;
const ERROR_RESULT_PREFIX = '{"$holdfast":["$error",';

// The words and the tone of each state, the most urgent first.
export const STATES = {
  in_doubt: ["in doubt", "bad"],
  overdue: ["overdue", "bad"],
  pending: ["pending", "wait"],
  delay: ["delayed", "wait"],
  declined: ["declined", "quiet"],
  reversed: ["reversed", "quiet"],
  done: ["done", "good"],
};

// The node lists a pending key that is overdue as in doubt, and a reversed payment as declined.
export const getState = ({ by, doubt, payment }) =>
  by === "in_doubt" && doubt?.check_after_ms === 0 ? "overdue" : by === "declined" ? (payment?.outcome ?? by) : by;

const getWords = (closed) => closed.payment?.label ?? STATES[getState(closed)][0];
export const describeState = (closed) => [getWords(closed), STATES[getState(closed)][1]];

export const hasResult = (closed) => typeof closed.result === "string";

// Whether `now` is still the record that an operator saw. Under the same token, a key can become pending or gain an outcome.
export const isSameRecord = (seen, now) =>
  seen.token === now.token && getState(seen) === getState(now) && seen.doubt?.note === now.doubt?.note && seen.payment?.loss === now.payment?.loss;

// ["2 in doubt", "1 done"]
export function countStates(keys) {
  const counts = new Map();
  for (const state in STATES) for (const each of keys) if (getState(each) === state) counts.set(getWords(each), (counts.get(getWords(each)) ?? 0) + 1);
  return [...counts].map(([words, number]) => `${count(number)} ${words}`);
}

export const buildErrorResult = (name) => `${ERROR_RESULT_PREFIX}${JSON.stringify(name)},{}]}`;

// Return { name, message } of an error that is stored as a result, or null for any other result.
export function parseErrorResult(result) {
  if (!result?.startsWith(ERROR_RESULT_PREFIX)) return null;
  const [, name, content] = parseJson(result)?.$holdfast ?? [];
  const textOf = (value) => (typeof value === "string" ? value : "");
  return { name: textOf(name) || "Exception", message: textOf(content?.message) };
}

// Return the decoded value, or undefined if the text is not JSON.
export function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

// The class of a declined key's error, or of the error that began a doubt.
export const getErrorClass = (closed) => parseErrorResult(closed.result)?.name ?? closed.doubt?.error ?? "";

// Yield { closed, next, scanned } for each page of the keys that match; `kind` is a `by` of the API, "declined", or "" for all.
// By default the pages are as new as the leader's state, so a node that is cut off fails instead of omitting keys.
export async function* readPages({ kind, prefix, after, limit = PAGE_ROWS }, read = callWithRetries) {
  const by = kind === "declined" ? "done" : kind || undefined;
  while (after !== null) {
    let page;
    try {
      page = await read("closed/read", { by, prefix, after, limit });
    } catch (problem) {
      if (problem.problem?.field !== "limit" || limit === null) throw problem;
      limit = null; // the node has a lower list_limit_max, so it chooses the size
      continue;
    }
    yield { ...page, scanned: page.closed.length, closed: page.closed.filter((each) => kind !== "declined" || each.by === kind) };
    after = page.next;
  }
}

async function callWithRetries(path, body) {
  for (let tries = 1; ; tries += 1) {
    try {
      return await callApi(path, body);
    } catch (problem) {
      const isTemporary = problem instanceof NoResponseError || (problem instanceof ApiError && [429, 503].includes(problem.status));
      if (!isTemporary || tries === PAGE_TRIES) throw problem;
    }
    await new Promise((resume) => setTimeout(resume, RETRY_MS));
  }
}
