openapi: 3.1.0
info:
  title: Holdfast
  version: "1"
  summary: Distributed locks with fencing tokens.
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    Every node answers every call. Durations are integers in milliseconds (`*_ms`).

    **Three outcomes.** A 2xx is done. A 4xx, and a 503 `no_leader` or `overloaded`, is a definite refusal: it took no effect and never
    will. A 504 `unknown_outcome`, a 500, or no answer at all is unknown: ask again with the same `request_id` (or the same `token`,
    for a release), of this node or another; asking again never does the thing twice.

    **Tokens.** Each grant has a token that is greater than that of every grant before it, over all keys, for ever. Give it to the
    resource that the lock protects, and let the resource refuse what comes with a smaller one.

    **Time.** Count `remaining_ms` from the moment at which the request was *sent*, not from when its answer came.

    **Media types.** Bodies are JSON, or msgpack with `Content-Type: application/msgpack`; no Content-Type means JSON, any other is a
    415. Answers are JSON, or msgpack if `Accept` names `application/msgpack`. Problems (RFC 9457) are always
    `application/problem+json`. Unknown fields and query parameters are refused. An optional field may be null, which means absent.

    **Secrets.** A session's id is known to its creator alone: whoever has it can act as the session. Others see `session_ref`, a keyed
    hash. Keys may be personal data: use `POST /v1/locks/read` where URLs are logged.

    The bounds given here are the defaults; `limits` in cluster.yml can change some. `quotas` bound what one tenant may use: their
    refusals are `limit_reached` with `limit` `quota.holds:payments/`, say. One with `retry_after_ms` (`quota.acquires_per_second:...`)
    says that this call was not passed on, and nothing of an earlier one under the same `request_id`.

    **Format level 5** is required for `attempt`, `outcome` of a release, `keys` of a complete and `result` of a resolve. Until all nodes
    are upgraded, such a request is refused with `conflict` (`no_leader` if the level may be about to rise), or by an older node with `bad_request`.

    **Who may call.** If `access` is set in cluster.yml, a call needs an identity: `Authorization: Bearer ...`, or a client certificate;
    else it is a 401. What an identity may do is granted as `acquire`, `read`, `force` and `admin`, for keys that begin with a prefix; else it
    is a 403, which is the same whether something is there or not. Listings and events show what may be read. A session
    belongs to the identity that opened it; for every other there is none of this id. `/healthz` and `/readyz` are open. If `access` is
    not set, everybody may do everything. A browser's request for a page of another site is a 403.
servers:
  - {url: /, description: any node}
