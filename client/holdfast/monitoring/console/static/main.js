// The console's entry point: routing, polling, and the layout shared by all screens.
import { h, render } from "./preact.mjs";
import { signInForm } from "./sign_in.js";
import { NoResponseError, callApi, canChangeAnyKey, enterStore, hasToken, probeNode, setForcePrefixes } from "./api.js";
import { findReachableNodes } from "./failover.js";
import { a, code, div, header, main, nav, p, span, strong } from "./elements.js";
import { findRunningPause, pauseNotice, pollPause } from "./pause.js";
import { Poller } from "./poller.js";
import { findReading, forgetReadings, keepReading } from "./readings.js";
import { actionDialog } from "./action_dialog.js";
import { badge, notice, errorNotice, prose } from "./components.js";
import { SCREEN_NAMES, buildHash, parseRoute } from "./routes.js";
import * as closed from "./screens/closed.js";
import * as cluster from "./screens/cluster.js";
import * as lock from "./screens/lock.js";
import * as locks from "./screens/locks.js";
import * as session from "./screens/session.js";
import * as sessions from "./screens/sessions.js";
import { store } from "./store.js";
import { loadPeriods, verificationNotice } from "./verification.js";
import { pluralize, duration, formatTime } from "./format.js";

const SCREENS = { locks, lock, sessions, session, closed, cluster };
const MENU = { locks: "Locks", sessions: "Sessions", closed: "Closed keys", cluster: "Cluster" };
const PARENT_SCREENS = { lock: "locks", session: "sessions" };
const CAPACITY_CHECKS = ["limits", "done records", "redis keys", "history", "disk space"]; // their warnings show on every screen
const STATUS_EVERY_MS = 5000;
const DRAW_EVERY_MS = 500; // keeps durations ticking between responses, and shows an overdue poll
const STALE_MS = 5000; // a node that lags by more is shown as cut off
const AGE_SHOWN_FROM_MS = 7000; // only a page that has slowed its polls has older data
const FAILOVER_AFTER_MS = 3000; // long enough for a node to restart
const ELECTION_MS = 1000; // most leader elections finish within this time
const TYPING_MS = 250;

const refreshAll = () => [feed, status].forEach((each) => each.poll());
const root = document.getElementById("page");
const page = {
  cluster: null, report: null, findings: [], periods: [], seal: null, grantsPerSecond: null,
  action: null,
  open: (action) => change({ action }),
  find: (typed) => {
    route = { ...route, find: typed }; // immediately, because the next render overwrites the input
    clearTimeout(page.typing);
    const typedAt = location.hash;
    page.typing = setTimeout(() => {
      if (location.hash !== typedAt) return; // a link was just followed, and its hashchange event is still to come
      history.replaceState(null, "", buildHash(route.screen, typed, route.kind));
      navigate();
    }, TYPING_MS);
  },
  refreshAll,
  draw,
  // Whether the data may be stale; screens then offer no action that needs a leader.
  isStale: () => findSilentPoller() !== undefined || feed.problem !== null || isCutOff(),
  // Whether a store's grants are paused; a key without a holder is then not known to be free.
  isPaused: () => findRunningPause(pause) !== null,
};
let route = parseRoute(location.hash);
let feed, status, pause, reachableNodes = [];
let lastKnown = null; // the reading of this screen from when it was last open
let earlierSearch = null; // the reading that a screen keeps while it loads the result of a new search

const change = (what) => {
  Object.assign(page, what);
  draw();
};

// Polling

function startPolling() {
  feed?.stop();
  status?.stop();
  pause?.stop();
  forgetReadings(); // they may be those of another token
  feed = null;
  pause = store ? pollPause(draw) : null;
  status = new Poller(store ? loadStoreStatus : loadStatus, STATUS_EVERY_MS, onStatusUpdate);
  navigate();
}

function navigate() {
  clearTimeout(page.typing);
  const next = parseRoute(location.hash);
  const isOther = next.screen !== route.screen || next.name !== route.name;
  const previous = feed;
  earlierSearch = isOther || !previous ? null : findShownReading();
  lastKnown = findReading(next);
  route = next;
  previous?.stop();
  const screen = SCREENS[route.screen];
  const onUpdate = () => {
    if (feed.problem === null) keepReading(next, feed);
    draw();
  };
  feed = new Poller((known) => screen.load(next, known), screen.everyMs, onUpdate, screen.everyMsMax);
  if (previous && isSilent(previous)) feed.inheritSilence(previous);
  draw();
  if (isOther) showFromTheTop();
}

// Return the { value, at } that the screen shows, or null. Without an answer, that is the last one known for this screen.
function findShownReading() {
  if (route.screen === "cluster") return status.value && status;
  if (feed.value !== null) return feed;
  return (findSilentPoller() && lastKnown) ?? earlierSearch;
}

const measureAge = (reading) => performance.now() - reading.at;

// Move the focus to the new screen's content, for keyboard and screen reader users.
function showFromTheTop() {
  document.getElementById("content").focus({ preventScroll: true });
  scrollTo(0, 0);
}

