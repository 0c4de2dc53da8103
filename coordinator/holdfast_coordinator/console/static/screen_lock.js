// One lock: who holds it, whether that one lives, who waits, what is safe to do, and what happened before.
import { ask, look } from "./api.js";
import { forceRelease, markDone, resolutions } from "./actions.js";
import { a, button, code, dd, div, dl, dt, h1, li, ol, p, span, strong, table, tbody, td, th, thead, tr } from "./elements.js";
import { historyOf, holdsOf } from "./holds.js";
import { badge, empty, isRecent, key, leaseBadge, lockLink, notice, part, sessionLink, task, theirs } from "./parts.js";
import { hashOf } from "./routes.js";
import { ENDINGS, timeline } from "./timeline.js";
import { usualHold, verdictOf, verdictOfOld } from "./verdicts.js";
import { count, counted, duration, moment, who } from "./words.js";

const HOLDS_LISTED = 15;
const HOLDS_ON_A_LINE_MIN = 3;
const TONES = { released: "quiet", completed: "good", failed: "wait", expired: "wait", forced: "bad" };

export const name = (route) => route.name;
export const everyMs = 2000;
export const everyMsMax = 4000; // a holder that has stopped must not be called alive for long

export async function load(route, before) {
  const [lock, chain, history] = await Promise.all([
    look("locks/read", { key: route.name }),
    look("locks/wait-chain", { key: route.name }),
    historyOf(route.name, before?.history),
  ]);
  return { lock, chain, history, age_ms: lock.age_ms };
}

export function view({ value, age, page }) {
  const { lock, chain, history } = value;
  const holds = holdsOf(history);
  const verdict = page.isOld() ? verdictOfOld(lock) : verdictOf(lock, chain, usualHold(holds), age);
  return div(
    h1({ class: "name" }, key(lock.key)),
    judged(verdict, value, holds, age, page),
    refused(history.late, holds),
    chain.links.length > 1 || chain.cycle ? part("Who waits for whom", links(chain, age, page.isOld())) : null,
    lock.holders.length > 1 ? part(`Holders: ${count(lock.holder_count ?? lock.holders.length)}`, holders(lock, age, page)) : null,
    part(lock.queue_length > 0 ? `Queue: ${count(lock.queue_length)} waiting` : "Queue", queue(lock, age)),
    lock.checkpoint ? part("Last checkpoint", theirs(lock.checkpoint.value), p({ class: "faint" }, `written by the hold with token ${lock.checkpoint.token}`)) : null,
    lock.closed?.result ? part("Result", theirs(lock.closed.result)) : null,
    part("What happened", past(holds, page.isOld())),
  );
}

// The last write with an old fence that the system behind the lock has refused, if that was lately.
function refused(late, holds) {
  const last = late.at(-1);
  if (!last || !isRecent(last)) return null;
  const writer = holds.find((hold) => hold.late === last);
  return notice(
    "good",
    p(strong(`A late write${writer?.owner ? ` of ${writer.owner}` : ""} was refused at ${moment(last.wall_ms)}. `), `It came with fence ${last.fence}, after fence ${last.highest} had been seen.`),
    p("It changed nothing, and nothing has to be done: its worker had lost the lock without noticing."),
  );
}

function judged(verdict, { lock, chain }, holds, age, page) {
  const { tone, headline, advice, cause } = verdict;
  const action = lock.holders.length > 1 ? null : verdict.action; // each holder has a button of its own
  const actions = {
    force: () => [forceRelease(lock, lock.holders[0])],
    resolve: () => resolutions(lock.closed),
    markDone: () => [markDone({ key: lock.key, token: lock.previous.token })],
  };
  return div(
    { class: `verdict ${tone}` },
    p({ class: "headline" }, headline),
    // Read out when it changes, and not with every second that passes.
    p({ class: "unseen", role: "status" }, lock.holders.length > 0 ? `Held by ${who(lock.holders[0])}` : headline.split(/[.:]/)[0]),
    lock.holders.length === 1 && tone !== "quiet" ? facts(lock, chain, holds, age) : null,
    ...advice.map((sentence) => p({ key: sentence.slice(0, 9) }, sentence)),
    div(
      { class: "buttons" },
      cause ? a({ class: "button strong", href: hashOf("lock", cause) }, "Go to ", key(cause)) : null,
      action ? actions[action]().map((each) => button({ type: "button", class: tone === "good" ? "" : "danger", onClick: () => page.open(each) }, each.label)) : null,
    ),
  );
}

function facts(lock, chain, holds, age) {
  const [holder] = lock.holders;
  // `held_ms` leaves out the time in which the cluster stood still.
  const began = holds.find((hold) => hold.token === holder.token)?.began ?? Date.now() - holder.held_ms - age;
  const lease = chain.links[0]?.holder;
  const [first] = lock.waiters;
  return dl(
    { class: "facts" },
    fact("Held by", sessionLink(holder), " ", task(holder.context)),
    fact("Since", strong(moment(began)), span({ class: "faint" }, ` ${duration(Date.now() - began)} ago`), how(holder)),
    fact("Its process", lease?.token === holder.token ? leaseBadge(lease, age) : "", span({ class: "faint" }, ` lease: ${duration(holder.remaining_ms - age)} left`)),
    fact("Waiting", strong(count(lock.queue_length)), first ? span({ class: "faint" }, ` up to ${duration(first.waited_ms + age)}`) : ""),
    fact(holder.limit === null ? "Fencing token" : "Token", code(holder.token)),
  );
}

