// The actions that resolve one closed key, or a selection of them. `actions.js` describes the form of an action.
import { ApiError, NoResponseError, callApi, isOutcomeUnknown } from "../api.js";
import { buildErrorResult, countStates, describeState, getState, hasResult, isSameRecord, parseJson } from "./closed_keys.js";
import { clientText, describeResult, excerpt, key, paymentLine, prose, stateBadge } from "../components.js";
import { div, li, p, ul } from "../elements.js";
import { count, list, pluralize } from "../format.js";

const RETAIN_DAYS_MAX = 30;
const DAY_MS = 86_400_000;
const PREVIEW_ROWS_MAX = 200;
const REQUESTS_AT_ONCE = 4; // leaves some of the browser's six connections for polling
const PENDING_BY_STATE = { pending: "yes", overdue: "overdue" };

const REOPEN_EFFECTS = {
  in_doubt: "The next request gets the lock and runs the work again, unless its lookup finds the work. If the work was done, it happens twice.",
  pending: "The provider has accepted the work and may still complete it. If it does, and the next request runs the work again, it happens twice.",
  delay: "The key opens now and the next request runs the work again, although late writes of the last holder may still arrive.",
  done: "The result is deleted. The next request gets the lock and runs the work again.",
  declined: "The stored error is deleted. The next request gets the lock and runs the work again.",
};
const WILL_BOOK = "An unfinished payment stays open until the next delivery or `holdfast reconcile` has passed your decision to `book`.";
const NOT_AWAITING = "either a worker has just booked it, or a cluster below format level 13 has closed it unbooked; check your books";
const NOT_JSON = "The result is not JSON: a once() function can read it only if it returns str. Otherwise, correct the result.";
const DAYS_FIELD = { name: "days", words: "Days to keep it", type: "number", required: true, min: 1, max: RETAIN_DAYS_MAX, defaultValue: RETAIN_DAYS_MAX };
const DISCARD_FIELD = { name: "discard", type: "checkbox" };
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

const unquote = (text) => (typeof parseJson(text) === "string" ? parseJson(text) : text);

// The same decisions for payments. `toResult` turns the text of the optional `field` into the result.
const decidePayment = (as, outcome, field, toResult) => ({
  as,
  will: (keys) => [`The payment counts as ${outcome}, and is not sent again.`, ...(field && keys.length > 1 ? [`Every key gets the same ${field.noun}. To give each its own, export the keys and use holdfast resolve --from.`] : [])],
  cannot: ["It moves no money at the provider."],
  fields: (keys) => (field ? [{ name: "result", defaultValue: outcome === "paid" && keys.length === 1 ? keys[0].payment.reference : "", words: `The provider's ${field.noun}`, hint: field.hint, maxlength: field.maxlength, toText: unquote, ...CODE_FIELD }] : []),
  example: "checked at the provider",
  verb: `Record as ${outcome}`,
  toBody: ({ result }) => ({ result: toResult(result?.trim()), retain_ms: RETAIN_DAYS_MAX * DAY_MS }),
  outcome: `The key is finished as ${outcome}, and book has not run.`,
});
const toJsonString = (text) => (typeof parseJson(text) === "string" ? text : JSON.stringify(text));
const REVERSED = decidePayment("reversed", "reversed", null, () => buildErrorResult("Reversed"));
const FOR_PAYMENTS = new Map([
  [REOPEN, { ...REOPEN, will: () => ["The next delivery treats the payment as new, and charges the customer unless `find` finds a charge. Without a delivery, nothing is looked up or booked."] }],
  [DONE, decidePayment("done (paid)", "paid", { noun: "reference", hint: "The id of the charge at the provider, such as ch_1.", maxlength: 255 }, toJsonString)],
  [DECLINED, decidePayment("declined", "declined", { noun: "code for the decline", hint: "Such as insufficient_funds.", maxlength: 100 }, buildErrorResult)],
]);

const hasOutcome = (closed) => closed.payment !== undefined && (hasResult(closed) || closed.doubt.note !== undefined);
// Only the first result for an unfinished payment goes to `book`.
const willBook = (closed) => closed.doubt?.has_empty_note || (closed.doubt?.note !== undefined && closed.payment?.state !== "decided");