async function loadStatus(before) {
  const [members, report, { findings }, periods] = await Promise.all([callApi("cluster"), callApi("cluster/node"), callApi("cluster/findings"), loadPeriods()]);
  const loadedAt = performance.now();
  const since = before ? (loadedAt - before.loadedAt) / 1000 : 0;
  const grants = before ? report.locks.grants_total - before.report.locks.grants_total : 0;
  setForcePrefixes(report.caller.force_prefixes);
  return { cluster: members, report, findings, periods, seal: report.seal, grantsPerSecond: since > 0 ? grants / since : null, loadedAt, age_ms: report.lag_ms };
}

// The header shows a store as it shows a cluster of one node.
async function loadStoreStatus() {
  const { name, locks, periods, seal } = await callApi("console/status", {});
  return { cluster: { cluster: name, node: store.kind, nodes: [] }, report: { locks }, periods, seal };
}

async function onStatusUpdate() {
  if (status.value) Object.assign(page, status.value);
  if (page.report?.leader === null) setTimeout(() => status.poll(), ELECTION_MS);
  draw();
  const isLost = status.silentMs > FAILOVER_AFTER_MS;
  reachableNodes = isLost ? await findReachableNodes(otherNodeUrls()) : [];
  // With a token, or with a dialog open, the person chooses: typed text would be lost, and a token is never sent to another address.
  if (reachableNodes.length > 0 && !hasToken() && page.action === null) location.replace(`${reachableNodes[0]}/ui/${location.hash}`);
  else if (isLost) draw();
}

function onTick() {
  if (!store && [feed, status].some((each) => each.waitingMs > DRAW_EVERY_MS)) probeNode();
  draw();
}

const otherNodeUrls = () => page.cluster?.nodes.filter((node) => node.name !== page.cluster.node).map((node) => node.http) ?? [];

// Rendering

function draw() {
  const screen = SCREENS[route.screen];
  document.title = `${screen.name(route)} · ${page.cluster?.cluster ?? "Holdfast"}`;
  const needsSignIn = [feed, status].some((each) => each?.problem?.code === "unauthenticated");
  const content = needsSignIn ? askForToken() : [pageNotices(), screenContent(screen)];
  render([pageHeader(), main({ id: "content", tabindex: -1 }, content), dialogue()], root);
}

const askForToken = () =>
  store
    ? notice("wait", p("Open the whole link that ", code("holdfast ui"), " has printed in its terminal. Each run has a new link, and each tab needs it."))
    : signInForm(hasToken(), startPolling);

const dialogue = () => (page.action ? actionDialog(page.action, () => change({ action: null }), refreshAll) : null);

function screenContent(screen) {
  const reading = findShownReading();
  // The clock of a cluster stands still without a quorum, so the durations of a node that is cut off do not tick.
  if (reading) return screen.view({ route, value: reading.value, age: isCutOff() ? 0 : measureAge(reading), page });
  if (findSilentPoller()) return p({ class: "empty" }, "This screen has no data from before the outage.");
  return feed.problem === null ? p({ class: "empty" }, "Loading…") : errorNotice(feed.problem);
}

const isSilent = (one) => one.silentMs > 0 || one.isOverdue;
const findSilentPoller = () => [feed, status, pause].find((each) => each && isSilent(each));

