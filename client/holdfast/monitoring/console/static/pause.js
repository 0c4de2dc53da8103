// The banner for the pause in which a SQL or Redis store grants no lock.
import { callApi } from "./api.js";
import { p, span, strong } from "./elements.js";
import { notice } from "./components.js";
import { Poller } from "./poller.js";

// Even an idle page, or one with a slow store, polls within the shortest pause after a loss.
const EVERY_MS = 2000;
const EVERY_MS_MAX = 4000;

const loadPause = async () => (await callApi("console/pause", {})).pause;

export const pollPause = (onUpdate) => new Poller(loadPause, EVERY_MS, onUpdate, EVERY_MS_MAX);

// Return the pause that `poller` has found, with the time that is left now, or null if it is over or unknown.
export function findRunningPause(poller) {
  if (!poller?.value || poller.problem) return null;
  const left = poller.value.left_ms - poller.age;
  return left > 0 ? { ...poller.value, left_ms: left } : null;
}

export function pauseNotice(pause) {
  if (pause === null) return null;
  const headline = strong(`Grants are paused for another ${Math.ceil(pause.left_ms / 1000)} s. `);
  const reason = span({ dir: "auto" }, pause.reason);
  if (!pause.is_after_loss) return notice("wait", p(headline, reason, ". If it had locks before, their holders report that now."));
  return notice(
    "wait",
    p(headline, "The store may have lost writes: ", reason, "."),
    p("Any live holders put their locks back now, so this page may lack some locks, or show released ones. Grants resume by themselves."),
  );
}
