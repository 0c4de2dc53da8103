// UI components shared by several screens.
import { a, button, code, div, form, input, label, p, pre, section, span, h2 } from "./elements.js";
import { hasRecords } from "./api.js";
import { describeState, parseErrorResult, parseJson } from "./closed_keys/closed_keys.js";
import { assessLease } from "./leases.js";
import { buildHash } from "./routes.js";
import { store } from "./store.js";
import { duration, formatOwner } from "./format.js";

// A status label. `tone` is good, wait, bad or quiet; each has its own shape for colour-blind users.
export const badge = (tone, ...words) => span({ class: `badge ${tone}` }, span({ class: "mark", "aria-hidden": "true" }), ...words);

// A lock key that wraps anywhere and cannot change the direction of the surrounding text.
export const key = (name) => code({ class: "key", dir: "auto" }, name);
export const lockLink = (name, more = {}) => a({ href: buildHash("lock", name), ...more }, key(name));

export const person = (name) => span({ class: "person", dir: "auto" }, name);

// A key of the Redis port has no session to link to, and a store has no screen for sessions.
export const sessionLink = (client) =>
  client.redis || store ? person(formatOwner(client)) : a({ href: buildHash("session", client.session_ref), class: "person", dir: "auto" }, formatOwner(client));

export const UNLISTED_KEY = hasRecords ? "free or closed key" : "free key";

// A form that filters a screen by key prefix while one types, and opens the exact key on Enter.
export function keySearch(words, find, page, ...more) {
  const go = (event) => {
    event.preventDefault();
    const typed = event.target.elements.find.value.trim();
    if (typed !== "") location.hash = buildHash("lock", typed);
  };
  return form(
    { class: "search", role: "search", onSubmit: go },
    div(
      { class: "field" },
      label({ for: "find" }, words),
      input({
        id: "find", name: "find", type: "search", value: find, placeholder: "payments/", autocomplete: "off",
        autocapitalize: "off", spellcheck: false, maxlength: 512,
        onInput: (event) => page.find(event.target.value),
      }),
    ),
    find === "" ? null : button({ type: "submit", title: `Also works for a ${UNLISTED_KEY}` }, "Open this exact key"),
    ...more,
  );
}

// A command to type. For a store it needs the address, which the page does not know.
export const command = (words) => code(`holdfast ${words}${store ? " --endpoints ADDRESS" : ""}`);

export const readOnlyNote = (action) =>
  store
    ? p({ class: "faint" }, `This console is read-only. To ${action}, restart `, code("holdfast ui"), " with ", code("--allow-changes"), ".")
    : p({ class: "faint" }, `To ${action}, you need the right `, code("force"), " for it.");

// The name of the task or thread that holds or waits.
export const task = (context) => (context ? span({ class: "faint", dir: "auto" }, context) : null);

// A badge for the holder's liveness, which is unknown if the data is stale.
export function leaseBadge(holder, passed, isStale) {
  if (isStale) return badge("quiet", "unknown");
  const { state, silent } = assessLease(holder, passed);
  if (state === "ended") return badge("bad", "lease has ended");
  if (state === "late") return badge("wait", `silent for ${duration(silent)}`);
  if (state === "unheard") return badge("quiet", `renewed ${duration(silent)} ago`);
  return badge("good", "alive");
}

// A section with a heading.
export const titledSection = (heading, ...content) => section({ class: "part" }, h2(heading), ...content);

// How long a rejected late write is highlighted.
const RECENT_MS = 600_000;
export const isRecent = (late) => Date.now() - late.wall_ms < RECENT_MS;

// The placeholder for an empty list.
export const empty = (...words) => p({ class: "empty" }, ...words);

// Client-supplied text, such as a checkpoint or a result.
export const clientText = (words) => pre({ class: "theirs", dir: "auto", tabindex: 0 }, words);

// Client-supplied text in a row. The style sheet cuts it after a few lines, and the title has all of it.
export const excerpt = (words) => code({ class: "excerpt", dir: "auto", title: words }, words);

// A stored result as it is, a tagged string without its tag, or the class and message of a stored error.
export function describeResult(result) {
  const [error, tagged] = [parseErrorResult(result), parseJson(result)?.$holdfast];
  return error ? [error.name, error.message].filter(Boolean).join(": ") : typeof tagged === "string" ? tagged : result;
}

// A sentence of the node or the console, in which backticks mark code.
export const prose = (sentence) => sentence.split("`").map((part, place) => (place % 2 === 1 ? code(part) : part));

// [name, value] for each thing that is known about a payment.
export const listPaymentFacts = ({ reference, second_reference: second, reason, booked }) =>
  [["Reference", reference], ["Second charge", second], ["Reason", reason], ["Booked", booked]].filter(([, value]) => value);

export const paymentLine = (payment) =>
  div({ class: "remark" }, listPaymentFacts(payment).map(([name, value]) => div(span({ class: "faint" }, `${name}: `), span({ dir: "auto" }, value))));

export function stateBadge(closed) {
  const [words, tone] = describeState(closed);
  return badge(tone, words);
}

export const notice = (tone, ...content) => div({ class: `notice ${tone}` }, ...content);

// A notice that explains a failed request.
export function errorNotice(problem) {
  if (problem.code === "forbidden")
    return notice("wait", p(`${problem.message.replace(/^p/, "P")}.`));
  return notice("bad", p(`${problem.message}.`.replace(/\.\.$/, ".")));
}
