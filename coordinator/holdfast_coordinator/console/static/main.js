// The page: which screen is shown, what every screen shows around it, and when it is drawn anew.
import { h, render } from "./preact.mjs";
import { access } from "./access.js";
import { ask, hasToken, look } from "./api.js";
import { answering } from "./elsewhere.js";
import { a, div, header, main, nav, p, span, strong } from "./elements.js";
import { Feed } from "./feeds.js";
import { intervening } from "./intervening.js";
import { badge, notice, trouble } from "./parts.js";
import { hashOf, routeOf } from "./routes.js";
import * as closed from "./screen_closed.js";
import * as cluster from "./screen_cluster.js";
import * as lock from "./screen_lock.js";
import * as locks from "./screen_locks.js";
import * as session from "./screen_session.js";
import * as sessions from "./screen_sessions.js";
import { counted, duration, moment } from "./words.js";

const SCREENS = { locks, lock, sessions, session, closed, cluster };
const MENU = { locks: "Locks", sessions: "Sessions", closed: "Closed keys", cluster: "Cluster" };
const ABOVE = { lock: "locks", session: "sessions" };
const STATUS_EVERY_MS = 5000;
const DRAW_EVERY_MS = 1000; // durations go on between two answers
const OLD_MS = 5000; // a node that is so far behind is said to be cut off
const ELSEWHERE_AFTER_MS = 3000; // a node that restarts is back by then
const ELECTION_MS = 1000; // most are over by then
const TYPING_MS = 250;

const askAgain = () => [feed, status].forEach((each) => each.ask());
const root = document.getElementById("page");
const page = {
  cluster: null, report: null, findings: [], grantsPerSecond: null,
  action: null,
  open: (action) => change({ action }),
  find: (typed) => {
    route = { ...route, find: typed }; // at once, because the next drawing writes it into the field
    clearTimeout(page.typing);
    page.typing = setTimeout(() => {
      history.replaceState(null, "", hashOf(route.screen, typed));
      go();
    }, TYPING_MS);
  },
  askAgain,
  // What is shown may be over: say what was, and offer nothing that needs a leader.
  isOld: () => isSilent(status) || isSilent(feed) || behind() > OLD_MS,
};
let route = routeOf(location.hash);
let feed, status, elsewhere = [];

const change = (what) => {
  Object.assign(page, what);
  draw();
};

// -- what is asked ------------------------------------------------------------------------------------------------------------

function begin() {
  feed?.stop();
  status?.stop();
  status = new Feed(loadStatus, STATUS_EVERY_MS, told);
  go();
}

function go() {
  clearTimeout(page.typing);
  const next = routeOf(location.hash);
  const isOther = next.screen !== route.screen || next.name !== route.name;
  route = next;
  const before = isOther ? null : feed?.value;
  feed?.stop();
  const screen = SCREENS[route.screen];
  feed = new Feed((known) => screen.load(route, known), screen.everyMs, draw, screen.everyMsMax);
  if (before) Object.assign(feed, { value: before, at: performance.now() });
  draw();
  if (isOther) showFromTheTop();
}

// As with a new page: who uses a keyboard or a screen reader goes on at its content, and not at a link that is gone.
function showFromTheTop() {
  document.getElementById("content").focus({ preventScroll: true });
  scrollTo(0, 0);
}

async function loadStatus(before) {
  const [members, report, { findings }] = await Promise.all([ask("cluster"), ask("cluster/node"), ask("cluster/findings")]);
  const asked = performance.now();
  const since = before ? (asked - before.asked) / 1000 : 0;
  const grants = before ? report.locks.grants_total - before.report.locks.grants_total : 0;
  return { cluster: members, report, findings, grantsPerSecond: since > 0 ? grants / since : null, asked };
}

async function told() {
  if (status.value) Object.assign(page, status.value);
  if (page.report?.leader === null) setTimeout(() => status.ask(), ELECTION_MS);
  draw();
  const isLost = status.silentMs > ELSEWHERE_AFTER_MS;
  elsewhere = isLost ? await answering(others()) : [];
  // With a token, or with a dialog open, the person chooses: typed text would be lost, and a token is never sent to another address.
  if (elsewhere.length > 0 && !hasToken() && page.action === null) location.replace(`${elsewhere[0]}/ui/${location.hash}`);
  else if (isLost) draw();
}

const others = () => page.cluster?.nodes.filter((node) => node.name !== page.cluster.node).map((node) => node.http) ?? [];

// -- what is shown ------------------------------------------------------------------------------------------------------------