const describeDecision = ({ as, will, cannot, fields, example, verb }, keys) => ({
  label: `Resolve as ${as}…`, cannot, fields: fields(keys), example, verb,
  will: [...will(keys), ...(as !== REOPEN.as && keys.some(willBook) ? [WILL_BOOK] : [])].map(prose),
});

// What resolving would discard, once for each kind of payment among `keys`.
const losses = (keys) => [...new Set(keys.map((each) => each.payment?.loss).filter(Boolean))].map((loss) => p({ class: "problem" }, prose(loss)));

const warnAboutResult = ({ result }) => (result !== undefined && parseJson(result) === undefined ? [NOT_JSON] : []);

// Resolve a key only if it is as the operator saw it, and return { kind, why }. `onSend` is called before the request that changes it.
async function sendIfUnchanged(closed, body, onSend) {
  const read = () => callApi("locks/read", { key: closed.key });
  const findChange = async () => {
    const lock = closed.by && (await read());
    return lock && (!lock.closed || !isSameRecord(closed, lock.closed)) && describeChange(closed, lock, body);
  };
  const change = await findChange();
  if (change) return change;
  onSend?.();
  const { resolved } = await callApi("locks/resolve", { key: closed.key, token: closed.token, ...body, ...buildCondition(closed) });
  if (!resolved) return (await findChange()) || { kind: "changed", why: "it was resolved or acquired just now" };
  if (body.result === undefined || !willBook(closed)) return { kind: "resolved" };
  const after = await read().catch((problem) => {
    throw new NoResponseError(problem.message, { cause: problem }); // the key was changed, so this is no refusal
  });
  return hasDecision(after.closed, body.result) ? { kind: "resolved", awaitsBooking: true } : { kind: "finished", why: NOT_AWAITING };
}

// The fields with which the store refuses the resolution if `closed` has changed since it was read.
function buildCondition(closed) {
  const recorded = closed.result ?? closed.doubt?.note ?? "";
  return recorded === "" ? { recorded, pending: PENDING_BY_STATE[getState(closed)] ?? "no" } : { recorded };
}

const hasDecision = (closed, result) => closed?.payment?.state === "decided" && parseJson(closed.doubt.note).$holdfast[1] === result;

// `closed`: a closure, or the key and token of the last hold of a free key.
const resolveOne = (decision, closed) => ({
  ...describeDecision(decision, [closed]),
  heading: ["Resolve ", key(closed.key), ` as ${decision.as}`],
  ...(decision === DONE && closed.by === "done" ? { label: "Correct the result…", heading: ["Correct the result of ", key(closed.key)] } : {}),
  preview: closed.payment
    ? div(stateBadge(closed), paymentLine(closed.payment), losses([closed]))
    : hasResult(closed) ? div(p(`This result is ${decision.loss}:`), clientText(closed.result)) : null,
  ...(hasOutcome(closed) ? { fields: [...decision.fields([closed]), { ...DISCARD_FIELD, required: true, words: willBook(closed) ? "Discard the recorded outcome" : "Discard the recorded outcome without running book. I have corrected my books" }] } : {}),
  run: async (reason, operator, _, values, _signal, noChange) => {
    const body = { reason, operator, ...decision.toBody(values) };
    const { kind, why, awaitsBooking } = await sendIfUnchanged(closed, body);
    if (kind === "changed") return [`The key has changed in the meantime: ${why}. ${noChange}.`];
    if (kind === "finished") return [`The payment is not waiting for book: ${why}.`];
    if (kind === "already") return ["The key has this result already."];
    return awaitsBooking ? ["Your decision is recorded.", prose(WILL_BOOK)] : [decision.outcome, ...warnAboutResult(body)];
  },
});

export const markDone = (hold) => resolveOne(DONE, hold);

// The ways to resolve a closed key.
export function resolutions(closed) {
  const general = closed.by === "declined" ? [REOPEN, DONE] : [REOPEN, DONE, DECLINED];
  const decisions = closed.payment ? [...FOR_PAYMENTS.values(), ...(hasOutcome(closed) ? [REVERSED] : [])] : general;
  return decisions.map((decision) => resolveOne(decision, closed));
}

