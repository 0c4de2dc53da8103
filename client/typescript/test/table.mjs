// A scripted node that keeps exclusive locks of single keys, with a queue, in virtual time.

import { problem, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

const EXPIRED = problem(409, "session_expired");

/** Start the node. A *hold* is `{ token, key, session, ended, outcome, isListed }`, where `ended` is "released" or "lost". */
export async function startTable(t) {
  const [holds, waiters, openSessions, answers] = [[], new Set(), new Set(), new Map()];
  const findHolder = (key) => holds.findLast((each) => each.key === key && !each.ended);

  function grant({ keys, session }) {
    const token = holds.length + 1;
    holds.push({ token, key: keys[0], session });
    return { token, keys };
  }

  function acquire(body) {
    if (!openSessions.has(body.session)) return EXPIRED;
    if (!findHolder(body.keys[0])) return grant(body);
    if (body.wait_ms === 0) return problem(409, "held");
    return new Promise((resolve) => {
      const waiter = { body, answer: (answer) => (waiters.delete(waiter), resolve(answer)) };
      waiters.add(waiter);
      void sleep(body.wait_ms).then(() => waiter.answer(problem(409, "wait_timeout")));
    });
  }

  function end(hold, ended) {
    hold.ended = ended;
    const next = [...waiters].find(({ body }) => body.keys[0] === hold.key);
    next?.answer(grant(next.body));
  }

  const { url } = await startNode(t, {
    sessions: ({ session, ttl_ms }) => (openSessions.add(session), { remaining_ms: ttl_ms }),
    "sessions/renew": ({ session }) => {
      if (!openSessions.has(session)) return EXPIRED;
      const listed = holds.filter((each) => each.session === session && each.isListed);
      return { remaining_ms: 10_000, forced: listed.map((each) => each.token) };
    },
    "locks/acquire": (body) => {
      const id = `${body.session}/${body.request_id}`;
      if (!answers.has(id)) answers.set(id, acquire(body));
      return answers.get(id);
    },
    "locks/release": ({ token, outcome }) => {
      const hold = holds[token - 1];
      hold.isListed = false;
      if (hold.ended) return problem(409, "not_held");
      hold.outcome = outcome;
      end(hold, "released");
      return {};
    },
  });

  return {
    url,
    holds,
    findHolder,
    findNewest: (key) => holds.findLast((each) => each.key === key),
    /** End the hold of `key`. Its client notices that at its next renewal. */
    force(key) {
      const hold = findHolder(key);
      hold.isListed = true;
      end(hold, "lost");
    },
    /** End all sessions. A client notices that at its next request. */
    expire() {
      openSessions.clear();
      for (const waiter of waiters) waiter.answer(EXPIRED);
      for (const hold of holds) hold.ended ??= "lost";
    },
  };
}