function draw() {
  const screen = SCREENS[route.screen];
  document.title = `${screen.name(route)} · ${page.cluster?.cluster ?? "Holdfast"}`;
  const isStranger = [feed, status].some((each) => each?.problem?.code === "unauthenticated");
  const content = isStranger ? access(hasToken(), begin) : [around(), shown(screen)];
  render([top(), main({ id: "content", tabindex: -1 }, content), dialogue()], root);
}

const dialogue = () => (page.action ? intervening(page.action, () => change({ action: null }), askAgain) : null);

function shown(screen) {
  if (feed.value !== null) return screen.view({ route, value: feed.value, age: feed.age, page });
  return feed.problem === null ? p({ class: "empty" }, "Asking…") : isSilent(feed) ? null : trouble(feed.problem);
}

const isSilent = (one) => one.silentMs > 0;

const top = () =>
  header(
    a({ class: "skip", href: "#content", onClick: skip }, "Skip to the content"),
    a({ class: "mark", href: "#/locks" }, strong("Holdfast"), span({ class: "faint" }, page.cluster?.cluster.replace(/#\d+$/, "") ?? "")),
    nav(
      { "aria-label": "Screens" },
      Object.entries(MENU).map(([screen, words]) =>
        a({ key: screen, href: hashOf(screen), "aria-current": (ABOVE[route.screen] ?? route.screen) === screen ? "page" : null }, words, marked(screen)),
      ),
    ),
    div({ class: "state" }, state()),
  );

function skip(event) {
  event.preventDefault();
  document.getElementById("content").focus();
}

function marked(screen) {
  const inDoubt = page.report?.locks.in_doubt ?? 0;
  if (screen === "closed" && inDoubt > 0) return span({ class: "count" }, inDoubt, span({ class: "unseen" }, " in doubt"));
  const bad = page.findings.filter((each) => each.severity === "bad").length;
  if (screen === "cluster" && bad > 0) return span({ class: "count" }, bad, span({ class: "unseen" }, " findings"));
  return null;
}

function state() {
  if (isSilent(status)) return badge("bad", "no answer");
  if (!page.cluster) return null;
  return page.report.leader === null || behind() > OLD_MS ? badge("wait", `${page.cluster.node}: old`) : badge("good", `${page.cluster.node}: live`);
}

// How old the answer was when the node gave it; null from a node that has not caught up since it started.
const behind = () => (feed?.value?.age_ms === null ? Infinity : (feed?.value?.age_ms ?? 0));

function around() {
  if (isSilent(status) || isSilent(feed)) return lost();
  if (behind() > OLD_MS)
    return notice(
      "wait",
      p(strong(`${page.cluster?.node ?? "This node"} is cut off. `), old(), " ", route.screen === "cluster" ? null : a({ href: hashOf("cluster") }, "What to do")),
      p("Other nodes may know more: ", links(others())),
    );
  if (feed.problem && feed.value) return trouble(feed.problem);
  return [failing(), doubtful()];
}

function failing() {
  const [worst] = page.findings;
  if (worst?.severity !== "bad" || route.screen === "cluster") return null;
  return notice("bad", p(strong(`${worst.check}: `), `${worst.seen}. `, a({ href: hashOf("cluster") }, "What to do")));
}

function doubtful() {
  const inDoubt = page.report?.locks.in_doubt ?? 0;
  if (inDoubt === 0 || route.screen !== "locks") return null;
  const found = strong(counted(inDoubt, "key is", "keys are"), " in doubt. ");
  return notice("wait", p(found, `${inDoubt === 1 ? "Its" : "Their"} work may or may not have been done. `, a({ href: hashOf("closed") }, "Show")));
}

const old = () =>
  behind() === Infinity
    ? "It has heard of no leader since it started, and may know little."
    : `What you see is ${duration(feed.age + behind())} old. Holds and leases may have ended since.`;

const lost = () =>
  notice(
    "bad",
    p(strong(`${page.cluster?.node ?? "This node"} does not answer. `), feed.value ? `What you see is from ${moment(Date.now() - feed.age)}.` : ""),
    others().length === 0 ? null : elsewhere.length > 0 ? p(`${elsewhere.length > 1 ? "These answer" : "This one answers"}: `, links(elsewhere), hasToken() ? " (you will be asked for your token again)" : "") : p("Looking for another node: ", links(others())),
  );

const links = (addresses) =>
  addresses.map((address) => [a({ key: address, href: `${address}/ui/${location.hash}` }, address), " "]);

// -- keys ---------------------------------------------------------------------------------------------------------------------

function pressed(event) {
  if (event.key !== "/" || event.target.matches("input, textarea") || page.action) return;
  event.preventDefault();
  const find = document.getElementById("find");
  if (find) find.select();
  else location.hash = hashOf("locks");
}

addEventListener("hashchange", go);
addEventListener("keydown", pressed);
setInterval(() => document.hidden || draw(), DRAW_EVERY_MS);
begin();
