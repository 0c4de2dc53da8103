// The actions that resolve one closed key, or a selection of them. `actions.js` describes the form of an action.
import { ApiError, NoResponseError, callApi, isOutcomeUnknown } from "../api.js";
import { STATES, buildErrorResult, countStates, getState, hasResult, isSameRecord, parseJson } from "./closed_keys.js";
import { clientText, describeResult, excerpt, key, stateBadge } from "../components.js";
import { div, li, p, ul } from "../elements.js";
import { count, list, pluralize } from "../format.js";

const RETAIN_DAYS_MAX = 30;
const DAY_MS = 86_400_000;
const PREVIEW_ROWS_MAX = 200;
const REQUESTS_AT_ONCE = 4; // leaves some of the browser's six connections for polling

const REOPEN_EFFECTS = {
  in_doubt: "The next request gets the lock and runs the work again; a once() function does so without calling recover. If the work was done, it happens twice.",
  pending: "The provider has accepted the work and may still complete it. If it does, and the next request runs the work again, it happens twice.",
  delay: "The key opens now and the next request runs the work again, although late writes of the last holder may still arrive.",
  done: "The result is deleted. The next request gets the lock and runs the work again.",
  declined: "The stored error is deleted. The next request gets the lock and runs the work again.",
};
const UNCHANGED = "The key was resolved or acquired in the meantime. Nothing was changed.";
const NOT_JSON = "The result is not JSON: a once() function can read it only if it returns str. Otherwise, correct the result.";
const DAYS_FIELD = { name: "days", words: "Days to keep it", type: "number", required: true, min: 1, max: RETAIN_DAYS_MAX, defaultValue: RETAIN_DAYS_MAX };
const CODE_FIELD = { required: true, spellcheck: false, autocapitalize: "off" };

// What an operator can decide. `will` and `fields` take the keys; `toBody` turns the fields' values into members of the request.
const REOPEN = {
  as: "not done",
  will: (keys) => [...new Set(keys.map((each) => REOPEN_EFFECTS[getState(each) === "overdue" ? "pending" : each.by]))],
  cannot: ["It does not undo or finish anything that the last holder has begun."],
  fields: () => [
    { name: "renew", words: "Use a new idempotency key", type: "checkbox", hint: "The provider then acts again instead of replaying its old answer, so choose this only if that answer was a final failure." },
  ],
  example: "the provider has no charge",
  verb: "Resolve and reopen",
  loss: "deleted",
  toBody: ({ renew }) => (renew ? { new_idempotency_key: true } : {}),
  outcome: "The key is open. The next request runs the work again.",
};
const DONE = {
  as: "done",
  will: (keys) => [
    "The work does not run again: requests get this result instead of the lock, for as long as it is kept.",
    ...(keys.length > 1 ? ["Every key gets the same result. To give each its own, export the keys and use holdfast resolve --from."] : []),
  ],
  cannot: ["It does not finish any step. Check that all of them happened, for example both the charge and its ledger entry."],
  fields: (keys) => [
    { name: "result", words: "Result", hint: 'For a key of once(), enter the return value as JSON: {"charge": "ch_1"}, or null for None.', rows: 3, ...CODE_FIELD, defaultValue: keys.length === 1 && keys[0].by === "done" ? keys[0].result : "" },
    DAYS_FIELD,
  ],
  example: "the provider has the charge",
  verb: "Store the result",
  loss: "replaced",
  toBody: ({ result, days }) => ({ result, retain_ms: days * DAY_MS }),
  outcome: "The key is done. Requests get the result instead of running the work.",
};
const DECLINED = {
  as: "declined",
  will: () => ["The work does not run again: requests get this error instead of the lock, for as long as it is kept."],
  cannot: ["It does not undo anything, at the provider or in your ledger."],
  fields: () => [
    { name: "error", words: "Error class", hint: "The name of a class in the function's final=, such as CardDeclined.", pattern: "\\s*\\S+\\s*", maxlength: 100, ...CODE_FIELD },
    DAYS_FIELD,
  ],
  example: "the provider has declined it",
  verb: "Store the error",
  loss: "replaced",
  toBody: ({ error, days }) => ({ result: buildErrorResult(error.trim()), retain_ms: days * DAY_MS }),
  outcome: "The key is declined. Requests get the error instead of running the work.",
};

const describeDecision = ({ as, will, cannot, fields, example, verb }, keys) => ({
  label: `Resolve as ${as}…`, will: will(keys), cannot, fields: fields(keys), example, verb,
});

const warnAboutResult = ({ result }) => (result !== undefined && parseJson(result) === undefined ? [NOT_JSON] : []);

const sendResolve = async ({ key: name, token }, body) => (await callApi("locks/resolve", { key: name, token, ...body })).resolved;

// `closed`: a closure, or the key and token of the last hold of a free key.
const resolveOne = (decision, closed) => ({
  ...describeDecision(decision, [closed]),
  heading: ["Resolve ", key(closed.key), ` as ${decision.as}`],
  ...(decision === DONE && closed.by === "done" ? { label: "Correct the result…", heading: ["Correct the result of ", key(closed.key)] } : {}),
  preview: hasResult(closed) ? div(p(`This result is ${decision.loss}:`), clientText(closed.result)) : null,
  run: async (reason, operator, _, values) => {
    const body = { reason, operator, ...decision.toBody(values) };
    return (await sendResolve(closed, body)) ? [decision.outcome, ...warnAboutResult(body)] : [UNCHANGED];
  },
});