// The ways to resolve the keys of `selection`, a Map from key to closure. A key leaves it once its outcome is known.
export const selectionResolutions = (selection) =>
  [REOPEN, DONE, DECLINED].map((decision) => ({ label: `Resolve as ${decision.as}…`, build: () => resolveSelection(decision, selection) }));

// A payment with a recorded outcome is left out, unless the operator ticks the box that says what it loses.
function resolveSelection(chosen, selection) {
  const all = [...selection.values()];
  const decision = all.every((each) => each.payment) ? { ...FOR_PAYMENTS.get(chosen), loss: chosen.loss } : chosen;
  const [recorded, others] = [all.filter(hasOutcome), all.filter((each) => !hasOutcome(each))];
  const lost = others.filter(hasResult);
  const keys = [...recorded, ...lost, ...others.filter((each) => !hasResult(each))];
  const discard = {
    ...DISCARD_FIELD,
    words: `Also resolve ${pluralize(recorded.length, "payment")} with a recorded outcome: discard that outcome and any outstanding booking. A payment that is finished or resolved already is closed without running book`,
    hint: "Without this, such payments stay as they are.",
  };
  const described = describeDecision(decision, keys);
  const consent = { name: "consent", type: "checkbox", required: true, words: `I understand that ${pluralize(lost.length, "stored result is", "stored results are")} ${decision.loss}` };
  return {
    ...described,
    heading: `Resolve ${pluralize(keys.length, "key")} as ${decision.as}`,
    fields: [...described.fields, ...(lost.length > 0 ? [consent] : []), ...(recorded.length > 0 ? [discard] : [])],
    preview: div(
      p(`Selected: ${list(countStates(keys))}. A key that has changed since you selected it is skipped.`),
      keyList(keys.slice(0, PREVIEW_ROWS_MAX).map((each) => [each, [stateBadge(each), hasOutcome(each) ? paymentLine(each.payment) : hasResult(each) ? excerpt(`${decision.loss}: ${describeResult(each.result)}`) : null]])),
      keys.length > PREVIEW_ROWS_MAX ? p({ class: "faint" }, `and ${count(keys.length - PREVIEW_ROWS_MAX)} more; export the selection to see them all`) : null,
      losses(others),
    ),
    canStop: true,
    run: async (reason, operator, report, values, signal) => {
      const body = { reason, operator, ...decision.toBody(values) };
      const kept = values.discard ? [] : recorded.map((closed) => ({ closed, kind: "kept", why: closed.payment.label }));
      const outcomes = [...kept, ...(await resolveAll(keys.slice(kept.length), body, report, signal))];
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
    return await sendIfUnchanged(closed, body, () => (isSent = true));
  } catch (problem) {
    if (!(problem instanceof ApiError || problem instanceof NoResponseError)) throw problem;
    if (isSent && isOutcomeUnknown(problem)) return { kind: "unknown", why: problem.message, isFatal: true };
    return { kind: "refused", why: problem.message, isFatal: problem.code !== "forbidden" };
  }
}

function describeChange(seen, { closed, holders, previous }, { result }) {
  const isReopened = !closed && previous?.token === seen.token && previous.resolved;
  if (result !== undefined && (closed?.result === result || hasDecision(closed, result))) return { kind: "already" };
  if (holders.length > 0) return { kind: "changed", why: "a call holds it now" };
  if (!closed) return { kind: "changed", why: isReopened ? "it has been reopened already" : "it is open now" };
  const [words] = describeState(closed);
  if (closed.payment) return { kind: "changed", why: `the payment's state is now "${words}"` };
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
    ...(outcomes.some((each) => each.awaitsBooking) ? [prose(WILL_BOOK)] : []),
    ...listed("kept", "left unchanged because of a recorded outcome"),
    ...listed("finished", "resolved, but not waiting for book"),
    ...listed("changed", "skipped because of a change"),
    ...listed("refused", "not resolved, and still selected"),
    ...listed("unknown", "with an unknown outcome, still selected and safe to try again"),
    ...(left > 0 ? [`Stopped early: ${pluralize(left, "key is", "keys are")} untouched and still selected.`] : []),
  ];
}

const keyList = (rows) => ul({ class: "keys", tabindex: 0 }, rows.map(([closed, remark]) => li({ key: closed.key }, key(closed.key), " ", remark)));