const fact = (name, ...value) => div(dt(name), dd(...value));

const links = ({ links: all, cycle }, age, isOld) =>
  ol(
    { class: "chain" },
    all.map((link) =>
      li(
        { key: link.holder.token },
        lockLink(link.key), " is held by ", sessionLink(link.holder), ` for ${duration(link.holder.held_ms + age)}`,
        link.waits_for.length > 0 ? ", and that one waits for" : [", ", leaseBadge(link.holder, age, isOld)],
      ),
    ),
    cycle ? li({ key: "cycle" }, badge("bad", "one of the locks above")) : null,
  );

function holders(lock, age, page) {
  const hidden = (lock.holder_count ?? 0) - lock.holders.length;
  return [
    table(
      { class: "rows" },
      thead(tr(th("Who"), th({ class: "figure" }, "Held for"), th("Lease"), th({ class: "figure" }, "Token"), th(span({ class: "unseen" }, "What to do")))),
      tbody(
        lock.holders.map((holder) =>
          tr(
            { key: holder.token },
            td({ class: "main" }, sessionLink(holder), how(holder), " ", task(holder.context)),
            td({ "data-label": "Held for", class: "figure" }, duration(holder.held_ms + age)),
            td({ "data-label": "Lease" }, `ends in ${duration(holder.remaining_ms - age)} unless renewed`),
            td({ "data-label": "Token", class: "figure" }, holder.token),
            td({ class: "does" }, button({ type: "button", onClick: () => page.open(forceRelease(lock, holder)) }, "End by force…")),
          ),
        ),
      ),
    ),
    hidden > 0 ? p({ class: "faint" }, `and ${count(hidden)} more`) : null,
  ];
}

const how = ({ mode, limit }) =>
  mode === "exclusive" ? "" : span({ class: "faint" }, limit === null ? " (shared)" : ` (at most ${count(limit)} at once)`);

function queue(lock, age) {
  if (lock.queue_length === 0) return empty("Nobody waits.");
  const hidden = lock.queue_length - lock.waiters.length;
  const others = (waiter) => waiter.keys.filter((other) => other !== lock.key);
  const isWide = lock.waiters.some((waiter) => others(waiter).length > 0);
  return [
    table(
      { class: "rows" },
      thead(tr(th({ class: "figure" }, "Place"), th("Who"), th({ class: "figure" }, "Has waited"), th({ class: "figure" }, "Asks again in"), isWide ? th("Wants also") : null)),
      tbody(
        lock.waiters.map((waiter, place) =>
          tr(
            { key: `${waiter.session_ref} ${waiter.context} ${place}` },
            td({ "data-label": "Place", class: "figure" }, place + 1),
            td({ "data-label": "Who", class: "main" }, sessionLink(waiter), " ", task(waiter.context)),
            td({ "data-label": "Has waited", class: "figure" }, duration(waiter.waited_ms + age)),
            td({ "data-label": "Asks again in", class: "figure" }, duration(waiter.remaining_wait_ms - age)),
            isWide ? td({ "data-label": "Wants also" }, others(waiter).map((other) => [lockLink(other), " "])) : null,
          ),
        ),
      ),
    ),
    hidden > 0 ? p({ class: "faint" }, `and ${count(hidden)} more behind them`) : null,
  ];
}

function past(holds, isOld) {
  if (holds.length === 0) return empty("Nothing of it is remembered any more.");
  return [
    holds.length < HOLDS_ON_A_LINE_MIN ? null : timeline(holds, Date.now()),
    table(
      { class: "rows" },
      thead(tr(th("Began"), th("Who"), th({ class: "figure" }, "Waited"), th({ class: "figure" }, "Held"), th("Ended"), th({ class: "figure" }, "Token"))),
      tbody(holds.slice(0, HOLDS_LISTED).map((each) => hold(each, isOld))),
    ),
    holds.length > HOLDS_LISTED ? p({ class: "faint" }, `the last ${HOLDS_LISTED} of ${counted(holds.length, "hold")} on the line`) : null,
  ];
}

const hold = (each, isOld) =>
  tr(
    { key: each.token },
    td({ "data-label": "Began" }, moment(each.began)),
    td({ "data-label": "Who", class: "main" }, each.owner ? span({ class: "person", dir: "auto" }, each.owner) : "", " ", task(each.context)),
    td({ "data-label": "Waited", class: "figure" }, each.waited ? duration(each.waited) : ""),
    td({ "data-label": "Held", class: "figure" }, each.held !== null ? duration(each.held) : isOld ? "" : duration(Date.now() - each.began)),
    td({ "data-label": "Ended" }, each.ended ? badge(TONES[each.ended], ENDINGS[each.ended]) : isOld ? badge("quiet", "held then") : badge("good", "still held"), said(each), each.resolutions.map((resolution) => div(resolution.isDone ? "marked done" : "reopened", said(resolution))), each.late ? span({ class: "late" }, `late write refused ${moment(each.late.wall_ms)}`) : null),
    td({ "data-label": "Token", class: "figure" }, each.token),
  );

const said = ({ operator, reason }) => (operator ? span({ class: "faint", dir: "auto" }, ` by ${operator}: ${reason}`) : null);