security: [{}, {bearer: []}, {certificate: []}]
tags:
  - {name: sessions, description: One client's liveness.}
  - {name: locks, description: "Acquire, release, read."}
  - {name: operators, description: "Calls of an operator, with a name and a reason, which the history records."}
  - {name: history, description: Past and present events.}
  - {name: node, description: The node that answers.}
  - {name: console, description: The page for people.}

paths:
  /v1/sessions:
    post:
      tags: [sessions]
      operationId: openSession
      summary: Open a session.
      description: Idempotent under the same `session` and `ttl_ms`; another TTL under the same id is a `conflict`.
      requestBody: {$ref: "#/components/requestBodies/Open"}
      responses:
        "201":
          description: It is open.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Session"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Session"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/sessions/renew:
    post:
      tags: [sessions]
      operationId: renewSession
      summary: Renew the lease of a session.
      requestBody: {$ref: "#/components/requestBodies/SessionOnly"}
      responses:
        "200":
          description: The lease lasts for `remaining_ms` from now.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Renewed"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Renewed"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NoSuchSession"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/sessions/close:
    post:
      tags: [sessions]
      operationId: closeSession
      summary: End a session with all its holds and waits.
      requestBody: {$ref: "#/components/requestBodies/SessionOnly"}
      responses:
        "200":
          description: It has ended; `released` are the tokens of the holds that ended with it.
          content:
            application/json: {schema: {$ref: "#/components/schemas/SessionClosed"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/SessionClosed"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NoSuchSession"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/sessions/read:
    post:
      tags: [sessions]
      operationId: readSessions
      summary: Sessions, with what each holds and waits for.
      description: |
        With `session_ref` or `token` (of a hold): that session, or none if it has ended. Otherwise those whose owner begins with `owner`:
        first those with holds, the oldest hold first, then those that wait, then the others. There is no next page: narrow `owner`.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadSessions"}
      responses:
        "200":
          description: The sessions. Of each of several, five holds and five waits.
          content:
            application/json: {schema: {$ref: "#/components/schemas/SessionRows"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/SessionRows"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/acquire:
    post:
      tags: [locks]
      operationId: acquire
      summary: Acquire one or several keys, all or none.
      description: |
        `mode` exclusive: the only holder of the key. `shared`: any number of holders at the same time, and no exclusive one;
        with `limit`: at most so many. All wait in one queue, in the order of their requests.

        `on_unclean` says what happens to the keys if this hold expires, is forced or is released as `unclean`: they are open at once (`grant`), closed
        for `delay_ms` (`delay`), or closed until an operator resolves them (`refuse`). `require_clean` refuses this request rather than
        grant it on a key whose last hold ended so.

        With `session`: the hold ends with that session. With `ttl_ms`: the lock gets a session of its own, whose lease starts at the
        grant and which ends with the release; its id is in the answer, and is `session` if that is given too.

        `wait_ms` 0 answers `held` at once if a key is held or waited for. Otherwise the request stands in the queue of each of its
        keys. To wait again after `wait_timeout`, use a new `request_id`. To keep the place in the queue, repeat the request
        with the same one before the wait has ended. A caller that disconnects while it waits is removed from the queue.

        With `attempt`, the hold is an attempt at work that must happen once. The first key names the work; further keys are only locked.
        The grant reserves room for the result, or is refused with `limit_reached`. Every end of the hold leaves the first key in doubt,
        except `complete`, `cancel`, and a release as `no_effect` or `unused`. If that key is held, in doubt or done under another
        digest, the response is `payload_mismatch`.
      requestBody: {$ref: "#/components/requestBodies/Acquire"}
      responses:
        "200":
          description: Granted.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Grant"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Grant"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NoSuchSession"}
        "409": {$ref: "#/components/responses/NotGranted"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/release:
    post:
      tags: [locks]
      operationId: release
      summary: End a hold.
      description: A repeat gets the same response. With `not_held`, `ended` says how the hold ended, if that is still stored.
      requestBody: {$ref: "#/components/requestBodies/Release"}
      responses:
        "200":
          description: It is released.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Released"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Released"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NoSuchSession"}
        "409": {$ref: "#/components/responses/NotHeld"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/complete:
    post:
      tags: [locks]
      operationId: complete
      summary: End a hold and store the result of the work.
      description: |
        For `retain_ms` an acquire of its keys gets `already_done` with the result. Exclusive holds only. A repeat with the same result gets the
        same response, with the remaining time; 0 if the result has been dropped. A result is never dropped early: if no more can be stored, the
        call is refused (`limit_reached`), and the hold continues. An attempt has reserved its room, and completes only its first key.
      requestBody: {$ref: "#/components/requestBodies/Complete"}
      responses:
        "200":
          description: It has ended, and the result is stored.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Completed"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Completed"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/NotHeld"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/checkpoint:
    post:
      tags: [locks]
      operationId: checkpoint
      summary: Store the progress of the work.
      description: |
        The value is in every later grant of the keys, until a hold of theirs ends cleanly (completed, or released without a failure). The next one replaces
        it. Exclusive holds only; a token whose hold has ended is refused (`not_held`). Number the checkpoints of a hold if you ask again after a lost
        answer: one whose `number` does not rise above the last is answered in the same way and changes nothing.
        The checkpoint of a failed hold may be evicted when a new one needs room, unless its key is in doubt.
      requestBody: {$ref: "#/components/requestBodies/Checkpoint"}
      responses:
        "200":
          description: It is stored.
          content:
            application/json: {schema: {$ref: "#/components/schemas/CheckpointWritten"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/CheckpointWritten"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/NotHeld"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/force-release:
    post:
      tags: [operators]
      operationId: forceRelease
      summary: End the holds of a key by force.
      description: |
        They end as `forced`. `floor` is a new token, above all of theirs and below every later one: give it to the resource, which then refuses
        them too. Their clients learn it from their next renewal. With `token` only that hold ends, and a repeat gets the same floor again.
      requestBody: {$ref: "#/components/requestBodies/ForceRelease"}
      responses:
        "200":
          description: They have ended.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ForceReleased"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/ForceReleased"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/NotHeld"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/resolve:
    post:
      tags: [operators]
      operationId: resolve
      summary: Reopen a key that the hold of this token closed, or mark it as done.
      description: |
        Without `result` the key is reopened, and the next request runs the work again.
        It may be closed for any reason: `in_doubt`, `delay`, or `done` (whose result is then deleted). An unclean end that has not closed the key counts
        as resolved from then on, for those who `require_clean`. `resolved` is false if there is no such closure.

        With `result` the key is done: for `retain_ms` an acquire gets `already_done`. This also corrects the result of a done key, and
        closes a free key whose last hold has this token and failed, expired or was forced. The digest of an attempt is kept. A repeat
        with the same result changes nothing, and `resolved` is true again. The done record gets a new token, so that an outdated request
        cannot reopen it; use that token to correct or reopen it.
      requestBody: {$ref: "#/components/requestBodies/Resolve"}
      responses:
        "200":
          description: "`resolved` says whether the token matched."
          content:
            application/json: {schema: {$ref: "#/components/schemas/Resolved"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Resolved"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/cancel:
    post:
      tags: [locks]
      operationId: cancel
      summary: Withdraw an acquire by its request id.
      description: Its waiter is removed; if it was granted meanwhile, the hold is released as `unused`.
      requestBody: {$ref: "#/components/requestBodies/Cancel"}
      responses:
        "200":
          description: It has neither a waiter nor a hold. `released` is the token of the hold that this call ended, or null.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Cancelled"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Cancelled"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NoSuchSession"}
        "409": {$ref: "#/components/responses/NotHeld"}
        "410": {$ref: "#/components/responses/SessionExpired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/locks/late-write:
    post:
      tags: [locks]
      operationId: reportLateWrite
      summary: Report that a resource has refused a write with an old fence.
      description: |
        For people: the console, explain and the history of the key show it. It changes no lock. The node that is asked keeps the latest
        1000 reports in its memory, so report to every node. A repeat changes nothing.
      requestBody: {$ref: "#/components/requestBodies/LateWrite"}
      responses:
        "200":
          description: The node shows it from now on.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Noted"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Noted"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/read:
    post:
      tags: [locks]
      operationId: readLocks
      summary: As GET /v1/locks, for keys that must not be in an access log.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/Read"}
      responses:
        "200": {$ref: "#/components/responses/Locks"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks:
    get:
      tags: [locks]
      operationId: listLocks
      summary: One lock (`key`), or a page of those that begin with `prefix`.
      description: |
        With `key`: that lock, also if it is free; it cannot be combined with `prefix`, `limit` or `after`. Otherwise: the locks that are
        held or waited for, in the order of their keys' bytes; pass `next` as `after` for the next page.
      parameters:
        - {name: key, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {name: prefix, in: query, required: false, description: "Empty, or absent: all.", schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: limit, in: query, required: false, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
        - {name: after, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200": {$ref: "#/components/responses/Locks"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/check:
    get:
      tags: [locks]
      operationId: check
      summary: Whether a token is that of the present hold.
      description: Advisory. The response may be outdated when it arrives; only the resource's own check of the token is reliable.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {name: token, in: query, required: true, schema: {$ref: "#/components/schemas/Token"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: The answer.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Check"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Check"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/explain:
    get:
      tags: [locks]
      operationId: explain
      summary: Explain the state of a key.
      description: |
        The lock as `GET /v1/locks?key=` shows it; for each of its waiters the holds that have to end before it is granted, on any of the keys that
        it wants; and how long grants of this key have taken and lasted, as far as the event log reaches.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: The explanation.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Explanation"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Explanation"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [locks]
      operationId: explainKey
      summary: As GET /v1/locks/explain, for keys that must not be in an access log.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/Explain"}
      responses:
        "200":
          description: The explanation.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Explanation"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Explanation"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/top:
    post:
      tags: [locks]
      operationId: topLocks
      summary: The locks with the longest queues or the oldest holds.
      description: |
        `by` waiters: those with the longest queues first, then those that have been held the longest. `held`: the latter alone.
        There is no next page: narrow the prefix. GET /v1/locks lists all by name.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadTop"}
      responses:
        "200":
          description: The locks, each at a glance.
          content:
            application/json: {schema: {$ref: "#/components/schemas/TopLocks"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/TopLocks"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/wait-chain:
    post:
      tags: [locks]
      operationId: waitChain
      summary: The holder of a key, the holder of what that one waits for, and so on.
      description: |
        The last link is the cause. With `cycle` it waits for an earlier one, which is probably a deadlock. (Where each request names its
        `context`, the one that would complete the cycle is refused as a `deadlock`.) Of several holders of a key the oldest is followed;
        at most 20 links.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/Explain"}
      responses:
        "200":
          description: The links, from the holder of this key on; none if it is free.
          content:
            application/json: {schema: {$ref: "#/components/schemas/WaitChain"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/WaitChain"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/closed:
    get:
      tags: [locks]
      operationId: listClosed
      summary: The free keys that are not granted.
      description: |
        Those in doubt stay closed until an operator resolves them. In the order of their keys' bytes; pass `next` as `after` for the next page.
      parameters:
        - {name: prefix, in: query, required: false, description: "Empty, or absent: all.", schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: by, in: query, required: false, schema: {$ref: "#/components/schemas/ClosedBy"}}
        - {name: limit, in: query, required: false, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
        - {name: after, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ClosedPage"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/ClosedPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/closed/read:
    post:
      tags: [locks]
      operationId: readClosed
      summary: As GET /v1/closed, for keys that must not be in an access log.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadClosed"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ClosedPage"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/ClosedPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/history:
    get:
      tags: [history]
      operationId: history
      summary: The events of a key, oldest first.
      description: |
        As far back as the event log reaches (`first_revision`). `from_ms` and `to_ms` limit the time of display (`wall_ms`),
        both inclusive; Holdfast decides nothing by that time. Pass `next` as `after` for the next page.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {name: from_ms, in: query, required: false, description: "Unix milliseconds.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: to_ms, in: query, required: false, description: "Unix milliseconds; not before from_ms.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: after, in: query, required: false, description: "A revision.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: limit, in: query, required: false, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/HistoryPage"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/HistoryPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/history/read:
    post:
      tags: [history]
      operationId: readHistory
      summary: As GET /v1/history, for keys that must not be in an access log.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadHistory"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/HistoryPage"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/HistoryPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/history/export:
    get:
      tags: [history]
      operationId: exportHistory
      summary: The whole event log, as JSON Lines that can be checked offline.
      description: |
        First a line `trail`; then for each full block a line `block` and its records, a line each; then `open` and the records that no
        hash covers yet; then a line `end`, without which the file was cut off. Branch on `line`: a record has none.

        `hash` = BLAKE2b-256 over: `before`, the hash of the block before it; `first`, its first revision, in 8 bytes big-endian; and its
        records in msgpack: a list of lists, each with the members of `Record` in the order described there, without `revision`, up to
        the last one that is there (null where one between is absent). `holdfast history verify FILE` does it.

        Whole blocks are sent: with `after` the file begins with the block that has the revision after it. A file continues another one
        if its first `before` is the other one's last `hash`.
      parameters:
        - {name: after, in: query, required: false, description: A revision., schema: {$ref: "#/components/schemas/Count"}}
      responses:
        "200":
          description: The event log at this moment, also the events that are dropped meanwhile.
          content: {application/jsonl: {schema: {type: string}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410": {$ref: "#/components/responses/NoLongerKept"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/events:
    get:
      tags: [history]
      operationId: events
      summary: Follow events (server-sent events).
      description: |
        `id` is the revision, `event` the kind, `data` a `Record` in JSON with the keys under `prefix` alone. The first event is `at`
        (`EventAt`): what follows its revision is sent, in the order of the log and without gaps. Without `after` and `Last-Event-ID`
        that is what happens from now on. The stream has the events that this node has applied; revisions are the same on all
        nodes, so a reader can continue at any of them.

        If the node ends the stream, its last event is `gone` (`EventGone`) with the reason: `no_longer_kept` (the next records
        were dropped: read the locks again, and watch from now on), `slow_reader` (it read nothing for 10 s),
        `stopping` (use another node). A comment line comes after 10 s without an event.
      parameters:
        - {name: prefix, in: query, required: false, description: "Empty, or absent: all.", schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: after, in: query, required: false, description: A revision., schema: {$ref: "#/components/schemas/Count"}}
        - name: Last-Event-ID
          in: header
          required: false
          description: The last `id` that the reader has seen; empty if none. It goes before `after`.
          schema: {type: string, pattern: "^[0-9]{0,16}$"}
      responses:
        "200":
          description: The stream; the schema is that of one event in it.
          content: {text/event-stream: {schema: {$ref: "#/components/schemas/Event"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410": {$ref: "#/components/responses/NoLongerKept"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/stream:
    get:
      tags: [locks]
      operationId: stream
      summary: One WebSocket for all of a client's calls.
      description: |
        Binary messages, each a msgpack array of operations, or of answers: acquires, releases, renewals and the like, many to a message, each
        under a number of the client's, answered in any order. Lost leases are pushed. It supports the same calls at a fraction of their cost;
        docs/reference/stream.md describes every field. If the connection breaks, repeat the request with the same `request_id`, `token` or `session`, here
        or at another node.
      responses:
        "101": {description: "The connection is a WebSocket now; the node sends the first message."}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403":
          description: "`forbidden`: the request comes from a page of another origin."
          content: {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "426":
          description: "`upgrade_required`: this is no request for a WebSocket."
          content: {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster:
    get:
      tags: [node]
      operationId: cluster
      summary: The cluster as this node sees it.
      parameters:
        - name: state_hash
          in: query
          description: |
            `true` adds the hash of the whole replicated state. Nodes that show the same `applied_index` must show the same hash; a
            difference is a defect. The node does nothing else while it computes it, so it is refused (`limit_reached`) beyond
            20,000 sessions, holds and remembered things: compare snapshots then.
          schema: {type: string, enum: ["true", "false"], default: "false"}
      responses:
        "200":
          description: This node's own view; asked of nobody else.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Cluster"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Cluster"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/LimitReached"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/node:
    get:
      tags: [node]
      operationId: node
      summary: The report of this node, for operators.
      description: |
        Its version and clock, its disk, its certificates, and the settings that should be the same on all nodes. `holdfast doctor`
        asks every node and compares. Nothing here names a key, an owner or a secret.
      responses:
        "200":
          description: This node alone; asked of nobody else.
          content:
            application/json: {schema: {$ref: "#/components/schemas/NodeReport"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/NodeReport"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/findings:
    get:
      tags: [node]
      operationId: findings
      summary: What is wrong as far as this node knows, and what to do.
      description: |
        A majority at risk, a node that is behind, a slow or full disk, certificates that expire soon, done records near their limits.
        `holdfast doctor` asks all nodes and
        also compares their clocks, settings and versions.
      responses:
        "200":
          description: The findings, the bad ones first.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Findings"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Findings"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/step-down:
    post:
      tags: [node]
      operationId: stepDown
      summary: Transfer the leadership to another node. Every node accepts the call.
      description: Callers are delayed, and none is refused. A body is optional; its content goes into the audit log.
      requestBody: {$ref: "#/components/requestBodies/StepDown"}
      responses:
        "200":
          description: Another node leads; `leader` is its name.
          content:
            application/json: {schema: {$ref: "#/components/schemas/SteppedDown"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/SteppedDown"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/replace-node:
    post:
      tags: [node]
      operationId: replaceNode
      summary: Admit a node that has lost its data directory, with the directory that it has now.
      description: |
        A node that comes back with an empty or another data directory is refused by all others, because it has lost what it
        acknowledged. Start it first, then call this: its present directory is admitted, in place of the lost one, which is refused
        from then on. It counts as a voter only after it has caught up. The call can be repeated.
      requestBody: {$ref: "#/components/requestBodies/Replace"}
      responses:
        "200":
          description: It is admitted.
          content:
            application/json: {schema: {$ref: "#/components/schemas/NodeReplaced"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/NodeReplaced"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/members/add:
    post:
      tags: [node]
      operationId: addMember
      summary: Add a node to the cluster while it serves.
      description: |
        Start the node first, with an empty data directory. It gets the log from the leader, and votes once it has caught up: `votes` of
        `GET /v1/cluster` says so. One node joins at a time. Every node must run a version that knows format level 4. What is unsafe is
        refused with the reason. Asking again is harmless.
      requestBody: {$ref: "#/components/requestBodies/AddMember"}
      responses:
        "200":
          description: It belongs to the cluster, and learns.
          content:
            application/json: {schema: {$ref: "#/components/schemas/MemberAdded"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/MemberAdded"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/members/remove:
    post:
      tags: [node]
      operationId: removeMember
      summary: Remove a node from the cluster while it serves.
      description: |
        Refused if the other nodes could then decide nothing. If the node leads, another one does first. Stop it afterwards.
      requestBody: {$ref: "#/components/requestBodies/RemoveMember"}
      responses:
        "200":
          description: It does not belong to the cluster any more.
          content:
            application/json: {schema: {$ref: "#/components/schemas/MemberRemoved"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/MemberRemoved"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/reload:
    post:
      tags: [node]
      operationId: reload
      summary: Read the addresses of the other nodes from cluster.yml again.
      description: |
        Only the addresses of one other node may have changed, and `epoch` must be one more than before; that node must not be
        connected. Anything else is refused with a sentence, and the node continues as before. The call can be repeated.
        `holdfast replace-node NODE --config FILE` asks one node after another. No body is read.
      responses:
        "200":
          description: This node uses the addresses of that epoch.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Reloaded"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Reloaded"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/backup:
    post:
      tags: [node]
      operationId: backup
      summary: The whole state after one entry of the log, as a file.
      description: |
        Everything that was acknowledged before the call is in it. The node takes a snapshot and sends it; it serves meanwhile, and
        sends one backup at a time. Its head has the name of the cluster, the index and term of the entry, the length and the
        SHA-256. It contains keys and the ids of sessions. `holdfast backup FILE` writes and checks it, `holdfast restore FILE` begins
        a cluster from it. No body is read.
      responses:
        "200":
          description: The file. If it is shorter than its head says, it was cut off.
          content: {application/octet-stream: {schema: {type: string, format: binary}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/openapi.yaml:
    get:
      tags: [node]
      operationId: openapi
      summary: This document.
      responses:
        "200":
          description: OpenAPI 3.1.
          content: {application/yaml: {schema: {type: object}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /:
    get:
      security: []
      tags: [console]
      operationId: root
      summary: Redirects to the console.
      responses:
        "307": {description: To `ui/`., headers: {Location: {required: true, schema: {type: string}}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /ui:
    get:
      security: []
      tags: [console]
      operationId: consoleRoot
      summary: Redirects to the console.
      responses:
        "307": {description: To `ui/`., headers: {Location: {required: true, schema: {type: string}}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /ui/:
    get:
      security: []
      tags: [console]
      operationId: console
      summary: The console, a page for people that makes the calls described here.
      description: It contains nothing about the cluster, so it needs no identity. `console` in cluster.yml turns it off.
      responses:
        "200": {description: The page., content: {text/html: {schema: {type: string}}}}
        "304": {description: The browser has this version.}
        "503": {$ref: "#/components/responses/Unavailable"}

  /ui/{file}:
    get:
      security: []
      tags: [console]
      operationId: consoleFile
      summary: A file of the console.
      parameters: [{name: file, in: path, required: true, schema: {type: string, minLength: 1}}]
      responses:
        "200":
          description: The file.
          content:
            text/html: {schema: {type: string}}
            text/css: {schema: {type: string}}
            text/javascript: {schema: {type: string}}
            image/svg+xml: {schema: {type: string}}
        "304": {description: The browser has this version.}
        "400": {$ref: "#/components/responses/BadRequest"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /healthz:
    get:
      security: []
      tags: [node]
      operationId: healthz
      summary: The process is alive.
      responses:
        "200":
          description: It is.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Alive"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Alive"}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /readyz:
    get:
      security: []
      tags: [node]
      operationId: readyz
      summary: The node is ready for callers.
      responses:
        "200":
          description: A leader is known, and this node has applied nearly all that is committed.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Ready"}}
            application/msgpack: {schema: {$ref: "#/components/schemas/Ready"}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /metrics:
    get:
      tags: [node]
      operationId: metrics
      summary: For Prometheus.
      description: >-
        Of this node alone; all names begin with `holdfast_`. `build_info` has the version. Requests: `http_request_duration_seconds`, `acquire_wait_seconds`,
        `rejected_total`. Raft: `raft_leader`, `raft_leader_known`, `raft_term`, `raft_commit_lag_entries`, `raft_leader_changes_total`,
        `raft_frames_rejected_total`, `raft_peers`, `raft_peers_connected`, `ready`, `loop_stalls_total`. Versions: `format_level`, `format_level_max`.
        Locks: `locks_held`, `waiters`, `sessions`, `grants_total`, `releases_total`, `lease_expired_total`, `sessions_expired_total`, `wait_timeouts_total`,
        `token_last`. Certificates: `certificate_not_after_seconds`. Disk: `disk_free_bytes`, `journal_fsync_duration_seconds`, `journal_bytes`, `journal_segments`, `log_entries`,
        `apply_duration_seconds`. Snapshots: `snapshot_index`, `snapshot_bytes`, `snapshot_duration_seconds`,
        `snapshots_total` by outcome (`taken`, `failed`: an operator should look at the log, `superseded`), `snapshots_sent_total`,
        `snapshots_installed_total`. The lock service: `closed_keys` by what closes them (`delay`, `in_doubt`, `done`), `checkpoints`,
        `forced_total`, `deadlocks_total`, `watchers`, `streams`, `watches_ended_total` by reason, `trail_revision`, `trail_first_revision`, `limit_reached_total` by limit.
        Connections: `http_connections`, `http_connections_ended_total` by reason.
      responses:
        "200":
          description: The text exposition format, or OpenMetrics if `Accept` names it.
          content:
            text/plain: {schema: {type: string}}
            application/openmetrics-text: {schema: {type: string}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}

components:
  securitySchemes:
    bearer: {type: http, scheme: bearer, description: "What `holdfast credential new` printed."}
    certificate: {type: mutualTLS, description: "By a DNS or URI name in its subjectAltName."}

  parameters:
    consistency:
      name: consistency
      in: query
      required: false
      description: |
        `linearizable`: the answer includes everything that was acknowledged to anybody before the request was made. `local`: this
        node's own view, also without a leader; the answer has `age_ms`.
      schema: {type: string, enum: [linearizable, local], default: linearizable}

  requestBodies:
    Open:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/OpenRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/OpenRequest"}}
    SessionOnly:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/SessionRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/SessionRequest"}}
    Acquire:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/AcquireRequest"}
          examples:
            atOnce:
              summary: Without a wait, with a session of its own.
              value: {key: 1234collectPayment, ttl_ms: 10000}
            waiting:
              summary: Several keys, with a wait of up to five seconds and a request id.
              value: {keys: [customers/1234, payments/77], session: 5b0c3c60f1c949e29a3a9a1f3f0a5c11, wait_ms: 5000, request_id: 1}
            reader:
              summary: One of any number of readers.
              value: {key: reports/2026, ttl_ms: 10000, mode: shared}
            permit:
              summary: One of at most three.
              value: {key: psp/calls, ttl_ms: 10000, mode: shared, limit: 3}
            withMoney:
              summary: If its holder dies, an operator has to resolve the key.
              value: {key: payments/78, ttl_ms: 10000, on_unclean: refuse, require_clean: true, context: worker 7}
            noTokenChecked:
              summary: If its holder dies, the key stays closed until its last calls must have ended.
              value: {key: legacy/export, ttl_ms: 10000, on_unclean: delay, delay_ms: 60000}
        application/msgpack: {schema: {$ref: "#/components/schemas/AcquireRequest"}}
    Release:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ReleaseRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReleaseRequest"}}
    Complete:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/CompleteRequest"}
          example: {session: 5b0c3c60f1c949e29a3a9a1f3f0a5c11, token: 17, result: '{"capture": "c-9"}', retain_ms: 86400000}
        application/msgpack: {schema: {$ref: "#/components/schemas/CompleteRequest"}}
    Checkpoint:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/CheckpointRequest"}
          example: {session: 5b0c3c60f1c949e29a3a9a1f3f0a5c11, token: 17, value: "psp_called ref=77"}
        application/msgpack: {schema: {$ref: "#/components/schemas/CheckpointRequest"}}
    ForceRelease:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ForceReleaseRequest"}
          example: {key: payments/77, token: 17, reason: its machine is gone, operator: ops@example.org}
        application/msgpack: {schema: {$ref: "#/components/schemas/ForceReleaseRequest"}}
    Resolve:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ResolveRequest"}
          example: {key: payments/78, token: 18, reason: the provider has no such capture, operator: ops@example.org}
        application/msgpack: {schema: {$ref: "#/components/schemas/ResolveRequest"}}
    LateWrite:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/LateWriteRequest"}
          example: {key: payments/77, fence: 17, highest: 18}
        application/msgpack: {schema: {$ref: "#/components/schemas/LateWriteRequest"}}
    Explain:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ExplainRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ExplainRequest"}}
    ReadClosed:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ReadClosedRequest"}
          example: {prefix: payments/, by: in_doubt}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadClosedRequest"}}
    ReadHistory:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ReadHistoryRequest"}
          example: {key: payments/77, from_ms: 1790000000000, to_ms: 1790000060000}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadHistoryRequest"}}
    ReadSessions:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ReadSessionsRequest"}
          example: {owner: worker-}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadSessionsRequest"}}
    ReadTop:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ReadTopRequest"}
          example: {prefix: payments/, by: waiters}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadTopRequest"}}
    StepDown:
      required: false
      content:
        application/json: {schema: {$ref: "#/components/schemas/StepDownRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/StepDownRequest"}}
    Cancel:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/CancelRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/CancelRequest"}}
    Replace:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ReplaceRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReplaceRequest"}}
    AddMember:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/AddMemberRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/AddMemberRequest"}}
    RemoveMember:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/RemoveMemberRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/RemoveMemberRequest"}}
    Read:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ReadRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadRequest"}}

  schemas:
    # -- fields
    Key:
      description: At most 512 bytes of UTF-8, compared as bytes, without control characters. `/` gives it a hierarchy.
      type: string
      minLength: 1
      maxLength: 512
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]+$"
    Prefix:
      type: string
      maxLength: 512
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"
    SessionId:
      description: The creator's secret. Make it of 128 random bits.
      type: string
      minLength: 16
      maxLength: 64
      pattern: "^[A-Za-z0-9._~-]+$"
    SessionRef:
      description: A keyed hash of a session's id; the same on every node.
      type: string
    Token: {type: integer, minimum: 1, maximum: 9007199254740991}
    Ttl: {type: integer, minimum: 1000, maximum: 86400000, description: Milliseconds.}
    Count: {type: integer, minimum: 0, maximum: 9007199254740991}
    Milliseconds: {type: integer, minimum: 0, maximum: 9007199254740991}
    RequestId:
      description: |
        The idempotency key of one acquire within its session; never derived from the message that is being processed. Integers
        count up and can be acknowledged with `settled`; strings are stored until the session ends.
      type: [integer, string]
      minimum: 0
      maximum: 9007199254740991
      minLength: 1
      maxLength: 128
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]+$"
    Owner:
      description: The name of the holder, for people. At most 256 bytes, without control characters.
      type: string
      maxLength: 256
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"
    Context:
      description: |
        Names one task or thread of the session. An acquire that would wait in a circle of such tasks is refused (`deadlock`); requests
        without a context take no part in that. At most 128 bytes, without control characters.
      type: string
      maxLength: 128
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"
    Mode: {type: string, enum: [exclusive, shared], default: exclusive}
    Permits: {type: integer, minimum: 1, maximum: 1000000, description: So many may hold the key at once.}
    OnUnclean: {type: string, enum: [grant, delay, refuse], default: grant}
    Delay: {type: integer, minimum: 1, maximum: 3600000, description: Milliseconds.}
    Ended: {type: string, enum: [released, completed, expired, forced], description: "The first two are the holder's own calls. A failed hold is `released`."}
    ClosedBy:
      type: string
      enum: [delay, in_doubt, done]
      description: "`delay`: for a while. `in_doubt`: until it is resolved or recovered. `done`: the work was completed; until the result is forgotten."
    Value: {type: string, maxLength: 4096, description: At most 4096 bytes of UTF-8; the program's own.}
    Reason: {type: string, minLength: 1, maxLength: 512, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*[^\\s\\u0000-\\u001f\\u007f-\\u009f][^\\u0000-\\u001f\\u007f-\\u009f]*$", description: Why. The history records it. Not blank.}
    Operator: {type: string, minLength: 1, maxLength: 256, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*[^\\s\\u0000-\\u001f\\u007f-\\u009f][^\\u0000-\\u001f\\u007f-\\u009f]*$", description: Who. The history records it. Not blank.}

    # The same, or null, which means absent.
    OptionalKey: {type: [string, "null"], minLength: 1, maxLength: 512, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]+$"}
    OptionalPrefix: {type: [string, "null"], maxLength: 512, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"}
    OptionalSessionId: {type: [string, "null"], minLength: 16, maxLength: 64, pattern: "^[A-Za-z0-9._~-]+$"}
    OptionalPermits: {type: [integer, "null"], minimum: 1, maximum: 1000000}
    OptionalDelay: {type: [integer, "null"], minimum: 1, maximum: 3600000}
    OptionalToken: {type: [integer, "null"], minimum: 1, maximum: 9007199254740991}
    OptionalCount: {type: [integer, "null"], minimum: 0, maximum: 9007199254740991}
    OptionalTtl: {type: [integer, "null"], minimum: 1000, maximum: 86400000}
    OptionalOwner: {type: [string, "null"], maxLength: 256, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"}
    OptionalReason: {type: [string, "null"], minLength: 1, maxLength: 512, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*[^\\s\\u0000-\\u001f\\u007f-\\u009f][^\\u0000-\\u001f\\u007f-\\u009f]*$"}
    OptionalOperator: {type: [string, "null"], minLength: 1, maxLength: 256, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*[^\\s\\u0000-\\u001f\\u007f-\\u009f][^\\u0000-\\u001f\\u007f-\\u009f]*$"}
    OptionalContext: {type: [string, "null"], maxLength: 128, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"}
    OptionalRequestId:
      type: [integer, string, "null"]
      minimum: 0
      maximum: 9007199254740991
      minLength: 1
      maxLength: 128
      pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]+$"

    # -- requests
    OpenRequest:
      type: object
      additionalProperties: false
      required: [ttl_ms]
      properties:
        ttl_ms: {$ref: "#/components/schemas/Ttl"}
        session: {$ref: "#/components/schemas/OptionalSessionId", description: The node makes one if it is absent.}
        owner: {$ref: "#/components/schemas/OptionalOwner"}
    SessionRequest:
      type: object
      additionalProperties: false
      required: [session]
      properties:
        session: {$ref: "#/components/schemas/SessionId"}
    Attempt:
      type: object
      additionalProperties: false
      required: [digest]
      properties:
        digest:
          description: Identifies the arguments of the work, for example by their SHA-256. Compared as text; at most 128 bytes of UTF-8.
          type: string
          minLength: 1
          maxLength: 128
          pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]+$"
        recover:
          description: Accept a key that an earlier attempt left in doubt, instead of `in_doubt`. The grant then has `recovering`.
          type: [boolean, "null"]
          default: false
    AcquireRequest:
      description: |
        Exactly one of `key` and `keys`; at least one of `session` and `ttl_ms`; `request_id` and `settled` need `session`. `limit` goes
        with mode shared, `on_unclean` other than `grant` with mode exclusive; `delay_ms` goes with `on_unclean` delay, and is required then.
        `attempt` goes with mode exclusive, and with neither `on_unclean` nor `require_clean`.
        A requested key has no invisible characters, no space at its ends, and is in Unicode's composed form (NFC).
      type: object
      additionalProperties: false
      properties:
        key: {$ref: "#/components/schemas/OptionalKey"}
        keys:
          type: [array, "null"]
          minItems: 1
          maxItems: 64
          uniqueItems: true
          items: {$ref: "#/components/schemas/Key"}
        session: {$ref: "#/components/schemas/OptionalSessionId"}
        ttl_ms: {$ref: "#/components/schemas/OptionalTtl"}
        wait_ms: {type: [integer, "null"], minimum: 0, maximum: 30000, default: 0}
        mode: {oneOf: [{$ref: "#/components/schemas/Mode"}, {type: "null"}]}
        limit: {$ref: "#/components/schemas/OptionalPermits"}
        on_unclean: {oneOf: [{$ref: "#/components/schemas/OnUnclean"}, {type: "null"}]}
        delay_ms: {$ref: "#/components/schemas/OptionalDelay"}
        require_clean: {type: [boolean, "null"], default: false}
        request_id: {$ref: "#/components/schemas/OptionalRequestId"}
        settled:
          description: Acknowledged up to this integer request id. The ids up to it are not executed again in this session, and their outcomes are deleted.
          type: [integer, "null"]
          minimum: 0
          maximum: 9007199254740991
        owner: {$ref: "#/components/schemas/OptionalOwner"}
        context: {$ref: "#/components/schemas/OptionalContext"}
        attempt: {oneOf: [{$ref: "#/components/schemas/Attempt"}, {type: "null"}]}
      allOf:
        - anyOf:
            - {required: [key, session], properties: {key: {type: string}, keys: {type: "null"}, session: {type: string}}}
            - {required: [keys, session], properties: {key: {type: "null"}, keys: {type: array}, session: {type: string}}}
            - required: [key, ttl_ms]
              properties: {key: {type: string}, keys: {type: "null"}, ttl_ms: {type: integer}, request_id: {type: "null"}, settled: {type: "null"}}
            - required: [keys, ttl_ms]
              properties: {key: {type: "null"}, keys: {type: array}, ttl_ms: {type: integer}, request_id: {type: "null"}, settled: {type: "null"}}
        - anyOf:
            - properties: {mode: {enum: [exclusive, null]}, limit: {type: "null"}, on_unclean: {enum: [grant, refuse, null]}, delay_ms: {type: "null"}, attempt: {type: "null"}}
            - required: [on_unclean, delay_ms]
              properties: {mode: {enum: [exclusive, null]}, limit: {type: "null"}, on_unclean: {const: delay}, delay_ms: {type: integer}, attempt: {type: "null"}}
            - required: [mode]
              properties: {mode: {const: shared}, on_unclean: {enum: [grant, null]}, delay_ms: {type: "null"}, attempt: {type: "null"}}
            - required: [attempt]
              properties:
                attempt: {type: object}
                mode: {enum: [exclusive, null]}
                limit: {type: "null"}
                on_unclean: {enum: [grant, null]}
                delay_ms: {type: "null"}
                require_clean: {enum: [false, null]}
    ReleaseRequest:
      type: object
      additionalProperties: false
      required: [token, session]
      properties:
        token: {$ref: "#/components/schemas/Token"}
        session: {$ref: "#/components/schemas/SessionId"}
        outcome:
          description: |
            Absent: a clean end, which deletes the checkpoint; for an attempt, the same as `failed`.

            * `failed`: the work is unfinished. The checkpoint stays, and the next grant has `previous.failed`.
            * `unclean`: as `failed`, and it triggers `on_unclean` and `require_clean`.
            * `no_effect`: a clean end that deletes the attempt and the doubt that it was recovering.
            * `unused`: the caller did nothing under the grant. Checkpoint, doubt and a failed or unclean `previous` stay as they were.
          type: [string, "null"]
          enum: [failed, unclean, no_effect, unused, null]
    CompleteRequest:
      type: object
      additionalProperties: false
      required: [session, token, result, retain_ms]
      properties:
        session: {$ref: "#/components/schemas/SessionId"}
        token: {$ref: "#/components/schemas/Token"}
        result: {$ref: "#/components/schemas/Value"}
        retain_ms: {type: integer, minimum: 1000, maximum: 2592000000}
        keys:
          description: The keys of the hold that are done; the others are released. Absent means all. A key that it cannot complete is a `conflict`.
          type: [array, "null"]
          minItems: 1
          maxItems: 64
          uniqueItems: true
          items: {$ref: "#/components/schemas/Key", description: Under the spelling rules of an acquire.}
    CheckpointRequest:
      type: object
      additionalProperties: false
      required: [session, token, value]
      properties:
        session: {$ref: "#/components/schemas/SessionId"}
        token: {$ref: "#/components/schemas/Token"}
        value: {$ref: "#/components/schemas/Value"}
        number:
          type: [integer, "null"]
          minimum: 1
          maximum: 9007199254740991
          description: Counts the notes of this hold.
    ForceReleaseRequest:
      type: object
      additionalProperties: false
      required: [key, reason, operator]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        token: {$ref: "#/components/schemas/OptionalToken", description: "Only the hold of this token; absent: all holders of the key."}
        reason: {$ref: "#/components/schemas/Reason"}
        operator: {$ref: "#/components/schemas/Operator"}
    ResolveRequest:
      type: object
      additionalProperties: false
      required: [key, token, reason, operator]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        token: {$ref: "#/components/schemas/Token", description: Of the hold that closed it.}
        reason: {$ref: "#/components/schemas/Reason"}
        operator: {$ref: "#/components/schemas/Operator"}
        result:
          description: The work was done, with this result. At most 4096 bytes of UTF-8. The Python client's `once` reads it as JSON.
          type: [string, "null"]
          maxLength: 4096
        retain_ms: {type: [integer, "null"], minimum: 1000, maximum: 2592000000, description: Only with `result`; 30 days if absent.}
      anyOf:
        - {properties: {retain_ms: {type: "null"}}}
        - {required: [result], properties: {result: {type: string}}}
    LateWriteRequest:
      type: object
      additionalProperties: false
      required: [key, fence, highest]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        fence: {$ref: "#/components/schemas/Token", description: "Of the refused write; lower than `highest`."}
        highest: {$ref: "#/components/schemas/Token", description: The highest that the resource had seen for the key.}
    ExplainRequest:
      type: object
      additionalProperties: false
      required: [key]
      properties: {key: {$ref: "#/components/schemas/Key"}}
    ReadClosedRequest:
      description: As the query of GET /v1/closed.
      type: object
      additionalProperties: false
      properties:
        prefix: {$ref: "#/components/schemas/OptionalPrefix"}
        by: {type: [string, "null"], enum: [delay, in_doubt, done, null]}
        limit: {type: [integer, "null"], minimum: 1, maximum: 1000, description: 100 if absent.}
        after: {$ref: "#/components/schemas/OptionalKey"}
    ReadHistoryRequest:
      description: As the query of GET /v1/history. `to_ms` is not before `from_ms`.
      type: object
      additionalProperties: false
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        from_ms: {$ref: "#/components/schemas/OptionalCount"}
        to_ms: {$ref: "#/components/schemas/OptionalCount"}
        after: {$ref: "#/components/schemas/OptionalCount", description: A revision.}
        limit: {type: [integer, "null"], minimum: 1, maximum: 1000, description: 100 if absent.}
    CancelRequest:
      type: object
      additionalProperties: false
      required: [session, request_id]
      properties:
        session: {$ref: "#/components/schemas/SessionId"}
        request_id: {$ref: "#/components/schemas/RequestId"}
    ReadSessionsRequest:
      description: "`session_ref` and `token` go with nothing else."
      type: object
      additionalProperties: false
      properties:
        owner: {$ref: "#/components/schemas/OptionalOwner", description: How it begins.}
        session_ref: {type: [string, "null"], maxLength: 256, pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"}
        token: {$ref: "#/components/schemas/OptionalToken", description: Of a hold of the session.}
        limit: {type: [integer, "null"], minimum: 1, maximum: 1000, description: 100 if absent.}
      anyOf:
        - {properties: {session_ref: {type: "null"}, token: {type: "null"}}}
        - {properties: {owner: {type: "null"}, limit: {type: "null"}, token: {type: "null"}}}
        - {properties: {owner: {type: "null"}, limit: {type: "null"}, session_ref: {type: "null"}}}
    ReadTopRequest:
      type: object
      additionalProperties: false
      properties:
        prefix: {$ref: "#/components/schemas/OptionalPrefix"}
        by: {type: [string, "null"], enum: [waiters, held, null], default: waiters}
        limit: {type: [integer, "null"], minimum: 1, maximum: 1000, description: 100 if absent.}
    StepDownRequest:
      type: object
      additionalProperties: false
      properties:
        reason: {$ref: "#/components/schemas/OptionalReason"}
        operator: {$ref: "#/components/schemas/OptionalOperator"}
    ReplaceRequest:
      type: object
      additionalProperties: false
      required: [node]
      properties:
        node: {type: string, minLength: 1, description: "Name of a node of the cluster, as in cluster.yml."}
    NodeName: {type: string, pattern: "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$", description: Each name stands for one node.}
    AddMemberRequest:
      type: object
      additionalProperties: false
      required: [node, raft, http]
      properties:
        node: {$ref: "#/components/schemas/NodeName"}
        raft: {type: string, description: "`host:port` where the other nodes reach it."}
        http: {type: string, description: "URL where callers reach it, such as http://10.0.0.4:7601."}
    RemoveMemberRequest:
      type: object
      additionalProperties: false
      required: [node]
      properties: {node: {$ref: "#/components/schemas/NodeName"}}
    ReadRequest:
      description: As the query of GET /v1/locks. `key` goes with nothing else.
      type: object
      additionalProperties: false
      properties:
        key: {$ref: "#/components/schemas/OptionalKey"}
        prefix: {$ref: "#/components/schemas/OptionalPrefix"}
        limit: {type: [integer, "null"], minimum: 1, maximum: 1000, description: 100 if absent.}
        after: {$ref: "#/components/schemas/OptionalKey"}
      anyOf:
        - {properties: {key: {type: "null"}}}
        - {properties: {prefix: {type: "null"}, limit: {type: "null"}, after: {type: "null"}}}

    # -- answers
    Session:
      type: object
      required: [session, ttl_ms, remaining_ms]
      properties:
        session: {$ref: "#/components/schemas/SessionId"}
        ttl_ms: {$ref: "#/components/schemas/Ttl"}
        remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
    Renewed:
      type: object
      additionalProperties: false
      required: [remaining_ms, forced]
      properties:
        remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
        forced:
          description: Tokens of holds that an operator has ended. Repeated until they are released.
          type: array
          items: {$ref: "#/components/schemas/Token"}
    SessionClosed:
      type: object
      required: [released]
      properties: {released: {type: array, items: {$ref: "#/components/schemas/Token"}}}
    Previous:
      description: How the last hold of the key ended. After `expired`, `forced` or a failure, work may be half done.
      type: object
      additionalProperties: false
      required: [token, ended]
      properties:
        token: {$ref: "#/components/schemas/Token"}
        ended: {$ref: "#/components/schemas/Ended"}
        floor: {$ref: "#/components/schemas/Token", description: Only of a forced end; the resource refuses what is below it.}
        resolved: {type: boolean, const: true, description: Only if an operator has looked into the unclean end.}
        failed: {type: boolean, const: true, description: Only if the hold was released with its work unfinished.}
    CheckpointNote:
      type: object
      additionalProperties: false
      required: [token, value]
      properties:
        token: {$ref: "#/components/schemas/Token", description: Of the hold that wrote it.}
        value: {$ref: "#/components/schemas/Value"}
    Closure:
      description: A free key that is not granted, and the hold that closed it. If `ended` is `released`, that hold failed. A result stored by an operator has a token of its own.
      type: object
      additionalProperties: false
      required: [key, by, token, ended, remaining_ms, result]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        by: {$ref: "#/components/schemas/ClosedBy"}
        token: {$ref: "#/components/schemas/Token"}
        ended: {$ref: "#/components/schemas/Ended"}
        remaining_ms: {oneOf: [{$ref: "#/components/schemas/Milliseconds"}, {type: "null"}], description: "Null: until it is resolved."}
        result: {oneOf: [{$ref: "#/components/schemas/Value"}, {type: "null"}], description: "With `done`, else null."}
    ClosedPage:
      type: object
      additionalProperties: false
      required: [closed, next]
      properties:
        closed: {type: array, items: {$ref: "#/components/schemas/Closure"}}
        next: {oneOf: [{$ref: "#/components/schemas/Key"}, {type: "null"}], description: Null at the end.}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Blocked:
      description: One step of a circle. This task waits for `key`, which the next one holds under `token`; the last waits for the first.
      type: object
      additionalProperties: false
      required: [session_ref, context, owner, key, token]
      properties:
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        key: {$ref: "#/components/schemas/Key"}
        token: {oneOf: [{$ref: "#/components/schemas/Token"}, {type: "null"}], description: "Null: the next one waits for `key` ahead of it."}
    Completed:
      type: object
      additionalProperties: false
      required: [completed, remaining_ms]
      properties:
        completed: {type: boolean, const: true}
        remaining_ms: {$ref: "#/components/schemas/Milliseconds", description: For how long the result is still remembered.}
    CheckpointWritten:
      type: object
      additionalProperties: false
      required: [written]
      properties: {written: {type: boolean, const: true}}
    ForceReleased:
      type: object
      additionalProperties: false
      required: [released, floor]
      properties:
        released: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Token"}}
        floor: {$ref: "#/components/schemas/Token"}
    Noted:
      type: object
      additionalProperties: false
      required: [noted]
      properties: {noted: {type: boolean}}
    LateWrites:
      description: |
        The latest 20 writes with an old fence that resources have refused, oldest first, as far as this node was told of them since it
        started.
      type: array
      maxItems: 20
      items:
        type: object
        additionalProperties: false
        required: [key, fence, highest, wall_ms]
        properties:
          key: {$ref: "#/components/schemas/Key"}
          fence: {$ref: "#/components/schemas/Token", description: Of the refused write.}
          highest: {$ref: "#/components/schemas/Token", description: The highest that the resource had seen for the key.}
          wall_ms: {$ref: "#/components/schemas/Milliseconds", description: "When this node was told: Unix milliseconds by its clock, for people."}
    Resolved:
      type: object
      additionalProperties: false
      required: [resolved]
      properties: {resolved: {type: boolean}}
    Grant:
      type: object
      additionalProperties: false
      required: [token, fence, keys, mode, session, remaining_ms, previous, previous_horizon, checkpoint]
      properties:
        token: {$ref: "#/components/schemas/Token"}
        fence:
          description: |
            What the resource compares. Of an exclusive hold the token. Of a shared one the token that opened the present shared phase of
            the key; of several keys an object with that of each. Null with a `limit`: no comparison can work there.
          anyOf:
            - {$ref: "#/components/schemas/Token"}
            - {type: "null"}
            - {type: object, additionalProperties: {$ref: "#/components/schemas/Token"}}
        keys: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Key"}}
        mode: {$ref: "#/components/schemas/Mode"}
        session: {$ref: "#/components/schemas/SessionId"}
        remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
        previous:
          description: |
            Of a grant of one key: its last hold before this one, or null. Of several keys: an object with each key and that of it.
            Null means that none is remembered above `previous_horizon`.
          anyOf:
            - {$ref: "#/components/schemas/Previous"}
            - {type: "null"}
            - type: object
              additionalProperties: {oneOf: [{$ref: "#/components/schemas/Previous"}, {type: "null"}]}
        previous_horizon: {$ref: "#/components/schemas/Count", description: Holds with a token up to this one may have been forgotten.}
        checkpoint:
          description: How far the work of this key has come, in the same manner as `previous`.
          anyOf:
            - {$ref: "#/components/schemas/CheckpointNote"}
            - {type: "null"}
            - type: object
              additionalProperties: {oneOf: [{$ref: "#/components/schemas/CheckpointNote"}, {type: "null"}]}
        limit: {$ref: "#/components/schemas/Permits", description: Only if the request had one.}
        recovering:
          $ref: "#/components/schemas/Token"
          description: Only if this attempt took over a key in doubt; the token of the earlier attempt. Find out what that did before doing the work.
    Released:
      type: object
      required: [released]
      properties: {released: {type: boolean, const: true}}
    SteppedDown:
      type: object
      required: [leader]
      properties: {leader: {type: string}}
    NodeReplaced:
      type: object
      required: [node]
      properties: {node: {type: string}}
    MemberAdded:
      type: object
      required: [added]
      properties: {added: {type: string}}
    MemberRemoved:
      type: object
      required: [removed]
      properties: {removed: {type: string}}
    Cancelled:
      type: object
      required: [released]
      properties: {released: {oneOf: [{$ref: "#/components/schemas/Token"}, {type: "null"}]}}
    Holder:
      type: object
      additionalProperties: false
      required: [token, session_ref, owner, context, mode, limit, held_ms, remaining_ms]
      properties:
        token: {$ref: "#/components/schemas/Token"}
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
        mode: {$ref: "#/components/schemas/Mode"}
        limit: {oneOf: [{$ref: "#/components/schemas/Permits"}, {type: "null"}]}
        held_ms: {$ref: "#/components/schemas/Milliseconds"}
        remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
    Waiter:
      type: object
      additionalProperties: false
      required: [session_ref, owner, context, keys, mode, limit, waited_ms, remaining_wait_ms]
      properties:
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
        keys: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Key"}}
        mode: {$ref: "#/components/schemas/Mode"}
        limit: {oneOf: [{$ref: "#/components/schemas/Permits"}, {type: "null"}]}
        waited_ms: {$ref: "#/components/schemas/Milliseconds"}
        remaining_wait_ms: {$ref: "#/components/schemas/Milliseconds"}
    Lock:
      type: object
      additionalProperties: false
      required: [key, holders, waiters, queue_length, closed, checkpoint, previous]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        holders: {type: array, items: {$ref: "#/components/schemas/Holder"}, description: "At most 100, the longest first."}
        holder_count: {$ref: "#/components/schemas/Count", description: "All that there are, if they are more than `holders` has."}
        waiters:
          description: The head of the queue, at most 100, in the order in which they will be granted.
          type: array
          items: {$ref: "#/components/schemas/Waiter"}
        queue_length: {$ref: "#/components/schemas/Count"}
        closed: {oneOf: [{$ref: "#/components/schemas/Closure"}, {type: "null"}]}
        checkpoint: {oneOf: [{$ref: "#/components/schemas/CheckpointNote"}, {type: "null"}]}
        previous: {oneOf: [{$ref: "#/components/schemas/Previous"}, {type: "null"}], description: The last hold that ended; null if none is remembered.}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Blocker:
      description: A hold that has to end before the waiter is granted, and the key that it blocks.
      type: object
      additionalProperties: false
      required: [key, token, session_ref, owner, context]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        token: {$ref: "#/components/schemas/Token"}
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
    ExplainedWaiter:
      type: object
      additionalProperties: false
      required: [session_ref, owner, context, keys, mode, limit, waited_ms, remaining_wait_ms, waits_for]
      properties:
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
        keys: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Key"}}
        mode: {$ref: "#/components/schemas/Mode"}
        limit: {oneOf: [{$ref: "#/components/schemas/Permits"}, {type: "null"}]}
        waited_ms: {$ref: "#/components/schemas/Milliseconds"}
        remaining_wait_ms: {$ref: "#/components/schemas/Milliseconds"}
        waits_for: {type: array, maxItems: 100, items: {$ref: "#/components/schemas/Blocker"}}
    Durations:
      type: object
      additionalProperties: false
      required: [p50, max]
      properties: {p50: {$ref: "#/components/schemas/Milliseconds"}, max: {$ref: "#/components/schemas/Milliseconds"}}
    Explanation:
      description: A `Lock`, and why its waiters wait. There is no circle among them, for the one who would close it is refused.
      type: object
      additionalProperties: false
      required: [key, holders, waiters, queue_length, closed, checkpoint, previous, grants, late_writes]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        holders: {type: array, items: {$ref: "#/components/schemas/Holder"}, description: "At most 100, the longest first."}
        holder_count: {$ref: "#/components/schemas/Count", description: "All that there are, if they are more than `holders` has."}
        waiters: {type: array, items: {$ref: "#/components/schemas/ExplainedWaiter"}}
        queue_length: {$ref: "#/components/schemas/Count"}
        closed: {oneOf: [{$ref: "#/components/schemas/Closure"}, {type: "null"}]}
        checkpoint: {oneOf: [{$ref: "#/components/schemas/CheckpointNote"}, {type: "null"}]}
        previous: {oneOf: [{$ref: "#/components/schemas/Previous"}, {type: "null"}]}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
        grants:
          description: Over the records of this key in the event log, that is, since `since_revision`. Null if there are none.
          type: object
          additionalProperties: false
          required: [count, waited_ms, held_ms, since_revision]
          properties:
            count: {$ref: "#/components/schemas/Count"}
            waited_ms: {oneOf: [{$ref: "#/components/schemas/Durations"}, {type: "null"}], description: From the request to the grant.}
            held_ms: {oneOf: [{$ref: "#/components/schemas/Durations"}, {type: "null"}], description: From the grant to its end.}
            since_revision: {$ref: "#/components/schemas/Count"}
        late_writes: {$ref: "#/components/schemas/LateWrites"}
    Record:
      description: |
        One thing that happened. `granted`: a hold began. `ended`: it ended. `resolved`: an operator opened what was closed under this token.
        `forgotten`: a result is remembered no longer. What does not apply to a kind is absent.

        The end of a failed hold has `ended` "released" and `reason` "failed". A `resolved` record with `context` "done" marked the key as
        done instead of opening it.
      type: object
      additionalProperties: false
      required: [revision, kind, cluster_ms, wall_ms, token, keys]
      properties:
        revision: {type: integer, minimum: 1, maximum: 9007199254740991, description: "1, 2, 3, ... over the whole cluster."}
        kind: {type: string, enum: [granted, ended, resolved, forgotten]}
        cluster_ms: {$ref: "#/components/schemas/Milliseconds"}
        wall_ms: {$ref: "#/components/schemas/Milliseconds", description: "Unix milliseconds by the leader's clock, for people."}
        token: {$ref: "#/components/schemas/Token"}
        keys: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Key"}}
        owner: {$ref: "#/components/schemas/Owner"}
        context: {$ref: "#/components/schemas/Context"}
        mode: {$ref: "#/components/schemas/Mode"}
        limit: {$ref: "#/components/schemas/Permits"}
        waited_ms: {$ref: "#/components/schemas/Milliseconds", description: "Of `granted`."}
        held_ms: {$ref: "#/components/schemas/Milliseconds", description: "Of `ended`."}
        ended: {$ref: "#/components/schemas/Ended"}
        operator: {$ref: "#/components/schemas/Operator"}
        reason: {$ref: "#/components/schemas/Reason"}
    HistoryPage:
      type: object
      additionalProperties: false
      required: [key, records, next, first_revision, last_revision, late_writes]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        records: {type: array, items: {$ref: "#/components/schemas/Record"}}
        next: {oneOf: [{$ref: "#/components/schemas/Count"}, {type: "null"}], description: Null at the end.}
        first_revision: {$ref: "#/components/schemas/Count", description: "The oldest that is kept, of any key: what was before it is not known here."}
        last_revision: {$ref: "#/components/schemas/Count"}
        late_writes: {$ref: "#/components/schemas/LateWrites"}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Event:
      type: object
      additionalProperties: false
      required: [event, data]
      properties:
        id: {type: string, pattern: "^[0-9]+$", description: "A revision; `gone` has none."}
        event: {type: string, enum: [at, granted, ended, resolved, forgotten, gone]}
        data: {type: string, contentMediaType: application/json, description: "An `EventAt`, a `Record`, or an `EventGone`."}
    EventAt:
      description: "Data of the event `at`."
      type: object
      additionalProperties: false
      required: [revision, first_revision, node]
      properties:
        revision: {$ref: "#/components/schemas/Count", description: What follows it is sent.}
        first_revision: {$ref: "#/components/schemas/Count", description: The oldest that is kept.}
        node: {type: string}
    EventGone:
      description: "Data of the event `gone`."
      type: object
      additionalProperties: false
      required: [reason, detail, first_revision]
      properties:
        reason: {type: string, enum: [no_longer_kept, slow_reader, stopping]}
        detail: {type: string}
        first_revision: {$ref: "#/components/schemas/Count"}
    HolderLease:
      description: |
        A holder, and how its lease stands. `ttl_ms` less `remaining_ms` is the time since the last renewal. A client renews it about every
        third of `ttl_ms`: one that is much later is stopped, cut off, or gone.
      type: object
      additionalProperties: false
      required: [token, session_ref, owner, context, mode, held_ms, ttl_ms, remaining_ms]
      properties:
        token: {$ref: "#/components/schemas/Token"}
        session_ref: {$ref: "#/components/schemas/SessionRef"}
        owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
        context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
        mode: {$ref: "#/components/schemas/Mode"}
        held_ms: {$ref: "#/components/schemas/Milliseconds"}
        ttl_ms: {$ref: "#/components/schemas/Milliseconds"}
        remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
    TopLocks:
      type: object
      additionalProperties: false
      required: [locks, late_writes]
      properties:
        locks:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [key, holder, waits_for, holder_count, queue_length, waited_ms]
            properties:
              key: {$ref: "#/components/schemas/Key"}
              holder: {oneOf: [{$ref: "#/components/schemas/HolderLease"}, {type: "null"}], description: The one who has held it the longest.}
              waits_for: {type: array, items: {$ref: "#/components/schemas/Key"}, description: The keys that this holder itself waits for.}
              holder_count: {$ref: "#/components/schemas/Count"}
              queue_length: {$ref: "#/components/schemas/Count"}
              waited_ms: {oneOf: [{$ref: "#/components/schemas/Milliseconds"}, {type: "null"}], description: Of the first in the queue.}
        late_writes: {$ref: "#/components/schemas/LateWrites", description: Of the keys that begin with the prefix.}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    WaitChain:
      type: object
      additionalProperties: false
      required: [key, links, cycle]
      properties:
        key: {$ref: "#/components/schemas/Key"}
        links:
          type: array
          maxItems: 20
          items:
            type: object
            additionalProperties: false
            required: [key, holder, waits_for]
            properties:
              key: {$ref: "#/components/schemas/Key"}
              holder: {$ref: "#/components/schemas/HolderLease"}
              waits_for: {type: array, items: {$ref: "#/components/schemas/Key"}, description: The keys that it waits for; empty if for nothing.}
        cycle: {type: boolean, description: The last link waits for an earlier one.}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    SessionRows:
      type: object
      additionalProperties: false
      required: [sessions]
      properties:
        sessions:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [session_ref, owner, ttl_ms, remaining_ms, holds, hold_count, waits, wait_count]
            properties:
              session_ref: {$ref: "#/components/schemas/SessionRef"}
              owner: {oneOf: [{$ref: "#/components/schemas/Owner"}, {type: "null"}]}
              ttl_ms: {$ref: "#/components/schemas/Milliseconds"}
              remaining_ms: {$ref: "#/components/schemas/Milliseconds"}
              holds:
                description: The oldest. `hold_count` counts all.
                type: array
                maxItems: 100
                items:
                  type: object
                  additionalProperties: false
                  required: [token, keys, mode, context, held_ms]
                  properties:
                    token: {$ref: "#/components/schemas/Token"}
                    keys: {type: array, items: {$ref: "#/components/schemas/Key"}}
                    mode: {$ref: "#/components/schemas/Mode"}
                    context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
                    held_ms: {$ref: "#/components/schemas/Milliseconds"}
              hold_count: {$ref: "#/components/schemas/Count"}
              waits:
                description: The oldest. `wait_count` counts all.
                type: array
                maxItems: 100
                items:
                  type: object
                  additionalProperties: false
                  required: [keys, mode, context, waited_ms, remaining_wait_ms]
                  properties:
                    keys: {type: array, items: {$ref: "#/components/schemas/Key"}}
                    mode: {$ref: "#/components/schemas/Mode"}
                    context: {oneOf: [{$ref: "#/components/schemas/Context"}, {type: "null"}]}
                    waited_ms: {$ref: "#/components/schemas/Milliseconds"}
                    remaining_wait_ms: {$ref: "#/components/schemas/Milliseconds"}
              wait_count: {$ref: "#/components/schemas/Count"}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Findings:
      type: object
      additionalProperties: false
      required: [node, findings]
      properties:
        node: {type: string, description: The one that answers.}
        findings:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [check, severity, nodes, seen, advice]
            properties:
              check: {type: string}
              severity: {type: string, enum: [warning, bad]}
              nodes: {type: array, items: {type: string}}
              seen: {type: string, description: "A sentence for people, as `advice`; both may change."}
              advice: {type: string}
    LockPage:
      type: object
      required: [locks, next]
      properties:
        locks: {type: array, items: {$ref: "#/components/schemas/Lock"}}
        next: {oneOf: [{$ref: "#/components/schemas/Key"}, {type: "null"}], description: Null at the end.}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Check:
      type: object
      required: [current]
      properties:
        current: {type: boolean}
        consistency: {$ref: "#/components/schemas/Local"}
        age_ms: {$ref: "#/components/schemas/Age"}
    Local: {type: string, const: local, description: Only with `consistency=local`.}
    Age:
      description: |
        Only with `consistency=local`: milliseconds since the node last knew that it had applied everything committed; null if it never has.
      oneOf: [{$ref: "#/components/schemas/Milliseconds"}, {type: "null"}]
    Cluster:
      type: object
      required: [cluster, node, leader, term, nodes, commit_index, applied_index, cluster_time_ms, epoch]
      properties:
        cluster: {type: string}
        node: {type: string, description: The one that answers.}
        leader: {type: [string, "null"]}
        term: {$ref: "#/components/schemas/Count"}
        nodes:
          type: array
          items:
            type: object
            required: [name, http, raft, state, match_index, votes]
            properties:
              name: {type: string}
              http: {type: string}
              raft: {type: string}
              state: {type: string, enum: [leader, follower, candidate, unreachable, unknown]}
              match_index:
                description: The last log index that it is known to have on disk; null where this node does not know.
                oneOf: [{$ref: "#/components/schemas/Count"}, {type: "null"}]
              votes: {type: boolean, description: "False: it has joined, and has not caught up yet."}
        commit_index: {$ref: "#/components/schemas/Count"}
        applied_index: {$ref: "#/components/schemas/Count"}
        cluster_time_ms: {$ref: "#/components/schemas/Milliseconds", description: No wall clock; compare it with nothing but itself.}
        epoch: {$ref: "#/components/schemas/Count", description: Of the addresses in cluster.yml that this node goes by.}
        state_hash:
          type: string
          description: Of the state after the entry `applied_index`, in hexadecimal. Only if the query asked for it.
    Reloaded:
      type: object
      required: [epoch]
      properties: {epoch: {$ref: "#/components/schemas/Count"}}
    NodeReport:
      type: object
      required:
        - cluster
        - node
        - version
        - format_levels
        - leader
        - term
        - ready
        - lag_ms
        - commit_index
        - applied_index
        - leader_changes
        - clock_us
        - boot
        - stalls
        - peers
        - syncs
        - storage
        - certificates
        - settings
        - locks
        - limits
      properties:
        cluster: {type: string}
        node: {type: string, description: The one that answers.}
        version: {type: string, description: Of Holdfast.}
        format_levels:
          description: Of the log (`current`), and which ones this version knows.
          type: object
          required: [current, min, max]
          properties:
            current: {type: integer, minimum: 1, maximum: 100}
            min: {type: integer, minimum: 1, maximum: 100}
            max: {type: integer, minimum: 1, maximum: 100}
        leader: {type: [string, "null"]}
        term: {$ref: "#/components/schemas/Count"}
        ready: {type: boolean}
        lag_ms:
          description: For how long it has been behind the commit index of its leader; null if it never caught up.
          oneOf: [{$ref: "#/components/schemas/Milliseconds"}, {type: "null"}]
        commit_index: {$ref: "#/components/schemas/Count"}
        applied_index: {$ref: "#/components/schemas/Count"}
        leader_changes: {$ref: "#/components/schemas/Count", description: Leaders that this process has seen come.}
        clock_us:
          $ref: "#/components/schemas/Count"
          description: CLOCK_BOOTTIME of its machine in microseconds. Only the difference of two of them is meaningful.
        boot: {$ref: "#/components/schemas/Count", description: How often its data directory has been opened.}
        stalls: {$ref: "#/components/schemas/Count", description: How often its loop was held up for half an election time.}
        peers:
          type: array
          items:
            type: object
            required: [name, connected, version, format_level_max]
            properties:
              name: {type: string}
              connected: {type: boolean}
              version: {type: [string, "null"], description: null if it has not said.}
              format_level_max: {type: [integer, "null"]}
        syncs:
          description: Of the journal, over the last thousand at most.
          type: object
          required: [count, median_us, p99_us, longest_us]
          properties:
            count: {$ref: "#/components/schemas/Count"}
            median_us: {$ref: "#/components/schemas/Count"}
            p99_us: {$ref: "#/components/schemas/Count"}
            longest_us: {$ref: "#/components/schemas/Count"}
        storage:
          type: object
          required: [journal_bytes, log_entries, snapshot_index, free_bytes]
          properties:
            journal_bytes: {$ref: "#/components/schemas/Count"}
            log_entries: {$ref: "#/components/schemas/Count"}
            snapshot_index: {$ref: "#/components/schemas/Count"}
            free_bytes: {type: [integer, "null"], description: Of the file system of its data directory.}
        certificates:
          type: array
          items:
            type: object
            required: [use, file, not_after_ms, error]
            properties:
              use: {type: string, description: The setting that names the file.}
              file: {type: string}
              not_after_ms: {type: [integer, "null"], description: Unix milliseconds; null if it cannot be read.}
              error: {type: [string, "null"]}
        settings:
          description: Those that ought to be the same on all nodes, as text or as a digest.
          type: object
          additionalProperties: {type: string}
        locks:
          description: What the log says there is; `*_total` since the cluster began.
          type: object
          required: [sessions, holds, keys, waiters, grants_total, releases_total, expired_total, forced_total, delayed, in_doubt, done, attempts, done_bytes]
          properties:
            sessions: {$ref: "#/components/schemas/Count"}
            holds: {$ref: "#/components/schemas/Count"}
            keys: {$ref: "#/components/schemas/Count"}
            waiters: {$ref: "#/components/schemas/Count"}
            grants_total: {$ref: "#/components/schemas/Count"}
            releases_total: {$ref: "#/components/schemas/Count"}
            expired_total: {$ref: "#/components/schemas/Count"}
            forced_total: {$ref: "#/components/schemas/Count"}
            delayed: {$ref: "#/components/schemas/Count", description: "Closed keys, by what closes them."}
            in_doubt: {$ref: "#/components/schemas/Count"}
            done: {$ref: "#/components/schemas/Count"}
            attempts: {$ref: "#/components/schemas/Count", description: Held or in doubt. They count towards `done_max` together with `done`.}
            done_bytes: {$ref: "#/components/schemas/Count", description: Of stored results and of the room that held attempts reserve.}
        limits:
          description: Replicated limits of cluster.yml.
          type: object
          required: [done_max, done_bytes_max]
          properties:
            done_max: {$ref: "#/components/schemas/Count"}
            done_bytes_max: {$ref: "#/components/schemas/Count"}
    Alive:
      type: object
      required: [alive]
      properties: {alive: {type: boolean, const: true}}
    Ready:
      type: object
      required: [ready]
      properties: {ready: {type: boolean, const: true}}

    # -- problems
    Problem:
      description: RFC 9457. Branch on `code`.
      type: object
      required: [type, title, status, detail, code]
      properties:
        type: {type: string}
        title: {type: string}
        status: {type: integer, minimum: 400, maximum: 599}
        detail: {type: string, description: A sentence for people; it may change.}
        code:
          type: string
          enum:
            - bad_request
            - unauthenticated
            - forbidden
            - not_found
            - no_such_session
            - method_not_allowed
            - held
            - wait_timeout
            - not_held
            - deadlock
            - closed
            - in_doubt
            - already_done
            - payload_mismatch
            - no_longer_kept
            - conflict
            - session_expired
            - too_large
            - unsupported_media_type
            - upgrade_required
            - limit_reached
            - internal
            - no_leader
            - overloaded
            - unknown_outcome
        field: {type: string, description: "What to mend: `ttl_ms`, `keys[3]`, a query parameter's name, or `body`."}
        limit: {type: string, description: The name of the limit that is reached.}
        ended: {$ref: "#/components/schemas/Ended", description: How the hold ended.}
        holders: {type: array, items: {$ref: "#/components/schemas/Holder"}, description: "With `held`: at most 100."}
        holder_count: {$ref: "#/components/schemas/Count", description: "With `held`: all that there are, if they are more than `holders` has."}
        queue_length: {$ref: "#/components/schemas/Count", description: "With `held`."}
        closed: {$ref: "#/components/schemas/Closure", description: "With `closed`, `in_doubt` and `already_done`."}
        cycle:
          description: "With `deadlock`: the circle that waiting would close. It begins with this request; of a long one, 100 steps."
          type: array
          items: {$ref: "#/components/schemas/Blocked"}
        first_revision: {$ref: "#/components/schemas/Count", description: "With `no_longer_kept`: the oldest that is kept."}
        retry_after_ms: {$ref: "#/components/schemas/Milliseconds", description: "With `no_leader`, `overloaded`, and the rate of a quota."}

  responses:
    Locks:
      description: A lock if `key` was given, else a page.
      content:
        application/json: {schema: {anyOf: [{$ref: "#/components/schemas/Lock"}, {$ref: "#/components/schemas/LockPage"}]}}
        application/msgpack: {schema: {anyOf: [{$ref: "#/components/schemas/Lock"}, {$ref: "#/components/schemas/LockPage"}]}}
    BadRequest:
      description: "`bad_request`: mend `field`."
      content: &problem {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Unauthenticated:
      description: "`unauthenticated`: show a known credential. Only if `access` is set."
      headers:
        WWW-Authenticate: {required: true, schema: {type: string}}
      content: *problem
    Forbidden:
      description: "`forbidden`: the identity lacks the right. The response does not show whether the key exists."
      content: *problem
    NotFound:
      description: "`not_found`: there is no such path."
      content: *problem
    NoSuchSession:
      description: "`no_such_session`: open one."
      content: *problem
    NotGranted:
      description: |
        `held`: another holder has it (`holders`, `queue_length`). `wait_timeout`: the wait ended without a grant. `not_held`: granted to this
        `request_id` before, and ended since (`ended`). `conflict`: the `request_id` was used for another request, or the key is in use
        with another `limit`. `deadlock`: waiting would close a circle (`cycle`). `closed`, `in_doubt`, `already_done`: nobody holds it,
        and it is not granted (`closed`). `payload_mismatch`: the key of the attempt was used with another digest; do not retry.
      content: *problem
    Conflict:
      description: "`conflict`: the present state does not allow it, such as the same id with another TTL, or too low a format level."
      content: *problem
    NotHeld:
      description: "`not_held`: it has ended (`ended`), or was never this session's. `conflict`: it is not of the kind that can do this."
      content: *problem
    SessionExpired:
      description: "`session_expired`: everything that it held has ended."
      content: *problem
    NoLongerKept:
      description: "`no_longer_kept`: what follows that revision is not kept (`first_revision`). Read the locks anew, and watch from now on."
      content: *problem
    TooLarge:
      description: "`too_large`: send less."
      content: *problem
    UnsupportedMediaType:
      description: "`unsupported_media_type`: JSON or msgpack."
      content: *problem
    LimitReached:
      description: "`limit_reached`: later (`limit` names it)."
      headers:
        Retry-After: {description: Whole seconds; only with the rate of a quota., schema: {type: integer, minimum: 1}}
      content: *problem
    Internal:
      description: "`internal`: a fault of the server. May have taken effect."
      content: *problem
    Unavailable:
      description: "`no_leader` or `overloaded`: took no effect; again after `retry_after_ms`, or another node."
      headers:
        Retry-After: {description: Whole seconds., schema: {type: integer, minimum: 1}}
      content: *problem
    UnknownOutcome:
      description: "`unknown_outcome`: may have taken effect; ask again with the same `request_id`."
      content: *problem