export const markDone = (hold) => resolveOne(DONE, hold);

// The ways to resolve a closed key.
export const resolutions = (closed) => (closed.by === "declined" ? [REOPEN, DONE] : [REOPEN, DONE, DECLINED]).map((decision) => resolveOne(decision, closed));

// The ways to resolve the keys of `selection`, a Map from key to closure. A key leaves it once its outcome is known.
export const selectionResolutions = (selection) =>
  [REOPEN, DONE, DECLINED].map((decision) => ({ label: `Resolve as ${decision.as}…`, build: () => resolveSelection(decision, selection) }));

function resolveSelection(decision, selection) {
  const all = [...selection.values()];
  const lost = all.filter(hasResult);
  const keys = [...lost, ...all.filter((each) => !hasResult(each))];
  const described = describeDecision(decision, keys);
  const consent = { name: "consent", type: "checkbox", required: true, words: `I understand that ${pluralize(lost.length, "stored result is", "stored results are")} ${decision.loss}` };
  return {
    ...described,
    heading: `Resolve ${pluralize(keys.length, "key")} as ${decision.as}`,
    fields: lost.length > 0 ? [...described.fields, consent] : described.fields,
    preview: div(
      p(`Selected: ${list(countStates(keys))}. A key that has changed since you selected it is skipped.`),
      keyList(keys.slice(0, PREVIEW_ROWS_MAX).map((each) => [each, [stateBadge(each), hasResult(each) ? excerpt(`${decision.loss}: ${describeResult(each.result)}`) : null]])),
      keys.length > PREVIEW_ROWS_MAX ? p({ class: "faint" }, `and ${count(keys.length - PREVIEW_ROWS_MAX)} more; export the selection to see them all`) : null,
    ),
    canStop: true,
    run: async (reason, operator, report, values, signal) => {
      const body = { reason, operator, ...decision.toBody(values) };
      const outcomes = await resolveAll(keys, body, report, signal);
      for (const { closed, kind } of outcomes) if (kind !== "unknown" && kind !== "refused") selection.delete(closed.key);
      return [...describeOutcomes(outcomes, keys.length, decision), ...warnAboutResult(body)];
    },
  };
}

// Return { closed, kind, why } for each key that was tried. It stops at a failure that the remaining keys would share.
async function resolveAll(keys, body, report, signal) {
  const outcomes = [];
  const remaining = keys.values();
  let hasFailed = false;
  const work = async () => {
    for (const closed of remaining) {
      if (hasFailed || signal.aborted) return;
      const outcome = await resolveIfUnchanged(closed, body);
      hasFailed ||= outcome.isFatal;
      outcomes.push({ closed, ...outcome });
      report(`${count(outcomes.length)} of ${pluralize(keys.length, "key")}…`);
    }
  };
  await Promise.all(Array.from({ length: REQUESTS_AT_ONCE }, work));
  return outcomes;
}

async function resolveIfUnchanged(closed, body) {
  let isSent = false;
  try {
    const lock = await callApi("locks/read", { key: closed.key });
    if (!lock.closed || !isSameRecord(closed, lock.closed)) return describeChange(closed, lock, body);
    isSent = true;
    return (await sendResolve(closed, body)) ? { kind: "resolved" } : { kind: "changed", why: "it was resolved or acquired just now" };
  } catch (problem) {
    if (!(problem instanceof ApiError || problem instanceof NoResponseError)) throw problem;
    if (isSent && isOutcomeUnknown(problem)) return { kind: "unknown", why: problem.message, isFatal: true };
    return { kind: "refused", why: problem.message, isFatal: problem.code !== "forbidden" };
  }
}

function describeChange(seen, { closed, holders, previous }, { result }) {
  const isReopened = !closed && previous?.token === seen.token && previous.resolved;
  if (result !== undefined && closed?.result === result) return { kind: "already" };
  if (holders.length > 0) return { kind: "changed", why: "a call holds it now" };
  if (!closed) return { kind: "changed", why: isReopened ? "it has been reopened already" : "it is open now" };
  const [words] = STATES[getState(closed)];
  if (getState(closed) !== getState(seen)) return { kind: "changed", why: `it is ${words} now` };
  return { kind: "changed", why: hasResult(closed) ? "it has another result now" : `another attempt has run, and left it ${words}` };
}

function describeOutcomes(outcomes, total, decision) {
  const ofKind = (kind) => outcomes.filter((each) => each.kind === kind);
  const listed = (kind, words) =>
    ofKind(kind).length === 0 ? [] : [[`${pluralize(ofKind(kind).length, "key")} ${words}:`, keyList(ofKind(kind).map(({ closed, why }) => [closed, why]))]];
  const [already, left] = [ofKind("already").length, total - outcomes.length];
  return [
    `${count(ofKind("resolved").length)} of ${pluralize(total, "key")} resolved as ${decision.as}.`,
    ...(already > 0 ? [`${pluralize(already, "key")} had this result already.`] : []),
    ...listed("changed", "skipped because of a change"),
    ...listed("refused", "not resolved, and still selected"),
    ...listed("unknown", "with an unknown outcome, still selected and safe to try again"),
    ...(left > 0 ? [`Stopped early: ${pluralize(left, "key is", "keys are")} untouched and still selected.`] : []),
  ];
}

const keyList = (rows) => ul({ class: "keys", tabindex: 0 }, rows.map(([closed, remark]) => li({ key: closed.key }, key(closed.key), " ", remark)));