const pageHeader = () =>
  header(
    a({ class: "skip", href: "#content", onClick: skip }, "Skip to the content"),
    a({ class: "mark", href: "#/locks" }, strong("Holdfast"), span({ class: "faint" }, page.cluster?.cluster.replace(/#\d+$/, "") ?? "")),
    nav(
      { "aria-label": "Screens" },
      Object.entries(MENU).filter(([screen]) => SCREEN_NAMES.includes(screen)).map(([screen, words]) =>
        a({ key: screen, href: buildHash(screen), "aria-current": (PARENT_SCREENS[route.screen] ?? route.screen) === screen ? "page" : null }, words, menuBadge(screen)),
      ),
    ),
    div({ class: "state" }, state()),
  );

function skip(event) {
  event.preventDefault();
  document.getElementById("content").focus();
}

function menuBadge(screen) {
  const inDoubt = page.report?.locks.in_doubt ?? 0;
  if (screen === "closed" && inDoubt > 0) return span({ class: "count" }, inDoubt, page.report.locks.has_more ? "+" : "", span({ class: "unseen" }, " in doubt"));
  const bad = page.findings.filter((each) => each.severity === "bad").length;
  if (screen === "cluster" && bad > 0) return span({ class: "count" }, bad, span({ class: "unseen" }, " findings"));
  return null;
}

function state() {
  if (findSilentPoller()) return badge("bad", "no response");
  if (!page.cluster) return null;
  const reading = findShownReading();
  if (page.report.leader === null || isCutOff() || (reading && feed.problem)) return badge("wait", `${page.cluster.node}: stale`);
  const age = reading ? measureAge(reading) : 0;
  const freshness = age > AGE_SHOWN_FROM_MS ? `read ${duration(age)} ago` : "live";
  return badge("good", `${page.cluster.node}: ${freshness}${canChangeAnyKey() || page.report.caller?.admin ? "" : ", read-only"}`);
}

// Return by how much the node lagged when it sent the shown data; infinite if it had not caught up since it started.
function stalenessMs() {
  const lag = (findShownReading() ?? status).value?.age_ms;
  return lag === null ? Infinity : (lag ?? 0);
}

const isCutOff = () => stalenessMs() > STALE_MS;

// The notices about the locks stay during an outage, as the last known state.
const pageNotices = () => [sealNotice(), connectionNotice() ?? [pauseNotice(findRunningPause(pause)), healthNotice()], verificationNotice(page.periods), inDoubtNotice()];

function connectionNotice() {
  const silent = findSilentPoller();
  if (silent) return store ? storeNotice(silent.silentMs > 0 ? silent.problem : null) : unreachableNotice();
  if (page.report?.term === 0) return unfoundedNotice();
  if (isCutOff()) return cutOffNotice();
  return feed.problem && findShownReading() ? [errorNotice(feed.problem), p({ class: "faint" }, describeDataTime())] : null;
}

const sealNotice = () => (page.seal ? notice("bad", p(strong("Sealed: "), span({ dir: "auto" }, prose(page.seal)), ".")) : null);

const adviceLink = () => (route.screen === "cluster" ? null : a({ href: buildHash("cluster") }, "What to do"));

const unfoundedNotice = () =>
  notice(
    "wait",
    p(strong(`${page.cluster.node} has an empty data directory, and has never had a leader. `), "If the cluster has never run, found it with ", code("holdfast found"), "."),
    p("If it has run before, do not found it again, which would repeat payments. ", adviceLink()),
  );

const cutOffNotice = () =>
  notice(
    "wait",
    p(strong(`${page.cluster?.node ?? "This node"} is cut off. `), describeDataTime(), " ", adviceLink()),
    p("Other nodes may have newer data: ", links(otherNodeUrls())),
  );

function healthNotice() {
  const worst = page.findings.find((each) => each.severity === "bad") ?? page.findings.find((each) => CAPACITY_CHECKS.includes(each.check));
  if (!worst || route.screen === "cluster") return null;
  return notice(worst.severity === "bad" ? "bad" : "wait", p(strong(`${worst.check}: `), `${worst.seen}. `, a({ href: buildHash("cluster") }, "What to do")));
}

function inDoubtNotice() {
  const inDoubt = page.report?.locks.in_doubt ?? 0;
  if (inDoubt === 0 || route.screen !== "locks") return null;
  const found = strong(page.report.locks.has_more ? "At least " : "", pluralize(inDoubt, "key is", "keys are"), " in doubt. ");
  return notice("wait", p(found, `${inDoubt === 1 ? "Its" : "Their"} work may or may not have been done, or booked. `, a({ href: buildHash("closed") }, "Show")));
}

function describeDataTime() {
  const reading = findShownReading();
  if (!reading) return "";
  if (stalenessMs() === Infinity) return "The node has not reached a leader since it started, so its data may be incomplete.";
  const age = measureAge(reading) + stalenessMs();
  const what = reading === earlierSearch && reading !== lastKnown && reading !== status ? "What you see is the result of an earlier search," : "What you see is";
  return `${what} from ${formatTime(Date.now() - age)}, ${duration(age)} ago. Holds and leases may have ended since.`;
}

// `problem` is null while the request is only overdue.
const storeNotice = (problem) =>
  problem instanceof NoResponseError
    ? notice("bad", p(strong("holdfast ui is not responding. "), describeDataTime()), p("If it has been stopped, run it again and open its new link."))
    : notice("bad", p(strong(problem ? "The store cannot be read. " : "The store is not answering. "), describeDataTime()), problem ? p(problem.message) : null);

const unreachableNotice = () =>
  notice(
    "bad",
    p(strong(`${page.cluster?.node ?? "This node"} is not responding. `), describeDataTime()),
    otherNodeUrls().length === 0 ? null : reachableNodes.length > 0 ? p(`${reachableNodes.length > 1 ? "Reachable nodes" : "Reachable node"}: `, links(reachableNodes), hasToken() ? " (you will be asked for your token again)" : "") : p("Looking for another node: ", links(otherNodeUrls())),
  );

const links = (addresses) =>
  addresses.map((address) => [a({ key: address, href: `${address}/ui/${location.hash}` }, address), " "]);

// Keyboard shortcuts

function onKeyDown(event) {
  if (event.key !== "/" || event.target.matches("input, textarea") || page.action) return;
  event.preventDefault();
  const find = document.getElementById("find");
  if (find) find.select();
  else location.hash = buildHash("locks");
}

if (store) await enterStore();
addEventListener("hashchange", () => (store && location.hash.startsWith("#token=") ? location.reload() : navigate()));
addEventListener("keydown", onKeyDown);
setInterval(() => document.hidden || onTick(), DRAW_EVERY_MS);
startPolling();
