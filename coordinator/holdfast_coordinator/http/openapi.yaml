openapi: 3.1.0
info:
  title: Holdfast
  version: "1"
  summary: Distributed locks with fencing tokens.
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    Every node accepts every call. Durations are integers in milliseconds (`*_ms`). docs/guide/http.md explains how to write a client.

    **Outcomes.** A 2xx succeeded. A 4xx, or a 503 `no_leader` or `overloaded`, is a definite refusal: that request took no effect and
    never will. After a 504 `unknown_outcome`, a 500 or no response, the outcome is unknown. Retry on any node with the same `session`
    and `request_id` (or `token`, for a release); such a retry never acts twice. A 503 for a retry leaves the earlier outcome unknown.

    **The leader.** A follower forwards writes to the leader, and names the leader's URL in the header `Holdfast-Leader` of its responses to
    authenticated calls. A client may go there to save that hop, but only if the URL is one of its own endpoints, and never from HTTPS to HTTP.
    The hint may be out of date. The leader and a node that knows none send no such header. Follow it only if you make many calls, and only
    once that node's `GET /v1/cluster` names it as the leader. After a failure of that node, ignore hints to it for ten seconds.

    **A full node.** At its connection limit, a node answers only probes, metrics and the reads of `holdfast doctor`, and adds the header
    `Holdfast-Full`, which names the limit. Prefer another node.

    **Tokens.** Each grant has a greater token than every earlier grant of any key. Send the grant's `fence` with every write, and let
    the protected resource reject writes with a lower fence than it has seen.

    **Leases.** A lease lasts at least `remaining_ms` from when the request was *sent*. Keep the latest such deadline of the session.
    After a long wait, the deadline computed from the grant may have passed: renew the session before you start the work.

    **Media types.** Requests are JSON, or msgpack with `Content-Type: application/msgpack`; no Content-Type means JSON, any other is a
    415. Responses are JSON, or msgpack if `Accept` names `application/msgpack`. The calls list only the JSON response, because a
    generated client may ask for every listed type. Errors (RFC 9457) are always
    `application/problem+json`. Unknown fields and query parameters are refused. An optional field may be null, which means absent.

    **Newer nodes.** Ignore unknown fields of a response. `x-extensible-enum` lists the values that a field has in this version; expect others.

    **Secrets.** A session id is a secret: it authorizes calls for the session. Listings show `session_ref`, a keyed hash, instead.
    Keys may be personal data: use `POST /v1/locks/read` where URLs are logged.

    **Limits.** The bounds given here are the defaults; `limits` in cluster.yml can change some. A request over a tenant's quota gets
    `limit_reached` with a `limit` such as `quota.holds:payments/`. A rate quota (`quota.acquires_per_second:...`) adds `retry_after_ms`;
    treat that response like a 503.

    **Authentication.** If `access` is set in cluster.yml, a call without `Authorization: Bearer ...` or a client certificate gets a 401.
    An identity has the rights `acquire`, `read`, `force` or `admin` for key prefixes. A missing right is a 403, whether or not the key
    exists. Listings and events include only readable keys. Only the identity that opened a session can use it. `/healthz` and `/readyz`
    need no credentials. Without `access`, all calls are allowed. A cross-site request from a browser gets a 403.
servers:
  - {url: /, description: any node}
security: [{}, {bearer: []}, {certificate: []}]
tags:
  - {name: sessions, description: A session holds locks for as long as its client renews its lease.}
  - {name: locks, description: "Acquire, release and inspect locks."}
  - {name: operators, description: Manual interventions. The history records the operator and the reason.}
  - {name: records, description: "Verification periods after a loss of records, and moving records between stores."}
  - {name: history, description: Past and present events.}
  - {name: node, description: Node health and cluster administration.}
  - {name: console, description: The web console.}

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
          description: The session is open.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Session"}}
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
          description: The lease is renewed. Count `remaining_ms` from when the request was sent, and check `forced`.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Renewed"}}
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
          description: The session is closed. `released` lists the tokens of the holds that ended with it.
          content:
            application/json: {schema: {$ref: "#/components/schemas/SessionClosed"}}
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
      summary: List sessions with their holds and waits.
      description: |
        With `session_ref` or `token` (of a hold): that session, or none if it has ended. Otherwise those whose owner begins with `owner`:
        first those with holds, the oldest hold first, then those that wait, then the others. There is no next page: narrow `owner`.
        Only holds and waits that the caller may read count, also for `token`, the order, and the `owner` of a session opened without one.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadSessions"}
      responses:
        "200":
          description: The matching sessions. In a list of several, each shows at most five holds and five waits.
          content:
            application/json: {schema: {$ref: "#/components/schemas/SessionRows"}}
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
        with `limit`: at most that many. All requests wait in one queue, in arrival order.

        `on_unclean` says what happens to the keys if this hold expires, is forced or is released as `unclean`: they are open at once (`grant`), closed
        for `delay_ms` (`delay`), or closed until an operator resolves them (`refuse`). `require_clean` refuses this request rather than
        grant it on a key whose last hold ended uncleanly.

        With `session`: the hold ends with that session. With `ttl_ms`: the lock gets a session of its own, whose lease starts at the
        grant and which ends with the release; its id is in the response, and is `session` if that is given too.

        `wait_ms` 0 returns `held` at once if a key is held or waited for. Otherwise the request stands in the queue of each of its
        keys. To wait again after `wait_timeout`, use a new `request_id`. To keep the place in the queue, repeat the request
        with the same one before the wait has ended. A caller that disconnects while it waits is removed from the queue.
        If a node without a leader ends the wait with 504, the place is kept for 3 s, not counting time without a leader.

        A retry may change only `wait_ms`, `settled` and an attempt's `arguments`; any other change is a `conflict`. If the hold has
        ended meanwhile, the retry gets `not_held`, or 410 with `ttl_ms`. A retry after `already_done` or `declined` has the key's
        present result, and no `closed` if that is gone. With `ttl_ms`, the cluster remembers the last 100,000 refused or cancelled
        acquires, or 32 MiB of them.

        With `attempt`, the hold is an attempt at work that must happen once. The first key names the work; further keys are only locked.
        The grant reserves room for the result, or is refused with `limit_reached`. Every end of the hold leaves the first key in doubt,
        except `complete`, `cancel`, a release as `no_effect` or `unused`, and the end of a lookup. An inherited doubt ends only with
        `complete` or the mark `not_done`. If that key is held, in doubt or done under another digest, the response is `payload_mismatch`.

        A sealed cluster refuses every acquire, even a duplicate of finished work, with `cluster_replaced` and the `field` `seal`.
      requestBody: {$ref: "#/components/requestBodies/Acquire"}
      responses:
        "200":
          description: Granted.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Grant"}}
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
      description: |
        A repeat gets the same response. With `not_held`, `ended` says how the hold ended, if that is still stored. That refusal means that
        the lock was lost, unless `ended` is `completed`, or the cluster has forgotten an earlier release (`endings_max`).
      requestBody: {$ref: "#/components/requestBodies/Release"}
      responses:
        "200":
          description: The hold is released.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Released"}}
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
        `retain_ms` is required: for that long, an acquire of its keys gets `already_done` with the result. Exclusive holds only. A repeat with
        the same result gets the same response, with the remaining time; 0 if the result has been dropped. A result is never dropped early: if
        no more can be stored, the call is refused (`limit_reached`), and the hold continues. An attempt has reserved its room, and completes
        only its first key.

        A result that begins with `{"$holdfast":["$error",` is a final error, such as `{"$holdfast":["$error","CardDeclined",{}]}`. An acquire
        then gets `declined` instead of `already_done`. White space and escapes in a leading `{"$holdfast":` and in its tag are removed before
        the result is stored.
      requestBody: {$ref: "#/components/requestBodies/Complete"}
      responses:
        "200":
          description: The hold has ended and the result is stored.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Completed"}}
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
        Every later grant of the keys includes the latest checkpoint, until a hold is completed or released without a failure. Only
        exclusive holds can store checkpoints; an ended hold gets `not_held`. Set `number` to make retries safe: a checkpoint whose number
        is not above the last one succeeds without effect. The checkpoint of a failed hold may be evicted to make room, unless its key is in
        doubt.
      requestBody: {$ref: "#/components/requestBodies/Checkpoint"}
      responses:
        "200":
          description: The checkpoint is stored.
          content:
            application/json: {schema: {$ref: "#/components/schemas/CheckpointWritten"}}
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

  /v1/locks/mark:
    post:
      tags: [locks]
      operationId: mark
      summary: Report the stage of an attempt.
      description: |
        The hold continues. A mark that does not fit the hold is a `conflict`. Retries are safe.

        * `lookup`: the holder only asks the provider. Unless `body` follows, the end of the hold begins no doubt, and an inherited one
          keeps its token. After `body`, this mark has no effect.
        * `body`: the holder of a lookup is about to do the work. Wait for the response first.
        * `pending`: the provider has accepted the work and will decide later. When the hold ends without a result, the key is pending, and
          overdue after `check_after_ms`, which this mark requires. Only a lookup can take such a key, and it cannot mark `body` or `not_done`.
        * `not_done`: the lookup has shown that no earlier attempt had an effect, or can still have one. This ends the inherited doubt.
      requestBody: {$ref: "#/components/requestBodies/Mark"}
      responses:
        "200":
          description: The mark is stored.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Marked"}}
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
        The holds end as `forced`, and their clients find out at the next renewal. `floor` is a new token above those of the ended holds and
        below every later one. Pass it to the protected resource to reject their writes at once. With `token`, no later holder is
        affected, and a retry returns the same floor. Readers share one fence, so they end together, unless `alone` is set.
      requestBody: {$ref: "#/components/requestBodies/ForceRelease"}
      responses:
        "200":
          description: The holds have ended.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ForceReleased"}}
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
        It may be closed for any reason; a stored result is deleted. An unclean end that has not closed the key counts as resolved from then on,
        for those who `require_clean`. `resolved` is false if there is no such closure, and while an attempt recovers the key.

        With `result` the key is done: for `retain_ms` an acquire gets `already_done`. This also corrects the result of a done key, and
        closes a free key whose last hold has this token and failed, expired or was forced. The digest of an attempt is kept. A repeat
        with the same result changes nothing, and `resolved` is true again. The done record gets a new token, so that an outdated request
        cannot reopen it; use that token to correct or reopen it.

        For an unfinished payment, the first `result` only replaces the note, so that the handler books it, and a second one closes the key.
        Below format level 13, a key whose note is not empty is closed at once. From that level on, a result too long for a note is refused.

        A lookup can record a payment's outcome, or make a key pending, without changing the token. So send `recorded` and `pending`:
        `resolved` is false if the key differs from them. With `recorded`, a repeated reopening is true again until the key is acquired.
      requestBody: {$ref: "#/components/requestBodies/Resolve"}
      responses:
        "200":
          description: "`resolved` says whether the token, `recorded` and `pending` matched."
          content:
            application/json: {schema: {$ref: "#/components/schemas/Resolved"}}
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
      description: |
        Removes the request from the queue. If it was already granted, releases the hold as `unused`. If it has not arrived yet, it will be
        refused. For an acquire with `ttl_ms`, a 404 or 410 also means that it is cancelled.
      requestBody: {$ref: "#/components/requestBodies/Cancel"}
      responses:
        "200":
          description: The request is cancelled. `released` is the token of the hold that this call ended, or null.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Cancelled"}}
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
        The report appears in the console, in explain and in the history of the key. It changes no lock. Reports are not replicated: each
        node keeps its latest 1000 in memory, so send the report to every node. Retries are safe.
      requestBody: {$ref: "#/components/requestBodies/LateWrite"}
      responses:
        "200":
          description: The node has recorded the report.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Noted"}}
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
      summary: Read locks like GET /v1/locks, keeping keys out of the URL.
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
      summary: Read one lock by `key`, or list locks by `prefix`.
      description: |
        With `key`: that lock, also if it is free; it cannot be combined with `prefix`, `limit` or `after`. Otherwise: the locks that are
        held or waited for, in the order of their keys' bytes; pass `next` as `after` for the next page.
      parameters:
        - {name: key, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {name: prefix, in: query, required: false, description: Only keys with this prefix., schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: limit, in: query, required: false, description: The size of a page; 100 by default., schema: {type: integer, format: int64, minimum: 1, maximum: 1000}}
        - {name: after, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {name: holders_after, in: query, required: false, description: "With `key`: list the holders whose tokens are above this, with their `ttl_ms` and `other_keys`.", schema: {$ref: "#/components/schemas/Count"}}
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
      summary: Check whether a token still holds a key.
      description: Advisory. The response may be outdated when it arrives; only the resource's own check of the token is reliable.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {name: token, in: query, required: true, schema: {$ref: "#/components/schemas/Token"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: "`current` is true if the token holds the key."
          content:
            application/json: {schema: {$ref: "#/components/schemas/Check"}}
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
        Returns the lock, the holds that block each waiter on any of its keys, and from the history the last ended hold and the wait and
        hold times in the key's newest 400 events.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: The explanation.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Explanation"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [locks]
      operationId: explainKey
      summary: Explain a key like GET /v1/locks/explain, keeping the key out of the URL.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/Explain"}
      responses:
        "200":
          description: The explanation.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Explanation"}}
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
      summary: List the locks with the longest queues or the oldest holds.
      description: |
        `by: waiters` (the default) sorts by queue length, then by hold time. `by: held` sorts by hold time only. The result is not
        paginated: narrow the prefix, or use GET /v1/locks.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadTop"}
      responses:
        "200":
          description: A summary of each lock.
          content:
            application/json: {schema: {$ref: "#/components/schemas/TopLocks"}}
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
      summary: Follow the chain of holders that wait for other holders.
      description: |
        The last link blocks all the others. If `cycle` is true, it waits for an earlier link, which is probably a deadlock. Requests that
        set `context` cannot form a cycle: the last one is refused with `deadlock`. The chain follows the oldest holder of each key, for at
        most 20 links, and only through keys that the caller may read. The links may be read at different moments, but those of a cycle
        all existed together.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/Explain"}
      responses:
        "200":
          description: The chain, starting at the holder of the key. Empty if the key is free.
          content:
            application/json: {schema: {$ref: "#/components/schemas/WaitChain"}}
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
      summary: List the keys that are delayed, in doubt, pending or done.
      description: |
        A closed key has no holder but cannot be acquired. A doubt also stays listed while an attempt recovers it. Keys are sorted by their
        bytes; pass `next` as `after` for the next page. A page may be shorter than `limit` without being the last.
        A sealed cluster refuses a listing with `due`, as it refuses an acquire.
      parameters:
        - {name: prefix, in: query, required: false, description: Only keys with this prefix., schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: by, in: query, required: false, description: "`done` includes `declined`.", schema: {type: string, enum: [delay, in_doubt, pending, done]}}
        - {name: due, in: query, required: false, description: "Only the keys that need a lookup now. Not with `by`. The order may change between releases.", schema: {type: string, enum: [doubts, checks]}}
        - {name: limit, in: query, required: false, description: The size of a page; 100 by default., schema: {type: integer, format: int64, minimum: 1, maximum: 1000}}
        - {name: after, in: query, required: false, schema: {$ref: "#/components/schemas/Key"}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ClosedPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/closed/read:
    post:
      tags: [locks]
      operationId: readClosed
      summary: List closed keys like GET /v1/closed, keeping keys out of the URL.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadClosed"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/ClosedPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/verification:
    get:
      tags: [records]
      operationId: listVerificationPeriods
      summary: List the periods in which records may be missing.
      description: |
        A restore, an import or an operator starts a period. In it, an attempt that finds its key without a record is granted with
        `verification`. The longest matching prefix decides. The list has only the periods that decide for a key that the caller may read.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      responses:
        "200":
          description: The periods, sorted by prefix.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Periods"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [records]
      operationId: setVerification
      summary: Start, shorten or end a verification period.
      description: |
        `start` shortens no period and `end` lengthens none, so both can be repeated. Needs `force` for every key below the prefix.
        At most 100 prefixes have a period of their own; the `limit` of that refusal is `verification_periods`.
      requestBody: {$ref: "#/components/requestBodies/SetVerification"}
      responses:
        "200":
          description: The periods are as requested.
          content:
            application/json: {schema: {$ref: "#/components/schemas/VerificationChanged"}}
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

  /v1/records/read:
    post:
      tags: [records]
      operationId: readRecords
      summary: Read a page of results and doubts, in the form that an import takes.
      description: |
        Keys are sorted by their bytes; pass `next` as `after` for the next page. A page may be shorter than `limit`, or empty, without
        being the last. A running attempt appears as the doubt that it would leave. Needs `admin`, and `read` for all keys.
        An import refuses a `floor` above 2^52; docs/operations/moving-records.md says how to move such a store.
      requestBody: {$ref: "#/components/requestBodies/ReadRecords"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/RecordPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/records/import:
    post:
      tags: [records]
      operationId: importRecords
      summary: Add a batch of records from another store.
      description: |
        A different record is never replaced, so a batch can be repeated. Every batch, also an empty one, raises the tokens above `floor`,
        and starts or extends a verification period of 30 days for `prefix`. A batch that is invalid or exceeds a limit is refused as a
        whole. A sealed cluster takes only the batches of the `move` that it is receiving. Needs `admin`, and `force` for all keys.
      requestBody: {$ref: "#/components/requestBodies/ImportRecords"}
      responses:
        "200":
          description: The outcome of each record.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Imported"}}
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

  /v1/move:
    get:
      tags: [records]
      operationId: readMove
      summary: Read the state of the cluster's latest move, which says whether it is sealed.
      responses:
        "200":
          description: The state in force.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Move"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [records]
      operationId: changeMove
      summary: Set the state of the move, if it is still the expected one.
      description: |
        The stages `leaving`, `left`, `reserved` and `receiving` seal the cluster. It then refuses its waiters, every new acquire, and
        `resolve`; holders still renew, finish and release. The cluster accepts any change, so prefer `holdfast move`. Needs `admin`,
        `force` for all keys, and format level 13.
      requestBody: {$ref: "#/components/requestBodies/ChangeMove"}
      responses:
        "200":
          description: The state in force afterwards. The change has taken effect, now or earlier, if that equals `new`.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Move"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/history:
    get:
      tags: [history]
      operationId: history
      summary: List the events of a key, oldest first.
      description: |
        The responding node's history starts at `first_revision` and `first_wall_ms`. `from_ms` and `to_ms` filter by `wall_ms`, both
        inclusive. Pass `next` as `after` for the next page. With `before`, the order is newest first, and `next` is the next `before`.
        A page may be shorter than `limit` without being the last. A node that meets damage in its history responds with 503.
      parameters:
        - {name: key, in: query, required: true, schema: {$ref: "#/components/schemas/Key"}}
        - {name: from_ms, in: query, required: false, description: "Unix milliseconds.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: to_ms, in: query, required: false, description: "Unix milliseconds; not before from_ms.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: after, in: query, required: false, description: Only events after this revision., schema: {$ref: "#/components/schemas/Count"}}
        - {name: before, in: query, required: false, description: "Only events before this revision, newest first.", schema: {$ref: "#/components/schemas/Count"}}
        - {name: limit, in: query, required: false, description: The size of a page; 100 by default., schema: {type: integer, format: int64, minimum: 1, maximum: 1000}}
        - {$ref: "#/components/parameters/consistency"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/HistoryPage"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/history/read:
    post:
      tags: [history]
      operationId: readHistory
      summary: List events like GET /v1/history, keeping the key out of the URL.
      parameters: [{$ref: "#/components/parameters/consistency"}]
      requestBody: {$ref: "#/components/requestBodies/ReadHistory"}
      responses:
        "200":
          description: A page.
          content:
            application/json: {schema: {$ref: "#/components/schemas/HistoryPage"}}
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
      summary: Export the event log as JSON Lines that can be verified offline.
      description: |
        First a line `trail`; then for each full block a line `block` and its records, a line each; then `open` and the records that no
        hash covers yet; then a line `end`, without which the file was cut off. Branch on `line`: a record has none.

        `hash` = BLAKE2b-256 over: `before`, the hash of the block before it; `first`, its first revision, in 8 bytes big-endian; and its
        records in msgpack: a list of lists, each with the members of `Record` in the order described there, without `revision`, up to
        the last one that is there (null where one between is absent). `holdfast history verify FILE` does it.
        Instead of `result_before` and `result_after`, a `resolved` record of an export has in `mode` the text of a JSON array of the two.

        Whole blocks are sent: with `after` the file begins with the block that has the revision after it. A file continues another one
        if its first `before` is the other one's last `hash`.

        The file begins after the last restore, unless the request has the header `Holdfast-Export-Format: 2`. A file that spans a
        restore has `format` 2: the revisions jump to a multiple of 2^40 plus 1, and the hash chain continues.

        If the node has lost events to damage, the response is 410, unless that header is 3. The file then has `format` 3, and a line
        `gap` with `first` and `last` in place of those revisions, after which a new chain begins.
      parameters:
        - {name: after, in: query, required: false, description: Only events after this revision., schema: {$ref: "#/components/schemas/Count"}}
      responses:
        "200":
          description: The history as of the request. If pruning overtakes the download, or it meets damage, it breaks off without its `end` line.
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
        `stopping` or `no_leader` (use another node). A comment line comes after `heartbeat_ms` without an event;
        after several such times in silence, reconnect to any node with `Last-Event-ID`.
      parameters:
        - {name: prefix, in: query, required: false, description: Only keys with this prefix., schema: {$ref: "#/components/schemas/Prefix"}}
        - {name: after, in: query, required: false, description: Only events after this revision., schema: {$ref: "#/components/schemas/Count"}}
        - name: Last-Event-ID
          in: header
          required: false
          description: The last event `id` received, or empty. Takes precedence over `after`.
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
      summary: Open a WebSocket that multiplexes a client's calls.
      description: |
        Each binary message is a msgpack array of numbered requests or responses. Responses arrive in any order, and the node pushes lost
        leases. docs/reference/stream.md specifies the protocol. If the connection breaks, retry on any node with the same `request_id`,
        `token` or `session`.
      responses:
        "101": {description: "The connection is a WebSocket now; the node sends the first message."}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403":
          description: "`forbidden`: the request comes from a page of another origin."
          content: {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "426":
          description: "`upgrade_required`: the request is not a WebSocket handshake."
          content: {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster:
    get:
      tags: [node]
      operationId: cluster
      summary: Get the cluster status as this node sees it.
      parameters:
        - name: state_hash
          in: query
          description: |
            `true` adds a hash of the replicated state. Nodes with the same `applied_index` must return the same hash. Hashing blocks the
            node, so it is refused with `limit_reached` above 20,000 sessions, holds and retained records; compare snapshots instead.
          schema: {type: string, enum: ["true", "false"]}
      responses:
        "200":
          description: This node's local view.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Cluster"}}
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
      summary: Get this node's diagnostic report.
      description: |
        Reports the version, clock, disk, certificates, and the settings that must match on all nodes. `holdfast doctor` compares the
        reports of all nodes. The report contains no keys, owners or secrets. For an identity that is limited to prefixes, it counts
        only the keys under these.
      responses:
        "200":
          description: The report of this node.
          content:
            application/json: {schema: {$ref: "#/components/schemas/NodeReport"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/findings:
    get:
      tags: [node]
      operationId: findings
      summary: List the problems that this node detects, with remedies.
      description: |
        Detects a quorum at risk, a lagging node, a slow or full disk, expiring certificates, an outdated cluster.yml, keys in doubt, and
        limits that are 80 % used. `holdfast doctor` also compares clocks, settings and versions across nodes.
      responses:
        "200":
          description: The findings, most severe first.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Findings"}}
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
          description: The new data directory is admitted.
          content:
            application/json: {schema: {$ref: "#/components/schemas/NodeReplaced"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/founding:
    get:
      tags: [node]
      operationId: founding
      summary: Ask whether this node can found a cluster.
      responses:
        "200":
          description: This node's view of the founding.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Founding"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [node]
      operationId: beginFounding
      summary: Make this empty node a founder of a new cluster.
      description: |
        The cluster serves once every configured node is a founder, and begins with a verification period. A repeat has no effect.
        Check all nodes first, as `holdfast found` does.
      responses:
        "200":
          description: The node is a founder.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Founding"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/members/add:
    post:
      tags: [node]
      operationId: addMember
      summary: Add a node to the cluster while it serves.
      description: |
        Start the node first, with an empty data directory. It joins as a learner and becomes a voter once it has caught up; see `votes` in
        `GET /v1/cluster`. One node joins at a time. An unsafe change is refused with the reason.
        Retries are safe.
      requestBody: {$ref: "#/components/requestBodies/AddMember"}
      responses:
        "200":
          description: The node has joined as a learner.
          content:
            application/json: {schema: {$ref: "#/components/schemas/MemberAdded"}}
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
        Refused if the remaining nodes would have no quorum. A leader transfers leadership before it is removed. Stop the node afterwards.
      requestBody: {$ref: "#/components/requestBodies/RemoveMember"}
      responses:
        "200":
          description: The node is no longer a member.
          content:
            application/json: {schema: {$ref: "#/components/schemas/MemberRemoved"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/limits:
    get:
      tags: [node]
      operationId: limits
      summary: List the replicated limits and quotas with their usage.
      description: The read is linearizable. It needs the right `admin`, because quotas name key prefixes and owners.
      responses:
        "200":
          description: The limits in force.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Limits"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      tags: [node]
      operationId: changeLimits
      summary: Change replicated limits and quotas while the cluster serves.
      description: |
        The change goes through the log and is written to the audit log. It is refused with `conflict` if the limits
        no longer have `revision`. If they already have the requested values, the call succeeds whatever the revision, so retries are safe.
        Lowering a limit below its usage drops no lock or record.
      requestBody: {$ref: "#/components/requestBodies/ChangeLimits"}
      responses:
        "200":
          description: The limits have the requested values.
          content:
            application/json: {schema: {$ref: "#/components/schemas/LimitsChanged"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/limits/preview:
    post:
      tags: [node]
      operationId: previewLimits
      summary: Validate a change of limits and show its effect, without making it.
      description: Send the `request` of the response to `POST /v1/cluster/limits` on any node to make exactly this change.
      requestBody: {$ref: "#/components/requestBodies/PreviewLimits"}
      responses:
        "200":
          description: The difference from the limits in force.
          content:
            application/json: {schema: {$ref: "#/components/schemas/LimitsPreview"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "415": {$ref: "#/components/responses/UnsupportedMediaType"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/reload:
    post:
      tags: [node]
      operationId: reload
      summary: Make this node read its cluster.yml again.
      description: |
        The node applies `access`, the cluster secrets, `acquires_per_second` and the addresses of the other nodes. Only the addresses of one
        other, disconnected node may have changed, and then `epoch` must have risen by one. If the file is refused, the node keeps its whole
        configuration. Retries are safe. `holdfast reload` and `holdfast replace-node NODE --config FILE` call this on each node.
      responses:
        "200":
          description: This node uses the addresses of that epoch, and the file's settings except those that the response names.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Reloaded"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/cluster/backup:
    post:
      tags: [node]
      operationId: backup
      summary: Download a consistent backup of the cluster state.
      description: |
        The backup includes everything acknowledged before the call. The node keeps serving, and sends one backup at a time. The file header
        has the cluster name, log index, term, length and SHA-256. The file contains keys and session ids, so keep it secret. `holdfast
        backup FILE` downloads and verifies it; `holdfast restore FILE` starts a cluster from it.
      responses:
        "200":
          description: The backup file. It is truncated if it is shorter than its header states.
          content: {application/octet-stream: {schema: {type: string, format: binary}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/cluster/backup/confirm:
    post:
      tags: [node]
      operationId: confirmBackup
      summary: Record that a backup has just been verified and stored.
      description: |
        `holdfast backup` calls this last. It restarts the age that the metrics and `holdfast doctor` show, and is safe to repeat.
        Needs format level 13.
      responses:
        "200":
          description: The backup is recorded.
          content: {application/json: {schema: {$ref: "#/components/schemas/BackupSummary"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "409": {$ref: "#/components/responses/Conflict"}
        "500": {$ref: "#/components/responses/Internal"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/UnknownOutcome"}

  /v1/openapi.yaml:
    get:
      tags: [node]
      operationId: openapi
      summary: Get the OpenAPI document.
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
      summary: Get the web console.
      description: "The page contains no cluster data and needs no credentials. `console: false` in cluster.yml disables it."
      responses:
        "200": {description: The page., content: {text/html: {schema: {type: string}}}}
        "304": {description: The browser has this version.}
        "503": {$ref: "#/components/responses/Unavailable"}

  /ui/{file}:
    get:
      security: []
      tags: [console]
      operationId: consoleFile
      summary: Get a static file of the console.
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
      summary: Check that the process is alive.
      responses:
        "200":
          description: The process is alive.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Alive"}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /readyz:
    get:
      security: []
      tags: [node]
      operationId: readyz
      summary: Check that the node can serve requests.
      responses:
        "200":
          description: A leader is known, and this node has applied nearly all that is committed.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Ready"}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /metrics:
    get:
      tags: [node]
      operationId: metrics
      summary: Get this node's Prometheus metrics.
      description: All names begin with `holdfast_`. docs/reference/metrics.md lists them.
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
    bearer: {type: http, scheme: bearer, description: A token from `holdfast credential new`.}
    certificate: {type: mutualTLS, description: "A client certificate, identified by a DNS or URI name in its subjectAltName."}

  parameters:
    consistency:
      name: consistency
      in: query
      required: false
      description: |
        `linearizable` (the default): the response reflects every write acknowledged before the request. `local`: the response is this node's possibly
        stale view, needs no leader, and includes `age_ms`.
      schema: {type: string, enum: [linearizable, local]}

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
    Mark:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/MarkRequest"}
          example: {session: 5b0c3c60f1c949e29a3a9a1f3f0a5c11, token: 17, mark: pending, check_after_ms: 3600000}
        application/msgpack: {schema: {$ref: "#/components/schemas/MarkRequest"}}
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
    SetVerification:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/SetVerificationRequest"}
          example: {action: start, prefix: payments/, reason: the key template has changed, operator: ops@example.org}
        application/msgpack: {schema: {$ref: "#/components/schemas/SetVerificationRequest"}}
    ReadRecords:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ReadRecordsRequest"}
          example: {prefix: payments/, limit: 1000}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadRecordsRequest"}}
    ImportRecords:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ImportRecordsRequest"}
          example: {records: [{key: payments/77, digest: 9f86d081, result: receipt, retain_ms: 86400000}], floor: 18, operator: ops@example.org}
        application/msgpack: {schema: {$ref: "#/components/schemas/ImportRecordsRequest"}}
    ChangeMove:
      required: true
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ChangeMoveRequest"}
          example:
            expected: {id: 7f3a9c, stage: leaving, other: "postgresql://db/locks", operator: ops@example.org}
            new: {id: 7f3a9c, stage: called_off, other: "postgresql://db/locks", operator: ops@example.org}
        application/msgpack: {schema: {$ref: "#/components/schemas/ChangeMoveRequest"}}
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
    ChangeLimits:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ChangeLimitsRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ChangeLimitsRequest"}}
    PreviewLimits:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/PreviewLimitsRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/PreviewLimitsRequest"}}
    Read:
      required: true
      content:
        application/json: {schema: {$ref: "#/components/schemas/ReadRequest"}}
        application/msgpack: {schema: {$ref: "#/components/schemas/ReadRequest"}}

  schemas:
    # BEGIN GENERATED from the msgspec types by `make generate`. Do not edit.
    Age: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991, description: 'Only with `consistency=local`: the time since the node last knew that it had applied all commits; null if it never has.'}
    CheckpointNoteByKey:
      description: A map with one entry for each key.
      type: object
      additionalProperties:
        anyOf:
        - {$ref: '#/components/schemas/CheckpointNote'}
        - {type: 'null'}
      properties:
        ' unused':
          anyOf:
          - {$ref: '#/components/schemas/CheckpointNote'}
          - {type: 'null'}
          description: A placeholder, which code generators need.
    ClosedBy:
      type: string
      x-extensible-enum: [delay, in_doubt, pending, done, declined]
      description: |-
        Why a key is closed. `delay`: until `delay_ms` has passed. `in_doubt`: until it is resolved or recovered.

        `pending`: the provider will decide later; once overdue, the key is `in_doubt` in reads, and still `pending` in refusals.
        `done`: until the stored result expires. `declined`: the same, and the result is a final error.
    ClusterId:
      type: string
      pattern: ^[0-9a-f]{32}$
      description: |-
        The id that distinguishes a cluster from another cluster at the same address.

        Send the last id that you received whenever you open a session. Another cluster then refuses every client's attempts on the
        keys that you may acquire, with `cluster_replaced`, and omits its own id, until an operator starts or ends a verification
        period. A restored cluster only verifies, and `silence_ms` can confine the refusal to your session.
    Context:
      type: string
      pattern: ^[^\u0000-\u001f\u007f-\u009f]*$
      maxLength: 128
      description: |-
        Identifies a task or thread within the session, for deadlock detection.

        An acquire that would complete a cycle of waiting tasks is refused with `deadlock`. Requests without a context are not checked.
        At most 128 bytes, without control characters.
    Count: {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
    Delay: {type: integer, format: int64, minimum: 1, maximum: 3600000, description: 'How long a key stays closed, in milliseconds.'}
    Ended: {type: string, x-extensible-enum: [released, completed, expired, forced], description: How a hold ended. A failed hold is `released`.}
    ErrorClass: {type: [string, 'null'], maxLength: 200, description: The name of an error's class.}
    HistoryGaps:
      type: array
      items:
        description: A range of lost events. The two times come from the events before and after the range.
        type: object
        additionalProperties: true
        required: [first_revision, last_revision, from_wall_ms, to_wall_ms]
        properties:
          first_revision: {$ref: '#/components/schemas/Count'}
          last_revision: {$ref: '#/components/schemas/Count'}
          from_wall_ms: {$ref: '#/components/schemas/OptionalCount', description: Null if it is unknown how far back the lost events went.}
          to_wall_ms: {$ref: '#/components/schemas/Count'}
      description: The events, of any key, that the responding node has lost to damage.
    Key: {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 512, description: 'The name of a lock: at most 512 bytes of UTF-8, compared as bytes, without control characters. `/` separates its levels.'}
    LateWrites:
      type: array
      items:
        description: A write that a resource rejected for a stale fence.
        type: object
        additionalProperties: true
        required: [key, fence, highest, wall_ms]
        properties:
          key: {$ref: '#/components/schemas/Key'}
          fence: {$ref: '#/components/schemas/Token', description: The fence of the rejected write.}
          highest: {$ref: '#/components/schemas/Token', description: The highest fence that the resource had seen for the key.}
          wall_ms: {$ref: '#/components/schemas/Milliseconds', description: 'When this node received the report, in Unix milliseconds.'}
      maxItems: 20
      description: The latest 20 writes that resources rejected for a stale fence, oldest first, as reported to this node since it started.
    LimitChanges:
      type: array
      items:
        description: The change of one limit.
        type: object
        additionalProperties: true
        required: [limit, label, cache, old, new, used]
        properties:
          limit: {type: string}
          label: {type: string}
          cache: {type: boolean}
          old: {type: [integer, 'null'], format: int64, description: The value before the change. Null if a quota gains this limit.}
          new: {type: [integer, 'null'], format: int64, description: The value after the change. Null if a quota loses this limit.}
          used: {type: [integer, 'null'], format: int64, description: 'The current usage. Null for a bound on single requests, and for a new quota.'}
      description: The limits that change. If only the order of the quotas changes, the one item is named `order of quotas` and has no values.
    LimitValues:
      type: [object, 'null']
      additionalProperties: {type: integer, minimum: 1, format: int64}
      examples: [{done_max: 100000000}]
      description: |-
        New values by `limit` or `label`, within the bounds of cluster.yml; other limits keep theirs.

        `quota.holds:reports/` sets a limit of an existing quota. The HTTP limits and `acquires_per_second` belong to each node and are
        refused.
    Local: {type: string, x-extensible-enum: [local], description: The mark of a response that may be stale. Present only with `consistency=local`.}
    MemberList:
      type: array
      items:
        description: One node of the cluster.
        type: object
        additionalProperties: true
        required: [name, http, raft, state, match_index, votes]
        properties:
          name: {type: string}
          http: {type: string}
          raft: {type: string}
          state: {type: string, x-extensible-enum: [leader, follower, candidate, unreachable, unknown]}
          match_index: {$ref: '#/components/schemas/OptionalCount', description: 'The last log index known to be on that member''s disk, or null if unknown.'}
          votes: {type: boolean, description: False for a learner that is still catching up.}
    Milliseconds: {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
    Mode: {type: string, enum: [exclusive, shared]}
    NodeName: {type: string, pattern: '^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$', description: The unique name of a node.}
    OnUnclean: {type: string, enum: [delay, grant, refuse]}
    Operator: {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f][^\u0000-\u001f\u007f-\u009f]*$', maxLength: 256, description: 'The operator''s name, recorded in the history. Not blank.'}
    OptionalContext: {type: [string, 'null'], pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 128}
    OptionalCount: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991}
    OptionalDelay: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 3600000}
    OptionalKey: {type: [string, 'null'], minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 512}
    OptionalOperator: {type: [string, 'null'], minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f][^\u0000-\u001f\u007f-\u009f]*$', maxLength: 256}
    OptionalOwner: {type: [string, 'null'], pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 256}
    OptionalPermits: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000000}
    OptionalPrefix: {type: [string, 'null'], pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 512}
    OptionalReason: {type: [string, 'null'], minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f][^\u0000-\u001f\u007f-\u009f]*$', maxLength: 512}
    OptionalRequestId:
      anyOf:
      - {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
      - {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 128}
      - {type: 'null'}
    OptionalSessionId: {type: [string, 'null'], minLength: 16, maxLength: 64, pattern: '^[A-Za-z0-9._~-]+$'}
    OptionalToken: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 9007199254740991}
    OptionalTtl: {type: [integer, 'null'], format: int64, minimum: 1000, maximum: 86400000}
    Owner: {type: string, pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 256, description: 'A display name for the holder. At most 256 bytes, without control characters.'}
    Permits: {type: integer, format: int64, minimum: 1, maximum: 1000000, description: The maximum number of concurrent holders.}
    Prefix: {type: string, pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 512}
    PreviousByKey:
      description: A map with one entry for each key.
      type: object
      additionalProperties:
        anyOf:
        - {$ref: '#/components/schemas/Previous'}
        - {type: 'null'}
      properties:
        ' unused':
          anyOf:
          - {$ref: '#/components/schemas/Previous'}
          - {type: 'null'}
          description: A placeholder, which code generators need.
    Quotas:
      type: [array, 'null']
      items:
        description: One replicated quota in a request.
        type: object
        additionalProperties: false
        properties:
          prefix: {type: [string, 'null']}
          owner: {type: [string, 'null']}
          sessions: {type: [integer, 'null'], format: int64, minimum: 1}
          holds: {type: [integer, 'null'], format: int64, minimum: 1}
          waiters: {type: [integer, 'null'], format: int64, minimum: 1}
      maxItems: 64
      description: The quotas that replace all replicated quotas. Each has either `prefix` or `owner`, and at least one limit.
    Reason: {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f][^\u0000-\u001f\u007f-\u009f]*$', maxLength: 512, description: 'The reason for the intervention, recorded in the history. Not blank.'}
    RequestId:
      anyOf:
      - {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
      - {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 128}
      description: |-
        The idempotency key of one acquire within its session. Never derive it from the message being processed.

        Prefer increasing integers, which `settled` frees. Strings are kept until the session ends and count towards
        `request_ids_per_session_max`.
    SessionFormatLevel: {type: integer, format: int64, minimum: 12, description: 'The store''s format level, which only rises. Absent means 12. An attempt may set `confirms` from level 13 on.'}
    SessionId: {type: string, minLength: 16, maxLength: 64, pattern: '^[A-Za-z0-9._~-]+$', description: A secret that identifies a session. Generate it from 128 random bits.}
    SessionRef: {type: string, description: A keyed hash of a session's id; the same on every node.}
    Token: {type: integer, format: int64, minimum: 1, maximum: 9007199254740991}
    TokenByKey:
      description: A map with one entry for each key.
      type: object
      additionalProperties: {$ref: '#/components/schemas/Token'}
      properties: {' unused': {$ref: '#/components/schemas/Token', description: 'A placeholder, which code generators need.'}}
    Ttl: {type: integer, format: int64, minimum: 1000, maximum: 86400000, description: 'The length of a session''s lease, in milliseconds.'}
    Value: {type: string, maxLength: 4096, description: 'Application data, at most 4096 bytes of UTF-8.'}
    OpenRequest:
      description: The request body for opening a session.
      type: object
      additionalProperties: false
      required: [ttl_ms]
      properties:
        ttl_ms: {$ref: '#/components/schemas/Ttl'}
        session: {$ref: '#/components/schemas/OptionalSessionId', description: Generated by the node if absent. Set it to make retries safe.}
        owner: {$ref: '#/components/schemas/OptionalOwner'}
        cluster_id: {oneOf: [{$ref: '#/components/schemas/ClusterId'}, {type: 'null'}]}
        silence_ms: {oneOf: [{$ref: '#/components/schemas/Milliseconds'}, {type: 'null'}], description: 'With `cluster_id`: an upper bound of the time since that cluster last told you its id.'}
    SessionRequest:
      description: The request body for renewing or closing a session.
      type: object
      additionalProperties: false
      required: [session]
      properties: {session: {$ref: '#/components/schemas/SessionId'}}
    AcquireRequest:
      description: |-
        The request body for acquiring a lock.

        Exactly one of `key` and `keys`; at least one of `session` and `ttl_ms`; `request_id` and `settled` need `session`. `limit` goes
        with mode shared, `on_unclean` other than `grant` with mode exclusive; `delay_ms` goes with `on_unclean` delay, and is required
        then. `attempt` goes with mode exclusive, and with neither `on_unclean` nor `require_clean`. A requested key has no invisible
        characters, no space at its ends, and is in Unicode's composed form (NFC).
      type: object
      additionalProperties: false
      properties:
        key: {$ref: '#/components/schemas/OptionalKey', description: The key to lock.}
        keys: {type: [array, 'null'], items: {$ref: '#/components/schemas/Key'}, minItems: 1, maxItems: 64}
        session: {$ref: '#/components/schemas/OptionalSessionId', description: The session that will hold the lock.}
        ttl_ms: {$ref: '#/components/schemas/OptionalTtl', description: Creates a session with this TTL for this one hold.}
        wait_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 30000, description: How long to wait in the queue; 0 if absent.}
        mode: {oneOf: [{$ref: '#/components/schemas/Mode'}, {type: 'null'}], description: The mode of the lock; exclusive if absent.}
        limit: {$ref: '#/components/schemas/OptionalPermits', description: Makes a shared lock a semaphore with this many permits.}
        on_unclean: {oneOf: [{$ref: '#/components/schemas/OnUnclean'}, {type: 'null'}], description: The policy after an unclean end; `grant` if absent.}
        delay_ms: {$ref: '#/components/schemas/OptionalDelay', description: How long the keys stay closed after an unclean end.}
        require_clean: {type: [boolean, 'null'], description: Refuse a key whose last hold ended uncleanly; false if absent.}
        request_id: {$ref: '#/components/schemas/OptionalRequestId', description: Makes retries safe. See `RequestId`.}
        settled:
          $ref: '#/components/schemas/OptionalCount'
          description: |-
            The client will never retry an integer request id up to this one.

            The session drops their outcomes and refuses them from now on.
        owner: {$ref: '#/components/schemas/OptionalOwner', description: A display name for the holder.}
        context: {$ref: '#/components/schemas/OptionalContext', description: The task or thread. See `Context`.}
        attempt: {oneOf: [{$ref: '#/components/schemas/Attempt'}, {type: 'null'}], description: Marks work that must happen once.}
      if: {type: object}
      then:
        allOf:
        - anyOf:
          - {required: [key, session], properties: {key: {type: string}, keys: {type: 'null'}, session: {type: string}}}
          - {required: [keys, session], properties: {key: {type: 'null'}, keys: {type: array}, session: {type: string}}}
          - {required: [key, ttl_ms], properties: {key: {type: string}, keys: {type: 'null'}, ttl_ms: {type: integer}, request_id: {type: 'null'}, settled: {type: 'null'}}}
          - {required: [keys, ttl_ms], properties: {key: {type: 'null'}, keys: {type: array}, ttl_ms: {type: integer}, request_id: {type: 'null'}, settled: {type: 'null'}}}
        - anyOf:
          - {properties: {mode: {enum: [exclusive, null]}, limit: {type: 'null'}, on_unclean: {enum: [grant, refuse, null]}, delay_ms: {type: 'null'}, attempt: {type: 'null'}}}
          - {required: [on_unclean, delay_ms], properties: {mode: {enum: [exclusive, null]}, limit: {type: 'null'}, on_unclean: {const: delay}, delay_ms: {type: integer}, attempt: {type: 'null'}}}
          - {required: [mode], properties: {mode: {const: shared}, on_unclean: {enum: [grant, null]}, delay_ms: {type: 'null'}, attempt: {type: 'null'}}}
          - {required: [attempt], properties: {attempt: {$ref: '#/components/schemas/Attempt'}, mode: {enum: [exclusive, null]}, limit: {type: 'null'}, on_unclean: {enum: [grant, null]}, delay_ms: {type: 'null'}, require_clean: {enum: [false, null]}}}
        properties: {keys: {uniqueItems: true}}
        additionalProperties: true
    ReleaseRequest:
      description: The request body for releasing a lock.
      type: object
      additionalProperties: false
      required: [token, session]
      properties:
        token: {$ref: '#/components/schemas/Token'}
        session: {$ref: '#/components/schemas/SessionId'}
        outcome:
          type: [string, 'null']
          enum: [failed, no_effect, unclean, unused, null]
          description: |-
            Absent: a clean end, which deletes the checkpoint; for an attempt, the same as `failed`.

            * `failed`: the work is unfinished. The checkpoint stays, and the next grant has `previous.failed`.
            * `unclean`: as `failed`, and it triggers `on_unclean` and `require_clean`.
            * `no_effect`: this attempt had no effect. An inherited doubt stays.
            * `unused`: the caller did nothing under the grant. Checkpoint, doubt and a failed or unclean `previous` stay as they were.
        error: {type: [string, 'null'], minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f][^\u0000-\u001f\u007f-\u009f]*$', maxLength: 200, description: 'The class of the error that ended the work, never its message. Only with `outcome`. At most 200 bytes; not blank.'}
      if: {type: object}
      then:
        anyOf:
        - {properties: {error: {type: 'null'}}}
        - {required: [outcome], properties: {outcome: {type: string}}}
    MarkRequest:
      description: The request body for recording the progress of a `once` attempt, for example that the provider's decision is pending.
      type: object
      additionalProperties: false
      required: [session, token, mark]
      properties:
        session: {$ref: '#/components/schemas/SessionId'}
        token: {$ref: '#/components/schemas/Token'}
        mark: {type: string, enum: [body, lookup, not_done, pending]}
        check_after_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 31622400000, description: 'The time until the key is due for a lookup. Required with `pending`, and allowed only then.'}
        note: {type: [string, 'null'], minLength: 1, maxLength: 4096, description: 'With `pending` in a payment''s attempt: replaces the note of the key. At most 4096 bytes of UTF-8.'}
      if: {type: object}
      then:
        anyOf:
        - {properties: {mark: {enum: [lookup, body, not_done]}, check_after_ms: {type: 'null'}, note: {type: 'null'}}}
        - {required: [check_after_ms], properties: {mark: {const: pending}, check_after_ms: {type: integer}}}
    CompleteRequest:
      description: The request body for ending a hold and storing the result of its work.
      type: object
      additionalProperties: false
      required: [session, token, result, retain_ms]
      properties:
        session: {$ref: '#/components/schemas/SessionId'}
        token: {$ref: '#/components/schemas/Token'}
        result: {$ref: '#/components/schemas/Value'}
        retain_ms: {type: integer, format: int64, minimum: 1000, maximum: 2592000000}
        keys:
          type: [array, 'null']
          items: {$ref: '#/components/schemas/Key'}
          minItems: 1
          maxItems: 64
          description: |-
            The keys of the hold that are done, spelled as in an acquire; all keys if absent. The other keys are released.

            A key that the hold cannot complete is a `conflict`.
      if: {type: object}
      then: {properties: {keys: {uniqueItems: true}}, additionalProperties: true}
    CheckpointRequest:
      description: The request body for storing a holder's progress.
      type: object
      additionalProperties: false
      required: [session, token, value]
      properties:
        session: {$ref: '#/components/schemas/SessionId'}
        token: {$ref: '#/components/schemas/Token'}
        value: {$ref: '#/components/schemas/Value'}
        number: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 9007199254740991, description: A sequence number among the checkpoints of this hold.}
    ForceReleaseRequest:
      description: The request body for an operator's force-release of a lock.
      type: object
      additionalProperties: false
      required: [key, reason, operator]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        reason: {$ref: '#/components/schemas/Reason'}
        operator: {$ref: '#/components/schemas/Operator'}
        token: {$ref: '#/components/schemas/OptionalToken', description: 'The token of the hold to end. All readers of a shared lock end with it. If absent, all holds of the key end.'}
        alone: {type: [boolean, 'null'], description: 'With `token`: the other readers keep their holds. If there are any, `floor` is their fence, so it excludes nobody.'}
    ResolveRequest:
      description: The request body for reopening a closed key or marking it as done.
      type: object
      additionalProperties: false
      required: [key, token, reason, operator]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        token: {$ref: '#/components/schemas/Token', description: The token of the hold that closed the key.}
        reason: {$ref: '#/components/schemas/Reason'}
        operator: {$ref: '#/components/schemas/Operator'}
        result: {type: [string, 'null'], maxLength: 4096, description: 'The work was done, with this result. At most 4096 bytes of UTF-8. The Python client''s `once` reads it as JSON.'}
        retain_ms: {type: [integer, 'null'], format: int64, minimum: 1000, maximum: 2592000000, description: How long `result` is kept. Only with `result`; 30 days if absent.}
        new_idempotency_key: {type: [boolean, 'null'], description: 'Give later attempts a new `generation`, so that the provider does not replay its old response. Not with `result`.'}
        recorded:
          type: [string, 'null']
          maxLength: 4096
          description: |-
            The recorded outcome that the operator saw: the key's `result`, or else its `doubt.note`, or else an empty text.

            If the key has another one, nothing changes.
        pending:
          type: [string, 'null']
          enum: ['no', overdue, 'yes', null]
          description: |-
            Whether the key was read as pending: `yes` if `doubt.check_after_ms` was positive, `overdue` if it was 0, or else `no`.

            If that has changed, other than from `yes` to `overdue`, the key stays as it is. Only with `recorded`.
      if: {type: object}
      then:
        anyOf:
        - {properties: {result: {type: 'null'}, retain_ms: {type: 'null'}}}
        - {required: [result], properties: {result: {type: string}, new_idempotency_key: {enum: [false, null]}}}
    SetVerificationRequest:
      description: The request body to start or end a verification period, in which `once` can recheck work after possible record loss.
      type: object
      additionalProperties: false
      required: [action, reason, operator]
      properties:
        action: {type: string, enum: [end, start]}
        reason: {$ref: '#/components/schemas/Reason'}
        operator: {$ref: '#/components/schemas/Operator'}
        prefix: {$ref: '#/components/schemas/OptionalPrefix', description: The prefix of the keys that the period covers; all keys if absent.}
        duration_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 31622400000, description: 'The period lasts at least this long after `start` (30 days if absent), and at most this long after `end` (0 if absent).'}
      if: {type: object}
      then:
        anyOf:
        - {properties: {action: {const: end}}}
        - {properties: {duration_ms: {type: [integer, 'null'], minimum: 1}}}
    ReadRecordsRequest:
      description: The request body for reading one page of an export.
      type: object
      additionalProperties: false
      properties:
        prefix: {$ref: '#/components/schemas/OptionalPrefix'}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 5000, description: The page size; 100 if absent. A node with a lowered `list_limit_max` returns at most that many.}
        after: {$ref: '#/components/schemas/OptionalKey'}
    ImportRecordsRequest:
      description: The request body for importing records of another store.
      type: object
      additionalProperties: false
      required: [records, floor, operator]
      properties:
        records: {type: array, items: {$ref: '#/components/schemas/PortableRecord'}, maxItems: 500, description: 'The records to import. Each key appears once, and starts with `prefix`.'}
        floor: {type: integer, format: int64, minimum: 0, maximum: 4503599627370496, description: The `floor` of the exported page.}
        operator: {$ref: '#/components/schemas/Operator'}
        prefix: {$ref: '#/components/schemas/OptionalPrefix', description: The prefix that was exported.}
        move: {type: [string, 'null'], pattern: '^[a-z0-9]{1,64}$', description: The id of the move that the store must be `receiving`. A sealed store takes no other import.}
    ChangeMoveRequest:
      description: The request body for changing the state of the store's move, if it is still `expected`.
      type: object
      additionalProperties: false
      required: [new]
      properties:
        new: {$ref: '#/components/schemas/MoveState'}
        expected: {oneOf: [{$ref: '#/components/schemas/MoveState'}, {type: 'null'}], description: The state that was read; absent if the store has never taken part in a move.}
    LateWriteRequest:
      description: The request body for reporting that a resource rejected a write with a stale fence.
      type: object
      additionalProperties: false
      required: [key, fence, highest]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        fence: {$ref: '#/components/schemas/Token', description: The fence of the rejected write; lower than `highest`.}
        highest: {$ref: '#/components/schemas/Token', description: The highest fence that the resource had seen for the key.}
    ExplainRequest:
      description: The request body for explaining why requests wait for a key.
      type: object
      additionalProperties: false
      required: [key]
      properties: {key: {$ref: '#/components/schemas/Key'}}
    ReadClosedRequest:
      description: The request body for listing done, in-doubt, pending and delayed keys, with the parameters of GET /v1/closed.
      type: object
      additionalProperties: false
      properties:
        prefix: {$ref: '#/components/schemas/OptionalPrefix'}
        by: {type: [string, 'null'], enum: [delay, done, in_doubt, pending, null]}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000, description: The page size; 100 if absent.}
        after: {$ref: '#/components/schemas/OptionalKey'}
        due:
          type: [string, 'null']
          enum: [checks, doubts, null]
          description: |-
            Only the keys that need a lookup now. Not with `by`. The order may change between releases.
            `doubts` have an unknown outcome, or a note and a check time that has come. `checks` are the other overdue pending keys.
    ReadHistoryRequest:
      description: The request body for reading a key's events, with the parameters of GET /v1/history. `to_ms` is not before `from_ms`.
      type: object
      additionalProperties: false
      required: [key]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        from_ms: {$ref: '#/components/schemas/OptionalCount'}
        to_ms: {$ref: '#/components/schemas/OptionalCount'}
        after: {$ref: '#/components/schemas/OptionalCount', description: Only events after this revision.}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000, description: The page size; 100 if absent.}
        before: {$ref: '#/components/schemas/OptionalCount', description: 'Only events before this revision, newest first.'}
    CancelRequest:
      description: The request body for cancelling an acquire.
      type: object
      additionalProperties: false
      required: [session, request_id]
      properties:
        session: {$ref: '#/components/schemas/SessionId'}
        request_id: {$ref: '#/components/schemas/RequestId'}
    ReadSessionsRequest:
      description: The request body for listing sessions. `session_ref` and `token` cannot be combined with any other field.
      type: object
      additionalProperties: false
      properties:
        owner: {$ref: '#/components/schemas/OptionalOwner', description: A prefix of the owner's name.}
        session_ref: {type: [string, 'null'], pattern: '^[^\u0000-\u001f\u007f-\u009f]*$', maxLength: 256}
        token: {$ref: '#/components/schemas/OptionalToken', description: The token of one of the session's holds.}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000, description: The page size; 100 if absent.}
      if: {type: object}
      then:
        anyOf:
        - {properties: {session_ref: {type: 'null'}, token: {type: 'null'}}}
        - {properties: {owner: {type: 'null'}, limit: {type: 'null'}, token: {type: 'null'}}}
        - {properties: {owner: {type: 'null'}, limit: {type: 'null'}, session_ref: {type: 'null'}}}
    ReadTopRequest:
      description: The request body for listing the most contended or longest-held locks.
      type: object
      additionalProperties: false
      properties:
        prefix: {$ref: '#/components/schemas/OptionalPrefix'}
        by: {type: [string, 'null'], enum: [held, waiters, null], description: The sort order; `waiters` if absent.}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000, description: The page size; 100 if absent.}
    StepDownRequest:
      description: The request body for making the leader step down.
      type: object
      additionalProperties: false
      properties:
        reason: {$ref: '#/components/schemas/OptionalReason'}
        operator: {$ref: '#/components/schemas/OptionalOperator'}
    ReplaceRequest:
      description: The request body for declaring that a node's data directory has been replaced.
      type: object
      additionalProperties: false
      required: [node]
      properties: {node: {type: string, minLength: 1, description: 'Name of a node of the cluster, as in cluster.yml.'}}
    AddMemberRequest:
      description: The request body for adding a node to the cluster.
      type: object
      additionalProperties: false
      required: [node, raft, http]
      properties:
        node: {$ref: '#/components/schemas/NodeName'}
        raft: {type: string, description: 'The `host:port` at which the other nodes reach the new node.'}
        http: {type: string, description: 'The URL at which clients reach the new node, such as http://10.0.0.4:7601.'}
    RemoveMemberRequest:
      description: The request body for removing a node from the cluster.
      type: object
      additionalProperties: false
      required: [node]
      properties: {node: {$ref: '#/components/schemas/NodeName'}}
    ReadRequest:
      description: The request body for reading locks, with the parameters of GET /v1/locks. `key` excludes the fields of a listing.
      type: object
      additionalProperties: false
      properties:
        key: {$ref: '#/components/schemas/OptionalKey'}
        prefix: {$ref: '#/components/schemas/OptionalPrefix'}
        limit: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 1000, description: The page size; 100 if absent.}
        after: {$ref: '#/components/schemas/OptionalKey'}
        holders_after: {$ref: '#/components/schemas/OptionalCount', description: 'With `key`: list the holders whose tokens are above this, with their `ttl_ms` and `other_keys`. Begin with 0.'}
      if: {type: object}
      then:
        anyOf:
        - {properties: {key: {type: 'null'}}}
        - {properties: {prefix: {type: 'null'}, limit: {type: 'null'}, after: {type: 'null'}}}
    PreviewLimitsRequest:
      description: The request body for previewing or changing the replicated limits. `quotas` is applied first, and then `limits`.
      type: object
      additionalProperties: false
      properties:
        revision: {$ref: '#/components/schemas/OptionalCount', description: The revision of the limits on which the change is based.}
        limits: {$ref: '#/components/schemas/LimitValues'}
        quotas: {$ref: '#/components/schemas/Quotas'}
    ChangeLimitsRequest:
      description: The request body for previewing or changing the replicated limits. `quotas` is applied first, and then `limits`.
      type: object
      additionalProperties: false
      required: [revision]
      properties:
        revision: {$ref: '#/components/schemas/Count', description: The revision of the limits on which the change is based.}
        limits: {$ref: '#/components/schemas/LimitValues'}
        quotas: {$ref: '#/components/schemas/Quotas'}
    Attempt:
      description: The part of an acquire request that starts an attempt at work which must run at most once, such as a charge.
      type: object
      additionalProperties: false
      required: [digest]
      properties:
        digest: {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 128, description: 'Identifies the arguments of the work, for example by their SHA-256. Compared as text; at most 128 bytes of UTF-8.'}
        recover: {type: [boolean, 'null'], description: 'Accept a key that an earlier attempt left in doubt, instead of `in_doubt`. The grant then has `recovering`.'}
        arguments:
          type: [string, 'null']
          maxLength: 4096
          description: |-
            Kept while the key is in doubt or pending, and shown as `doubt.arguments` to identities that may read the key.

            At most 4096 bytes of UTF-8. The Python client's `reconcile` reads them as a JSON object by parameter name.
        lookup: {type: [boolean, 'null'], description: 'Begin with the mark `lookup`. This implies `recover`, and is the only way to take a pending key.'}
        any_digest: {type: [boolean, 'null'], description: Do not compare the digest. A key in doubt keeps its own digest and arguments.}
        verify:
          type: [boolean, 'null']
          description: |-
            Begin with the mark `lookup` if the grant has `verification`. Then ask the provider, and mark `body` before you do the work.

            This implies `recover`. After a loss of records, an attempt with neither `verify` nor `lookup` is refused a key without a
            record, with `cluster_replaced` and the `field` `verify`.
        payment:
          type: [boolean, 'null']
          description: |-
            The attempt of a payment. It takes a key that is in doubt or pending, as a lookup.

            It may leave a `note`, and its grant has `doubt_note` and `doubt_first_age_ms`. No other attempt takes a key that has a note,
            even an empty one.
        reopen:
          type: [boolean, 'null']
          description: |-
            With `payment`, also take a done or declined key.

            That makes the key pending, with its result as the note (`null` for an empty one). A cancel, or a release as `unused` or
            `no_effect`, restores the result unless the hold was marked `pending`.
        confirms:
          type: [boolean, 'null']
          description: |-
            Begin with the mark `lookup` if the grant comes from the queue, so that a waiter that has died leaves no doubt.

            Such a grant has `unconfirmed`. Set this only if your session's `format_level` is at least 13.
      dependentSchemas: {reopen: {not: {properties: {reopen: {const: true}, payment: {enum: [false, null]}}}}}
    PortableRecord:
      description: 'The exported state of one key: a result (`result` and `retain_ms`), an unknown outcome (`doubt`), or only a `generation`.'
      type: object
      additionalProperties: false
      required: [key]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        digest: {type: [string, 'null'], minLength: 1, maxLength: 128, description: 'The digest of the arguments, if `once` has used the key.'}
        result: {type: [string, 'null'], maxLength: 4096}
        retain_ms: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 2592000000, description: The remaining retention time.}
        doubt: {oneOf: [{$ref: '#/components/schemas/PortableDoubt'}, {type: 'null'}], description: 'Present if the key is in doubt or pending, or if an attempt was running.'}
        generation: {type: [integer, 'null'], format: int64, minimum: 1, maximum: 4503599627370496, description: 'The number from which a new idempotency key derives, as in a grant.'}
    PortableDoubt:
      description: A key that is in doubt or pending. Each field means the same as in `Closure` or `Doubt`.
      type: object
      additionalProperties: false
      required: [ended]
      properties:
        ended: {type: string, enum: [expired, forced, released]}
        age_ms: {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
        owner: {$ref: '#/components/schemas/OptionalOwner'}
        context: {$ref: '#/components/schemas/OptionalContext'}
        ended_wall_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991}
        error: {$ref: '#/components/schemas/ErrorClass'}
        arguments: {type: [string, 'null'], maxLength: 4096}
        check_after_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 31622400000}
        later_attempts: {type: integer, format: int64, minimum: 0, maximum: 9007199254740991}
        later_age_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991}
        later_wall_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991}
        later_error: {$ref: '#/components/schemas/ErrorClass'}
        first_age_ms: {type: [integer, 'null'], format: int64, minimum: 0, maximum: 9007199254740991, description: The time since a payment's first attempt began.}
        note: {type: [string, 'null'], maxLength: 4096, description: The `doubt_note` of a grant. A note that is not empty needs `check_after_ms`.}
    MoveState:
      description: The part of a store in its latest move. At most one of the two stores of a move grants.
      type: object
      additionalProperties: false
      required: [id, stage, other, operator]
      properties:
        id: {type: string, pattern: '^[a-z0-9]{1,64}$', description: 'The random id of the move, which is the same in both stores.'}
        stage: {type: string, enum: [arrived, called_off, leaving, left, receiving, reserved], description: 'The source is `leaving`, then `left`. The target is `reserved`, `receiving`, then `arrived`. Either may be `called_off`.'}
        other: {type: string, minLength: 1, pattern: '^[^\u0000-\u001f\u007f-\u009f]+$', maxLength: 500, description: 'The address of the other store. Every refused caller sees it, so it must not contain a secret.'}
        operator: {$ref: '#/components/schemas/Operator'}
    Renewed:
      description: The response to a lease renewal.
      type: object
      additionalProperties: true
      required: [remaining_ms, forced]
      properties:
        remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
        forced:
          type: array
          items: {$ref: '#/components/schemas/Token'}
          description: |-
            The tokens of this session's holds that an operator has ended; stop their work.

            Each is listed until the client releases it.
        cluster_id: {$ref: '#/components/schemas/ClusterId'}
        format_level: {$ref: '#/components/schemas/SessionFormatLevel'}
    Previous:
      description: How the last hold of the key ended. After `expired`, `forced` or a failure, work may be half done.
      type: object
      additionalProperties: true
      required: [token, ended]
      properties:
        token: {$ref: '#/components/schemas/Token'}
        ended: {$ref: '#/components/schemas/Ended'}
        floor: {$ref: '#/components/schemas/Token', description: Only after a forced release. The resource should reject lower fences.}
        resolved: {type: boolean, x-extensible-enum: [true], description: Only if an operator has resolved the unclean end.}
        failed: {type: boolean, x-extensible-enum: [true], description: Only if the hold was released with its work unfinished.}
    CheckpointNote:
      description: The progress that a holder has stored.
      type: object
      additionalProperties: true
      required: [token, value]
      properties:
        token: {$ref: '#/components/schemas/Token', description: The token of the hold that stored the checkpoint.}
        value: {$ref: '#/components/schemas/Value'}
    Closure:
      description: A key that cannot be acquired because it is done, in doubt, pending or delayed, and the holder that left it so.
      type: object
      additionalProperties: true
      required: [key, by, token, ended, remaining_ms, result]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        by: {$ref: '#/components/schemas/ClosedBy'}
        token: {$ref: '#/components/schemas/Token', description: The token of the hold. A result that an operator has stored has its own token.}
        ended: {$ref: '#/components/schemas/Ended', description: How the hold ended. `released` means that the hold failed.}
        remaining_ms: {oneOf: [{$ref: '#/components/schemas/Milliseconds'}, {type: 'null'}], description: How long the key stays closed. Null if the key stays closed until it is resolved.}
        result: {oneOf: [{$ref: '#/components/schemas/Value'}, {type: 'null'}], description: 'The stored result with `done` and `declined`, and otherwise null.'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}], description: The owner of the hold. Present with `ended_wall_ms`.}
        context: {type: [string, 'null'], description: The task or thread of the hold. Present with `ended_wall_ms`.}
        ended_wall_ms:
          $ref: '#/components/schemas/Count'
          description: |-
            When the first hold that closed the key ended, in Unix milliseconds. Absent in refusals.

            For a done key, explanations look it up in the history. For an open key whose stored record lacks it, listings do so too, for
            about a second each.
        doubt: {$ref: '#/components/schemas/Doubt'}
        payment: {$ref: '#/components/schemas/PaymentDescription', description: 'Present if the record shows that the key is a payment''s. Absent in refusals, explanations and listings of due keys.'}
    PaymentDescription:
      description: What an operator needs to know about a payment. `label`, `next_step` and `loss` are display text that may change.
      type: object
      additionalProperties: true
      required: [state, label, next_step, booked]
      properties:
        state: {type: string, description: 'The name of the state, such as `unbooked`, `paid_twice` or `finished`. Later releases may add states.'}
        label: {type: string}
        next_step: {type: string}
        booked: {type: string, x-extensible-enum: ['yes', 'no', partly, unknown], description: '`no`: no booking is known to have committed. `partly`: the outcome is booked, but not a second charge or a later outcome.'}
        outcome: {type: string, description: 'The recorded outcome: `paid`, `declined` or `reversed`.'}
        reference: {type: string}
        second_reference: {type: string}
        reason: {type: string}
        loss: {type: string, description: What resolving the key would discard. Absent if it discards nothing.}
        is_automatic: {type: boolean, x-extensible-enum: [true], description: 'Only if the payment has an outcome and needs no person, so that the key should not be resolved.'}
    ClosedPage:
      description: One page of a closed-key listing, with the cursor for the next page.
      type: object
      additionalProperties: true
      required: [closed, next]
      properties:
        closed: {type: array, items: {$ref: '#/components/schemas/Closure'}}
        next: {oneOf: [{$ref: '#/components/schemas/Key'}, {type: 'null'}], description: The cursor to pass as `after` for the next page. Null on the last page.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    Blocked:
      description: 'One step of a deadlock cycle: a task waits for `key`, which the next task holds. The last task waits for the first.'
      type: object
      additionalProperties: true
      required: [session_ref, context, owner, key, token]
      properties:
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        key: {$ref: '#/components/schemas/Key'}
        token: {$ref: '#/components/schemas/OptionalToken', description: The token of the next task's hold. Null if that task is ahead in the queue of `key` instead of holding the key.}
    Completed:
      description: The response to storing a result and releasing the lock.
      type: object
      additionalProperties: true
      required: [completed, remaining_ms]
      properties:
        completed: {type: boolean, x-extensible-enum: [true]}
        remaining_ms: {$ref: '#/components/schemas/Milliseconds', description: The remaining retention time of the result.}
    CheckpointWritten:
      description: The response to storing a checkpoint.
      type: object
      additionalProperties: true
      required: [written]
      properties: {written: {type: boolean, x-extensible-enum: [true]}}
    Marked:
      description: The response to recording the progress of a `once` attempt.
      type: object
      additionalProperties: true
      required: [marked]
      properties: {marked: {type: boolean, x-extensible-enum: [true]}}
    ForceReleased:
      description: 'The response to a force-release: the ended tokens, and a fencing token above all of them.'
      type: object
      additionalProperties: true
      required: [released, floor]
      properties:
        released: {type: array, items: {$ref: '#/components/schemas/Token'}, minItems: 1}
        floor: {$ref: '#/components/schemas/Token'}
        other_keys: {type: array, items: {$ref: '#/components/schemas/Key'}, description: 'The further keys of the ended holds, which have lost them too. Absent if there are none, and in a repeat.'}
        is_repeat: {type: boolean, x-extensible-enum: [true], description: 'Only if an earlier request has ended the hold, so that this one has changed nothing.'}
    Noted:
      description: The response to a report of a write with a stale fencing token.
      type: object
      additionalProperties: true
      required: [noted]
      properties: {noted: {type: boolean}}
    Resolved:
      description: The response to resolving a closed key.
      type: object
      additionalProperties: true
      required: [resolved]
      properties: {resolved: {type: boolean}}
    Periods:
      description: The verification periods, sorted by prefix.
      type: object
      additionalProperties: true
      required: [periods]
      properties:
        periods:
          type: array
          items:
            description: A period after possible record loss, in which `once` can ask the provider before running work for a key under `prefix`.
            type: object
            additionalProperties: true
            required: [prefix, number, age_ms, remaining_ms, cause, reason, operator, refuses]
            properties:
              prefix: {$ref: '#/components/schemas/Prefix'}
              number: {$ref: '#/components/schemas/Token', description: The `verification` of the grants in this period.}
              age_ms: {$ref: '#/components/schemas/Milliseconds'}
              remaining_ms: {$ref: '#/components/schemas/Milliseconds', description: 'With 0, the keys are exempt from the period of a shorter prefix.'}
              cause: {type: string, x-extensible-enum: [restore, failover, missing_tables, import, operator, replaced], description: Why the period began. Only SQL stores report `failover` and `missing_tables`.}
              reason: {oneOf: [{$ref: '#/components/schemas/Reason'}, {type: 'null'}]}
              operator: {oneOf: [{$ref: '#/components/schemas/Operator'}, {type: 'null'}]}
              refuses: {type: boolean, description: Whether a key without a record is now refused to an attempt that has neither `verify` nor `lookup`.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    VerificationChanged:
      description: The response to starting or ending a verification period.
      type: object
      additionalProperties: true
      required: [changed]
      properties: {changed: {type: boolean, x-extensible-enum: [true]}}
    RecordPage:
      description: One page of an export.
      type: object
      additionalProperties: true
      required: [records, next, floor]
      properties:
        records: {type: array, items: {$ref: '#/components/schemas/PortableRecord'}}
        next: {oneOf: [{$ref: '#/components/schemas/Key'}, {type: 'null'}], description: The cursor to pass as `after` for the next page. Null on the last page.}
        floor: {$ref: '#/components/schemas/Count', description: A number that no token issued so far exceeds.}
    Imported:
      description: The response to an import.
      type: object
      additionalProperties: true
      required: [outcomes, floor]
      properties:
        outcomes:
          type: array
          items: {type: string, x-extensible-enum: [added, updated, unchanged, already_done, held, other_arguments, other_result, other_attempt, other_idempotency_key]}
          description: |-
            One outcome for each of `records`. `updated`: an earlier import had brought the key's doubt.

            `already_done`: the key has a result, and the record has none. The last five are conflicts, which leave the key as it was; after
            `held`, repeat the record later.
        floor: {$ref: '#/components/schemas/Token', description: A number that all later tokens exceed.}
    Move:
      description: The state of the store's latest move.
      type: object
      additionalProperties: true
      required: [move]
      properties: {move: {oneOf: [{$ref: '#/components/schemas/MoveState'}, {type: 'null'}], description: Null if the store has never taken part in a move.}}
    Holder:
      description: The holder of a lock.
      type: object
      additionalProperties: true
      required: [token, session_ref, owner, context, mode, limit, held_ms, remaining_ms]
      properties:
        token: {$ref: '#/components/schemas/Token'}
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        limit: {oneOf: [{$ref: '#/components/schemas/Permits'}, {type: 'null'}]}
        held_ms: {$ref: '#/components/schemas/Milliseconds'}
        remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
        redis: {type: boolean, x-extensible-enum: [true], description: 'Present for a key of the Redis port, whose `session_ref` names no session.'}
        ttl_ms: {$ref: '#/components/schemas/Milliseconds', description: 'The length of the lease, in a read with `holders_after`, and in every read of a SQL or Redis store.'}
        other_keys: {type: array, items: {$ref: '#/components/schemas/Key'}, description: 'The further keys of the hold, which end with it, in a read with `holders_after`. Absent if there are none.'}
    Waiter:
      description: A waiting acquire request in an API response.
      type: object
      additionalProperties: true
      required: [session_ref, owner, context, keys, mode, limit, waited_ms, remaining_wait_ms]
      properties:
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
        keys: {type: array, items: {$ref: '#/components/schemas/Key'}, minItems: 1}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        limit: {oneOf: [{$ref: '#/components/schemas/Permits'}, {type: 'null'}]}
        waited_ms: {$ref: '#/components/schemas/Milliseconds'}
        remaining_wait_ms: {$ref: '#/components/schemas/Milliseconds', description: 'What remains of this request''s `wait_ms`. Its client may renew the request, and so wait longer.'}
    Lock:
      description: The state of one key in an API response.
      type: object
      additionalProperties: true
      required: [key, holders, waiters, queue_length, closed, checkpoint, previous]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        holders: {type: array, items: {$ref: '#/components/schemas/Holder'}, description: 'At most 100 holders, oldest first.'}
        waiters: {type: array, items: {$ref: '#/components/schemas/Waiter'}, description: 'The head of the queue, at most 100, in the order in which they will be granted.'}
        queue_length: {$ref: '#/components/schemas/Count'}
        closed: {oneOf: [{$ref: '#/components/schemas/Closure'}, {type: 'null'}]}
        checkpoint: {oneOf: [{$ref: '#/components/schemas/CheckpointNote'}, {type: 'null'}]}
        previous: {oneOf: [{$ref: '#/components/schemas/Previous'}, {type: 'null'}], description: The last hold that ended; null if none is remembered.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
        holder_count: {$ref: '#/components/schemas/Count', description: 'The total number of holders, if `holders` is truncated.'}
        generation: {$ref: '#/components/schemas/Token', description: The token that was last resolved with `new_idempotency_key`.}
    Session:
      description: The response to opening a session.
      type: object
      additionalProperties: true
      required: [session, ttl_ms, remaining_ms]
      properties:
        session: {$ref: '#/components/schemas/SessionId'}
        ttl_ms: {$ref: '#/components/schemas/Ttl'}
        remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
        cluster_id: {$ref: '#/components/schemas/ClusterId'}
        format_level: {$ref: '#/components/schemas/SessionFormatLevel'}
    SessionClosed:
      description: The response to closing a session, with the tokens that were released.
      type: object
      additionalProperties: true
      required: [released]
      properties: {released: {type: array, items: {$ref: '#/components/schemas/Token'}}}
    Released:
      description: The response to releasing a lock.
      type: object
      additionalProperties: true
      required: [released]
      properties: {released: {type: boolean, x-extensible-enum: [true]}}
    SteppedDown:
      description: The response to a step-down request, naming the new leader.
      type: object
      additionalProperties: true
      required: [leader]
      properties: {leader: {type: string}}
    NodeReplaced:
      description: The response to replacing a node's data directory.
      type: object
      additionalProperties: true
      required: [node]
      properties: {node: {type: string}}
    MemberAdded:
      description: The response to adding a node, which starts as a learner and votes once it has caught up.
      type: object
      additionalProperties: true
      required: [added]
      properties: {added: {type: string}}
    MemberRemoved:
      description: The response to removing a node from the cluster.
      type: object
      additionalProperties: true
      required: [removed]
      properties: {removed: {type: string}}
    Cancelled:
      description: The response to cancelling an acquire, with the token that was released, if any.
      type: object
      additionalProperties: true
      required: [released]
      properties: {released: {$ref: '#/components/schemas/OptionalToken'}}
    LockPage:
      description: One page of a lock listing, with the cursor for the next page.
      type: object
      additionalProperties: true
      required: [locks, next]
      properties:
        locks: {type: array, items: {$ref: '#/components/schemas/Lock'}}
        next: {oneOf: [{$ref: '#/components/schemas/Key'}, {type: 'null'}], description: The cursor to pass as `after` for the next page. Null on the last page.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    Check:
      description: The response that says whether a token currently holds a key.
      type: object
      additionalProperties: true
      required: [current]
      properties:
        current: {type: boolean}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    Cluster:
      description: The cluster status as the responding node sees it.
      type: object
      additionalProperties: true
      required: [cluster, node, leader, term, nodes, commit_index, applied_index, cluster_time_ms, epoch]
      properties:
        cluster: {type: string}
        node: {type: string, description: The name of the responding node.}
        leader: {type: [string, 'null']}
        term: {$ref: '#/components/schemas/Count'}
        nodes: {$ref: '#/components/schemas/MemberList'}
        commit_index: {$ref: '#/components/schemas/Count'}
        applied_index: {$ref: '#/components/schemas/Count'}
        cluster_time_ms: {$ref: '#/components/schemas/Milliseconds', description: The replicated lease clock. It is unrelated to wall time.}
        epoch: {$ref: '#/components/schemas/Count', description: The `epoch` of the cluster.yml whose addresses this node uses.}
        state_hash: {type: string, description: The hexadecimal hash of the state at `applied_index`. Only if requested.}
    Reloaded:
      description: The response to a configuration reload, which names the settings of the file that are not in force.
      type: object
      additionalProperties: true
      required: [epoch]
      properties:
        epoch: {$ref: '#/components/schemas/Count'}
        needs_restart: {type: array, items: {type: string}, description: The changed settings that apply only after a restart. Absent if there are none.}
        outdated_limits: {type: array, items: {type: string}, description: The limits in which the file differs from the replicated ones. Absent if there are none.}
    Alive:
      description: The response to a liveness probe.
      type: object
      additionalProperties: true
      required: [alive]
      properties: {alive: {type: boolean, x-extensible-enum: [true]}}
    Ready:
      description: The response to a readiness probe.
      type: object
      additionalProperties: true
      required: [ready]
      properties: {ready: {type: boolean, x-extensible-enum: [true]}}
    Problem:
      description: An error response in the format of RFC 9457. Branch on `code`. Fields that do not apply are omitted, never null.
      type: object
      additionalProperties: true
      required: [type, title, status, detail, code]
      properties:
        type: {type: string}
        title: {type: string}
        status: {type: integer, format: int64, minimum: 400, maximum: 599}
        detail: {type: string, description: A message for display; it may change.}
        code: {type: string, x-extensible-enum: [bad_request, unauthenticated, forbidden, not_found, no_such_session, method_not_allowed, held, wait_timeout, not_held, deadlock, closed, in_doubt, already_done, declined, cluster_replaced, payload_mismatch, no_longer_kept, conflict, session_expired, too_large, unsupported_media_type, upgrade_required, limit_reached, internal, no_leader, overloaded, unknown_outcome]}
        field: {type: string, description: 'The invalid input: `ttl_ms`, `keys[3]`, a query parameter''s name, or `body`.'}
        limit: {type: string, description: The name of the limit that is reached.}
        ended: {$ref: '#/components/schemas/Ended', description: How the hold ended.}
        holders: {type: array, items: {$ref: '#/components/schemas/Holder'}, description: 'With `held`: the holders, at most 100.'}
        holder_count: {$ref: '#/components/schemas/Count', description: 'With `held`: the total number of holders, if `holders` is truncated.'}
        queue_length: {$ref: '#/components/schemas/Count', description: 'With `held`: the number of waiters.'}
        closed: {$ref: '#/components/schemas/Closure', description: 'With `closed`, `in_doubt`, `already_done` and `declined`: the closed key. A retry lacks it once the result is gone.'}
        cycle: {type: array, items: {$ref: '#/components/schemas/Blocked'}, description: 'With `deadlock`: the cycle, starting at this request; at most 100 steps.'}
        first_revision: {$ref: '#/components/schemas/Count', description: 'With `no_longer_kept`: the oldest retained revision.'}
        retry_after_ms: {$ref: '#/components/schemas/Milliseconds', description: 'The time to wait before a retry. With `no_leader`, `overloaded`, and rate quotas.'}
    Doubt:
      description: The details of a key that is delayed, in doubt or pending. Absent in refusals.
      type: object
      additionalProperties: true
      required: [age_ms, error, arguments, check_after_ms, later_attempts, later_age_ms, later_wall_ms, later_error, recovering]
      properties:
        age_ms: {$ref: '#/components/schemas/Milliseconds', description: The time since the end of the last hold that may have had an effect.}
        error: {$ref: '#/components/schemas/ErrorClass', description: The `error` of the first attempt's release.}
        arguments: {oneOf: [{$ref: '#/components/schemas/Value'}, {type: 'null'}], description: The kept arguments.}
        check_after_ms: {$ref: '#/components/schemas/OptionalCount', description: 'The time until a pending key is due; 0 if it is overdue, null if it is not pending.'}
        later_attempts: {$ref: '#/components/schemas/Count', description: The attempts and lookups that have ended since the first.}
        later_age_ms: {$ref: '#/components/schemas/OptionalCount', description: The time since the last of the later attempts ended.}
        later_wall_ms: {$ref: '#/components/schemas/OptionalCount', description: 'When the last of the later attempts ended, in Unix milliseconds.'}
        later_error: {$ref: '#/components/schemas/ErrorClass', description: 'The `error` of the last of the later attempts, or `expired` or `forced`.'}
        recovering: {type: boolean, description: Whether an attempt holds the key now.}
        note: {$ref: '#/components/schemas/Value', description: What a payment has recorded. Absent if the key has no note.}
        has_empty_note: {type: boolean, x-extensible-enum: [true], description: 'Present if a payment has begun or adopted the doubt, and has recorded no outcome. An operator''s result is then booked.'}
    Grant:
      description: The response to a successful acquire.
      type: object
      additionalProperties: true
      required: [token, fence, keys, mode, session, remaining_ms, previous, previous_horizon, checkpoint]
      properties:
        token: {$ref: '#/components/schemas/Token'}
        fence:
          anyOf:
          - {$ref: '#/components/schemas/Token'}
          - {$ref: '#/components/schemas/TokenByKey'}
          - {type: 'null'}
          title: TokenOrMap
          description: |-
            The number to send with every write to the protected resource. For an exclusive hold it is the token.

            For a shared hold it is the token that opened the key's current shared phase, or a map by key if there are several keys. Null
            for a semaphore (`limit`).
        keys: {type: array, items: {$ref: '#/components/schemas/Key'}, minItems: 1}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        session: {$ref: '#/components/schemas/SessionId'}
        remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
        previous:
          anyOf:
          - {$ref: '#/components/schemas/Previous'}
          - {$ref: '#/components/schemas/PreviousByKey'}
          - {type: 'null'}
          title: PreviousOrMap
          description: |-
            How the key's last hold ended, or a map by key if there are several keys.

            Null if the key had no hold with a token above `previous_horizon`.
        previous_horizon: {$ref: '#/components/schemas/Count', description: Holds with a token up to this one may have been forgotten.}
        checkpoint:
          anyOf:
          - {$ref: '#/components/schemas/CheckpointNote'}
          - {$ref: '#/components/schemas/CheckpointNoteByKey'}
          - {type: 'null'}
          title: CheckpointNoteOrMap
          description: The key's latest checkpoint or null, or a map by key if there are several keys.
        limit: {$ref: '#/components/schemas/Permits', description: 'The number of permits, only if the request had a `limit`.'}
        recovering: {$ref: '#/components/schemas/Token', description: 'The token of the earlier attempt, if the key was in doubt. Find out what that attempt did before doing the work.'}
        generation: {$ref: '#/components/schemas/Token', description: Only for an attempt at a key that was reopened with `new_idempotency_key`. It changes `idempotency_key`.}
        doubt_age_ms: {$ref: '#/components/schemas/Milliseconds', description: 'With `recovering`: `age_ms` of the `Doubt`.'}
        doubt_later_attempts: {$ref: '#/components/schemas/Count', description: 'With `doubt_age_ms`: `later_attempts` of the `Doubt`.'}
        doubt_check_after_ms: {$ref: '#/components/schemas/Milliseconds', description: 'Only if the key is pending: the time until the key is due for a lookup, or 0 if it is overdue.'}
        verification:
          $ref: '#/components/schemas/Token'
          description: |-
            The current verification period's number, for a payment or an attempt whose key has no record.

            The work may have been done.
        idempotency_key:
          type: string
          format: uuid
          description: |-
            Only for an attempt: the idempotency key to send to the payment provider.

            The value is the same in every attempt at the first key, until `generation` changes.
        doubt_first_age_ms: {$ref: '#/components/schemas/Milliseconds', description: 'Only for a payment: the time since its first attempt, if known.'}
        doubt_note: {type: string, maxLength: 4096, description: 'Only for a payment: the note of the key. It is empty if a payment has begun or adopted the doubt, and left no note.'}
        unconfirmed: {type: boolean, x-extensible-enum: [true], description: 'Only for an attempt with `confirms` that has waited. It began with the mark `lookup`, so mark `body` before the work.'}
    Blocker:
      description: A hold that has to end before a waiter is granted, and the key on which they conflict.
      type: object
      additionalProperties: true
      required: [key, token, session_ref, owner, context]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        token: {$ref: '#/components/schemas/Token'}
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
    ExplainedWaiter:
      description: A waiter in an explain response, with the holds that block it.
      type: object
      additionalProperties: true
      required: [session_ref, owner, context, keys, mode, limit, waited_ms, remaining_wait_ms, waits_for]
      properties:
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
        keys: {type: array, items: {$ref: '#/components/schemas/Key'}, minItems: 1}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        limit: {oneOf: [{$ref: '#/components/schemas/Permits'}, {type: 'null'}]}
        waited_ms: {$ref: '#/components/schemas/Milliseconds'}
        remaining_wait_ms: {$ref: '#/components/schemas/Milliseconds', description: 'What remains of this request''s `wait_ms`. Its client may renew the request, and so wait longer.'}
        waits_for: {type: array, items: {$ref: '#/components/schemas/Blocker'}, maxItems: 100}
    Durations:
      description: The lower median and the maximum of a set of durations, in milliseconds.
      type: object
      additionalProperties: true
      required: [p50, max]
      properties:
        p50: {$ref: '#/components/schemas/Milliseconds'}
        max: {$ref: '#/components/schemas/Milliseconds'}
    Explanation:
      description: 'The response to an explain request: the state of a lock and the holds that block each waiter.'
      type: object
      additionalProperties: true
      required: [key, holders, waiters, queue_length, closed, checkpoint, previous, grants, late_writes, last_end, first_wall_ms]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        holders: {type: array, items: {$ref: '#/components/schemas/Holder'}, description: 'At most 100 holders, oldest first.'}
        waiters: {type: array, items: {$ref: '#/components/schemas/ExplainedWaiter'}}
        queue_length: {$ref: '#/components/schemas/Count'}
        closed: {oneOf: [{$ref: '#/components/schemas/Closure'}, {type: 'null'}]}
        checkpoint: {oneOf: [{$ref: '#/components/schemas/CheckpointNote'}, {type: 'null'}]}
        previous: {oneOf: [{$ref: '#/components/schemas/Previous'}, {type: 'null'}]}
        grants:
          description: Statistics of a key's grants since `since_revision`. The durations are null if there are no samples.
          type: object
          additionalProperties: true
          required: [count, waited_ms, held_ms, since_revision, since_wall_ms]
          properties:
            count: {$ref: '#/components/schemas/Count'}
            waited_ms: {oneOf: [{$ref: '#/components/schemas/Durations'}, {type: 'null'}], description: The time from the request to the grant.}
            held_ms: {oneOf: [{$ref: '#/components/schemas/Durations'}, {type: 'null'}], description: The time from the grant to its end.}
            since_revision: {$ref: '#/components/schemas/Count'}
            since_wall_ms: {$ref: '#/components/schemas/OptionalCount', description: The time of `since_revision` in Unix milliseconds.}
        late_writes: {$ref: '#/components/schemas/LateWrites'}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
        holder_count: {$ref: '#/components/schemas/Count', description: 'The total number of holders, if `holders` is truncated.'}
        last_end: {oneOf: [{$ref: '#/components/schemas/Record'}, {type: 'null'}], description: The key's newest `ended` event.}
        first_wall_ms: {$ref: '#/components/schemas/OptionalCount', description: 'The time at which the retained history begins, as in `HistoryPage`.'}
    Record:
      description: |-
        An event of the history. `granted`: a hold began. `ended`: a hold ended.

        `resolved`: an operator reopened the key that this token closed. `forgotten`: a stored result expired. Fields that do not apply
        to the kind are absent.

        The end of a failed hold has `ended` "released" and `reason` "failed". A `resolved` record with `context` "done" marked the key
        as done instead of opening it; one with "new_idempotency_key" started a generation. The mark `not_done` also writes a `resolved`
        record. So does an import, with `reason` "imported", and `context` "done" for a result or else "imported".

        The `reason` of an attempt's end is "failed", "pending", "lookup", "no_effect" or "declined", and absent after an ordinary
        result. A colon and the error's class may follow the last two.
      type: object
      additionalProperties: true
      required: [revision, kind, cluster_ms, wall_ms, token, keys]
      properties:
        revision: {type: integer, format: int64, minimum: 1, maximum: 9007199254740991, description: 'The number of the event: 1, 2, 3, ... over the whole cluster.'}
        kind: {type: string, x-extensible-enum: [granted, ended, resolved, forgotten]}
        cluster_ms: {$ref: '#/components/schemas/Milliseconds'}
        wall_ms: {$ref: '#/components/schemas/Milliseconds', description: 'Unix milliseconds by the leader''s clock, for display only.'}
        token: {$ref: '#/components/schemas/Token'}
        keys: {type: array, items: {$ref: '#/components/schemas/Key'}, minItems: 1}
        owner: {$ref: '#/components/schemas/Owner'}
        context: {$ref: '#/components/schemas/Context'}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        limit: {$ref: '#/components/schemas/Permits'}
        waited_ms: {$ref: '#/components/schemas/Milliseconds', description: The time in the queue; only with `granted`.}
        held_ms: {$ref: '#/components/schemas/Milliseconds', description: The duration of the hold; only with `ended`.}
        ended: {$ref: '#/components/schemas/Ended'}
        operator: {$ref: '#/components/schemas/Operator'}
        reason: {$ref: '#/components/schemas/Reason'}
        result_before: {$ref: '#/components/schemas/Value', description: The result that a `resolved` event deleted or replaced.}
        result_after: {$ref: '#/components/schemas/Value', description: The result that a `resolved` event stored.}
    HistoryPage:
      description: One page of a key's event history.
      type: object
      additionalProperties: true
      required: [key, records, next, first_revision, last_revision, late_writes, first_wall_ms]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        records: {type: array, items: {$ref: '#/components/schemas/Record'}}
        next: {$ref: '#/components/schemas/OptionalCount', description: 'Pass as `after`, or as `before` if the request had it, for the next page. Null on the last page.'}
        first_revision: {$ref: '#/components/schemas/Count', description: The oldest retained revision of any key.}
        last_revision: {$ref: '#/components/schemas/Count'}
        late_writes: {$ref: '#/components/schemas/LateWrites'}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
        first_wall_ms: {$ref: '#/components/schemas/OptionalCount', description: The time of `first_revision` in Unix milliseconds. Null if there are no events.}
        gaps: {$ref: '#/components/schemas/HistoryGaps', description: 'The lost events within the requested range, on every page. Absent if there are none.'}
    EventAt:
      description: The data of the event `at`, which is the first message of an event stream.
      type: object
      additionalProperties: true
      required: [revision, first_revision, node, heartbeat_ms]
      properties:
        revision: {$ref: '#/components/schemas/Count', description: The stream starts after this revision.}
        first_revision: {$ref: '#/components/schemas/Count', description: The oldest retained revision.}
        node: {type: string}
        heartbeat_ms: {$ref: '#/components/schemas/Milliseconds', description: The time without an event after which the node sends a heartbeat.}
    EventGone:
      description: The data of the event `gone`, which is the last message of an event stream that the server ends.
      type: object
      additionalProperties: true
      required: [reason, detail, first_revision]
      properties:
        reason: {type: string, x-extensible-enum: [no_longer_kept, no_leader, slow_reader, stopping]}
        detail: {type: string}
        first_revision: {$ref: '#/components/schemas/Count'}
    HolderLease:
      description: |-
        A lock holder and the state of its lease.

        `ttl_ms` minus `remaining_ms` is the time since the last renewal. Clients renew about every third of `ttl_ms`; a much longer
        time means that the client is paused, partitioned or dead.
      type: object
      additionalProperties: true
      required: [token, session_ref, owner, context, mode, held_ms, ttl_ms, remaining_ms]
      properties:
        token: {$ref: '#/components/schemas/Token'}
        session_ref: {$ref: '#/components/schemas/SessionRef'}
        owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
        context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
        mode: {type: string, x-extensible-enum: [exclusive, shared]}
        held_ms: {$ref: '#/components/schemas/Milliseconds'}
        ttl_ms: {$ref: '#/components/schemas/Milliseconds'}
        remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
        redis: {type: boolean, x-extensible-enum: [true], description: 'Present for a key of the Redis port, whose `session_ref` names no session.'}
    TopLocks:
      description: The response with a ranking of locks and the recently rejected late writes.
      type: object
      additionalProperties: true
      required: [locks, late_writes]
      properties:
        locks:
          type: array
          items:
            description: A summary of one lock in a ranking by contention or hold time.
            type: object
            additionalProperties: true
            required: [key, holder, waits_for, holder_count, queue_length, waited_ms]
            properties:
              key: {$ref: '#/components/schemas/Key'}
              holder: {oneOf: [{$ref: '#/components/schemas/HolderLease'}, {type: 'null'}], description: The oldest holder.}
              waits_for: {type: array, items: {$ref: '#/components/schemas/Key'}, description: The keys that this holder itself waits for.}
              holder_count: {$ref: '#/components/schemas/Count'}
              queue_length: {$ref: '#/components/schemas/Count'}
              waited_ms: {oneOf: [{$ref: '#/components/schemas/Milliseconds'}, {type: 'null'}], description: How long the first waiter has waited.}
              quietest: {$ref: '#/components/schemas/HolderLease', description: 'Of several holders, the one with the smallest part of its lease left. Only the oldest 1,000 are compared.'}
        late_writes: {$ref: '#/components/schemas/LateWrites', description: Rejected writes for keys under the prefix.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    WaitChain:
      description: A chain of lock holders, each waiting for the next; `cycle` marks a probable deadlock.
      type: object
      additionalProperties: true
      required: [key, links, cycle]
      properties:
        key: {$ref: '#/components/schemas/Key'}
        links:
          type: array
          items:
            description: 'One step of a wait chain: a lock, its holder, and the keys for which that holder is waiting.'
            type: object
            additionalProperties: true
            required: [key, holder, waits_for]
            properties:
              key: {$ref: '#/components/schemas/Key'}
              holder: {$ref: '#/components/schemas/HolderLease'}
              waits_for: {type: array, items: {$ref: '#/components/schemas/Key'}, description: The keys that this holder waits for.}
          maxItems: 20
        cycle: {type: boolean, description: Whether the last link waits for an earlier link.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    SessionRows:
      description: The response with a list of session summaries.
      type: object
      additionalProperties: true
      required: [sessions]
      properties:
        sessions:
          type: array
          items:
            description: 'A summary of one session: its lease, its oldest holds and waits, and their total counts.'
            type: object
            additionalProperties: true
            required: [session_ref, owner, ttl_ms, remaining_ms, holds, hold_count, waits, wait_count]
            properties:
              session_ref: {$ref: '#/components/schemas/SessionRef'}
              owner: {oneOf: [{$ref: '#/components/schemas/Owner'}, {type: 'null'}]}
              ttl_ms: {$ref: '#/components/schemas/Milliseconds'}
              remaining_ms: {$ref: '#/components/schemas/Milliseconds'}
              holds:
                type: array
                items:
                  description: A lock held by a session, as shown in a session listing.
                  type: object
                  additionalProperties: true
                  required: [token, keys, mode, context, held_ms, limit]
                  properties:
                    token: {$ref: '#/components/schemas/Token'}
                    keys: {type: array, items: {$ref: '#/components/schemas/Key'}}
                    mode: {type: string, x-extensible-enum: [exclusive, shared]}
                    context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
                    held_ms: {$ref: '#/components/schemas/Milliseconds'}
                    limit: {oneOf: [{$ref: '#/components/schemas/Permits'}, {type: 'null'}], description: 'The number of permits, for a semaphore.'}
                maxItems: 100
                description: The oldest holds. `hold_count` is the total.
              hold_count: {$ref: '#/components/schemas/Count'}
              waits:
                type: array
                items:
                  description: A session's queued acquire request, as shown in a session listing.
                  type: object
                  additionalProperties: true
                  required: [keys, mode, context, waited_ms, remaining_wait_ms]
                  properties:
                    keys: {type: array, items: {$ref: '#/components/schemas/Key'}}
                    mode: {type: string, x-extensible-enum: [exclusive, shared]}
                    context: {oneOf: [{$ref: '#/components/schemas/Context'}, {type: 'null'}]}
                    waited_ms: {$ref: '#/components/schemas/Milliseconds'}
                    remaining_wait_ms: {$ref: '#/components/schemas/Milliseconds'}
                maxItems: 100
                description: The oldest waits. `wait_count` is the total.
              wait_count: {$ref: '#/components/schemas/Count'}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
    Findings:
      description: The response with the health problems that one node has detected.
      type: object
      additionalProperties: true
      required: [node, findings]
      properties:
        node: {type: string, description: The name of the responding node.}
        findings:
          type: array
          items:
            description: A failed health check, with the affected nodes, the observation and the suggested remedy.
            type: object
            additionalProperties: true
            required: [check, severity, nodes, seen, advice]
            properties:
              check: {type: string}
              severity: {type: string, x-extensible-enum: [warning, bad]}
              nodes: {type: array, items: {type: string}}
              seen: {type: string, description: 'The observation. Like `advice`, it is display text that may change.'}
              advice: {type: string}
    Founding:
      description: A node's identity and configured members, which are compared across nodes before a new cluster is bootstrapped.
      type: object
      additionalProperties: true
      required: [cluster, node, directory, nodes, ready, obstacle]
      properties:
        cluster: {type: string}
        node: {type: string}
        directory: {type: string, description: The id of the node's data directory.}
        nodes: {type: object, additionalProperties: {type: string}, description: The URL of each node by its name.}
        ready: {type: boolean, description: Whether the node serves clients.}
        obstacle: {type: [string, 'null'], description: Why the node cannot found a cluster.}
    Limits:
      description: The replicated limits in force, returned by `GET /v1/cluster/limits`.
      type: object
      additionalProperties: true
      required: [cluster, revision, changeable, limits]
      properties:
        cluster: {type: string}
        revision: {$ref: '#/components/schemas/Count', description: 'The revision of the limits, which is 0 until the first change.'}
        changeable: {type: boolean, description: 'Whether the limits can be changed, which is always so.'}
        limits:
          type: array
          items:
            description: One replicated limit with its usage.
            type: object
            additionalProperties: true
            required: [limit, label, cache, value, used]
            properties:
              limit: {type: string, description: 'The name in cluster.yml, or for a quota `quota.holds:reports/` or `quota.sessions:owner batch`.'}
              label: {type: string, description: 'The name in this node''s metrics and logs, which omits prefixes and owners.'}
              cache: {type: boolean, description: Whether the oldest entries give way at the limit. A full cache is normal.}
              value: {$ref: '#/components/schemas/Count'}
              used: {type: [integer, 'null'], format: int64, description: The current usage. Null for a bound on single requests.}
    LimitsPreview:
      description: The effect that a change would have, and the request that makes exactly this change on any node.
      type: object
      additionalProperties: true
      required: [cluster, changes, request]
      properties:
        cluster: {type: string}
        changes: {$ref: '#/components/schemas/LimitChanges'}
        request: {$ref: '#/components/schemas/ChangeLimitsRequest'}
    LimitsChanged:
      description: The response to changing the replicated limits.
      type: object
      additionalProperties: true
      required: [revision, changes]
      properties:
        revision: {$ref: '#/components/schemas/Count'}
        changes: {$ref: '#/components/schemas/LimitChanges', description: Empty if the limits already had the requested values.}
    BackupSummary:
      description: The age of the cluster's last backup.
      type: object
      additionalProperties: true
      required: [age_ms]
      properties: {age_ms: {$ref: '#/components/schemas/OptionalCount', description: The cluster time since the last confirmed backup. Null if there has been none since the founding or the last restore.}}
    NodeReport:
      description: The diagnostic report of one node, returned by `GET /v1/cluster/node`.
      type: object
      additionalProperties: true
      required: [cluster, cluster_id, node, version, format_levels, leader, term, ready, lag_ms, commit_index, applied_index, leader_changes, clock_us, boot, stalls, peers, syncs, timing, backlog, throttle, storage, certificates, settings, locks, doubts, reconcilers, backups, limits, redis_databases, usage, history, config, incarnation, members, directories, refused_directories, caller, seal]
      properties:
        cluster: {type: string}
        cluster_id: {oneOf: [{$ref: '#/components/schemas/ClusterId'}, {type: 'null'}], description: The id that tells clusters of the same name apart. Null until the cluster's first session.}
        node: {type: string, description: The name of the responding node.}
        version: {type: string, description: The Holdfast version.}
        format_levels:
          description: The log format version in effect on a node, and the range of versions that the node supports.
          type: object
          additionalProperties: true
          required: [current, min, max]
          properties:
            current: {type: integer, format: int64, minimum: 1, maximum: 100}
            min: {type: integer, format: int64, minimum: 1, maximum: 100}
            max: {type: integer, format: int64, minimum: 1, maximum: 100}
        leader: {type: [string, 'null']}
        term: {$ref: '#/components/schemas/Count'}
        ready: {type: boolean}
        lag_ms: {oneOf: [{$ref: '#/components/schemas/Milliseconds'}, {type: 'null'}], description: How long the node has been behind the leader's commit index; null if it never caught up.}
        commit_index: {$ref: '#/components/schemas/Count'}
        applied_index: {$ref: '#/components/schemas/Count'}
        leader_changes: {$ref: '#/components/schemas/Count', description: The newly elected leaders that this process has seen.}
        clock_us: {$ref: '#/components/schemas/Count', description: The machine's CLOCK_BOOTTIME in microseconds. Only differences are meaningful.}
        boot: {$ref: '#/components/schemas/Count', description: How often the data directory has been opened.}
        stalls: {$ref: '#/components/schemas/Count', description: How often the event loop stalled for half an election timeout.}
        peers:
          type: array
          items:
            description: A peer's connection state and version.
            type: object
            additionalProperties: true
            required: [name, connected, version, format_level_max, differs]
            properties:
              name: {type: string}
              connected: {type: boolean}
              version: {type: [string, 'null'], description: Null if the peer has not reported its version.}
              format_level_max: {type: [integer, 'null'], format: int64}
              differs: {type: boolean, description: Whether the peer's lock table differed from this node's after the same log entry.}
        syncs:
          description: The durations of up to 1000 recent journal syncs, in microseconds; all 0 before the first sync.
          type: object
          additionalProperties: true
          required: [count, median_us, p99_us, longest_us]
          properties:
            count: {$ref: '#/components/schemas/Count'}
            median_us: {$ref: '#/components/schemas/Count'}
            p99_us: {$ref: '#/components/schemas/Count'}
            longest_us: {$ref: '#/components/schemas/Count'}
        timing:
          description: The timeouts in force, which back off while disks or the network are slow.
          type: object
          additionalProperties: true
          required: [election_ms_min, election_ms_max, quorum_check_ms, backoff_ms, slow_sync_ms, elections_without_leader, slow_disk_transfers]
          properties:
            election_ms_min: {$ref: '#/components/schemas/Count'}
            election_ms_max: {$ref: '#/components/schemas/Count'}
            quorum_check_ms: {$ref: '#/components/schemas/Count', description: The time without responses from a quorum after which a leader steps down.}
            backoff_ms: {$ref: '#/components/schemas/Count', description: The amount by which `quorum_check_ms` exceeds its configured value.}
            slow_sync_ms: {$ref: '#/components/schemas/Count', description: 'The usual duration of a sync if the disk is persistently slow, or 0.'}
            elections_without_leader: {$ref: '#/components/schemas/Count', description: Terms that the node has entered since it last knew a leader.}
            slow_disk_transfers: {$ref: '#/components/schemas/Count', description: Leadership transfers that the node has started because its disk was slow.}
        backlog:
          description: 'A node''s snapshot backlog: an estimate of the memory that snapshots have yet to free.'
          type: object
          additionalProperties: true
          required: [size_bytes, due_bytes, failure]
          properties:
            size_bytes: {$ref: '#/components/schemas/Count'}
            due_bytes: {$ref: '#/components/schemas/Count', description: 'The size at which a snapshot is due at the latest, or 0 if the node takes no snapshots.'}
            failure: {type: [string, 'null'], description: 'Why the last snapshot failed, or that the current one has stalled.'}
        throttle:
          description: Whether the node is delaying or refusing new requests because snapshots have fallen behind.
          type: object
          additionalProperties: true
          required: [state, delay_ms, cause]
          properties:
            state: {type: string, x-extensible-enum: [none, delaying, refusing, paused]}
            delay_ms: {$ref: '#/components/schemas/Count'}
            cause: {type: [string, 'null'], description: The node whose backlog is the reason.}
        storage:
          description: A node's journal and store sizes, snapshot position and disk space.
          type: object
          additionalProperties: true
          required: [journal_bytes, log_entries, snapshot_index, free_bytes, used_bytes, store_bytes, damage, removed_for_room, waiting_for_copy, scrub_age_seconds]
          properties:
            journal_bytes: {$ref: '#/components/schemas/Count'}
            log_entries: {$ref: '#/components/schemas/Count'}
            snapshot_index: {$ref: '#/components/schemas/Count'}
            free_bytes: {type: [integer, 'null'], format: int64, description: Free space on the file system of the data directory.}
            used_bytes: {type: [integer, 'null'], format: int64, description: Used space on the file system of the data directory.}
            store_bytes: {$ref: '#/components/schemas/Count', description: The size of the records and the history on disk.}
            damage:
              type: [string, 'null']
              description: |-
                What is damaged, while the node serves no clients and awaits a peer's snapshot.

                The report then describes an empty lock table.
            removed_for_room:
              type: boolean
              description: "Whether nothing is damaged, although `damage` is set: the node has removed its outdated store to make room for the leader's.\n    "
            waiting_for_copy: {type: boolean, description: 'Whether the node is damaged, and no peer is sending it a snapshot.'}
            scrub_age_seconds: {$ref: '#/components/schemas/Count', description: 'The time since all files of the store were last verified, or since the start.'}
        certificates:
          type: array
          items:
            description: The expiry date of one configured certificate.
            type: object
            additionalProperties: true
            required: [use, file, not_after_ms, error]
            properties:
              use: {type: string, description: The setting that names the file.}
              file: {type: string}
              not_after_ms: {type: [integer, 'null'], format: int64, description: 'The expiry in Unix milliseconds. Null if the file cannot be read, in which case `error` says why.'}
              error: {type: [string, 'null']}
        settings: {type: object, additionalProperties: {type: string}, description: 'The settings that must match on all nodes, as text or as a digest.'}
        locks:
          description: Counts of the lock table's contents; the `*_total` fields accumulate over the cluster's lifetime.
          type: object
          additionalProperties: true
          required: [sessions, holds, keys, waiters, grants_total, releases_total, expired_total, forced_total, delayed, in_doubt, done, attempts, done_bytes, redis_keys, redis_bytes]
          properties:
            sessions: {$ref: '#/components/schemas/Count'}
            holds: {$ref: '#/components/schemas/Count'}
            keys: {$ref: '#/components/schemas/Count'}
            waiters: {$ref: '#/components/schemas/Count'}
            grants_total: {$ref: '#/components/schemas/Count'}
            releases_total: {$ref: '#/components/schemas/Count'}
            expired_total: {$ref: '#/components/schemas/Count'}
            forced_total: {$ref: '#/components/schemas/Count'}
            delayed: {$ref: '#/components/schemas/Count', description: Keys closed for a delay.}
            in_doubt: {$ref: '#/components/schemas/Count', description: 'The number of keys in doubt, as in `doubts`.'}
            done: {$ref: '#/components/schemas/Count'}
            attempts: {$ref: '#/components/schemas/Count', description: 'The attempts that are held, in doubt or pending. They count towards `done_max` together with `done`.'}
            done_bytes: {$ref: '#/components/schemas/Count', description: 'The size of stored results, plus the space that held attempts reserve.'}
            redis_keys: {$ref: '#/components/schemas/Count', description: Keys of the Redis port. `holds` and `keys` include them.}
            redis_bytes: {$ref: '#/components/schemas/Count', description: The size of the names and values of the Redis port's keys.}
        doubts:
          description: The counts of keys that wait for an outcome. With more than 5,000 such keys, the figures may be 20 s old.
          type: object
          additionalProperties: true
          required: [in_doubt, overdue, pending, oldest_age_ms]
          properties:
            in_doubt: {$ref: '#/components/schemas/Count', description: 'The keys in doubt, including overdue keys and keys that an attempt is recovering.'}
            overdue: {$ref: '#/components/schemas/Count', description: Pending keys whose lookup is due.}
            pending: {$ref: '#/components/schemas/Count', description: Pending keys that are not yet due.}
            oldest_age_ms: {$ref: '#/components/schemas/OptionalCount', description: 'The age of the oldest doubt, since its first attempt ended or since it was due. 0 without one.'}
        reconcilers:
          description: |-
            When a pass of `reconcile` last covered each key template.

            With more than 5,000 sessions and waiting keys, the figures may be 20 s old.
          type: object
          additionalProperties: true
          required: [heartbeats, uncovered_keys, complete]
          properties:
            heartbeats:
              type: array
              items:
                description: The time since `reconcile` last ran for the keys of one key template.
                type: object
                additionalProperties: true
                required: [template, age_ms, backlog]
                properties:
                  template: {type: [string, 'null'], description: 'A key template such as `payments/{}/collect`. Null if the caller may read none of its keys.'}
                  age_ms: {$ref: '#/components/schemas/Count'}
                  backlog:
                    description: Null unless a reconciler has reported in the last minute that it falls behind.
                    type: [object, 'null']
                    additionalProperties: true
                    required: [cause, keys, wait_seconds, lookup_ms, concurrency, rate]
                    properties:
                      cause: {type: string, description: '`slow` if it makes too few lookups, or `failing` if its lookups fail or hang.'}
                      keys: {$ref: '#/components/schemas/Count', description: The due keys that wait for a lookup.}
                      wait_seconds: {$ref: '#/components/schemas/Count', description: The time that these keys take at the present pace.}
                      lookup_ms: {$ref: '#/components/schemas/Count'}
                      concurrency: {$ref: '#/components/schemas/Count', description: 'The `--concurrency` that would keep up, or 0 if the present one suffices.'}
                      rate: {$ref: '#/components/schemas/Count', description: 'The `--rate` that would keep up, or 0 if the present one suffices.'}
              description: At most 500 heartbeats, oldest first. A template is forgotten a day after its last pass.
            uncovered_keys: {$ref: '#/components/schemas/Count', description: The keys of `once` that are in doubt or pending and match no template.}
            complete: {type: boolean, description: False if not all keys were compared with the templates. A node compares all.}
        backups: {$ref: '#/components/schemas/BackupSummary'}
        limits:
          description: The replicated limits of stored results and of Redis keys. The report's `usage` field has all capacity limits.
          type: object
          additionalProperties: true
          required: [done_max, done_bytes_max, redis_keys_max, redis_bytes_max, changeable]
          properties:
            done_max: {$ref: '#/components/schemas/Count'}
            done_bytes_max: {$ref: '#/components/schemas/Count'}
            redis_keys_max: {$ref: '#/components/schemas/Count'}
            redis_bytes_max: {$ref: '#/components/schemas/Count'}
            changeable: {type: boolean, description: 'Whether the limits can be changed, which is always so.'}
        redis_databases:
          description: Whether each database number on the Redis-compatible port has a separate lock namespace.
          type: object
          additionalProperties: true
          required: [mode, in_use]
          properties:
            mode: {type: string, x-extensible-enum: [separate, shared]}
            in_use: {type: array, items: {$ref: '#/components/schemas/Count'}, description: The numbers that this node has recently served. Empty while they are separate.}
        usage:
          type: array
          items:
            description: The usage of one limit.
            type: object
            additionalProperties: true
            required: [limit, kind, used, maximum]
            properties:
              limit: {type: string, description: 'The name in cluster.yml. A quota has its label, as in `quota.holds:2`.'}
              kind: {type: string, x-extensible-enum: [replicated, cache, node], description: A `cache` may be full. A `node` limit applies to this node alone.}
              used: {$ref: '#/components/schemas/Count'}
              maximum: {$ref: '#/components/schemas/Count'}
        history:
          description: The size and the bounds of the history on this node's disk.
          type: object
          additionalProperties: true
          required: [bytes, bytes_max, needed_bytes, retention_ms, damaged, gaps]
          properties:
            bytes: {$ref: '#/components/schemas/Count'}
            bytes_max: {$ref: '#/components/schemas/Count'}
            needed_bytes: {$ref: '#/components/schemas/Count', description: The size that `retention_ms` needs at the rate of the retained events.}
            retention_ms: {$ref: '#/components/schemas/Count'}
            damaged: {type: boolean, description: Whether damage has been found and is not yet salvaged.}
            gaps: {$ref: '#/components/schemas/HistoryGaps'}
        config:
          description: The state of a node's cluster.yml.
          type: object
          additionalProperties: true
          required: [outdated_limits, reload_refused, secondary_secret, concerns]
          properties:
            outdated_limits: {type: array, items: {type: string}, description: The limits in which the file differs from the replicated ones.}
            reload_refused: {type: boolean, description: Whether the last reload was refused.}
            secondary_secret: {type: boolean, description: 'Whether a second cluster secret is valid, as during a rotation.'}
            concerns:
              type: object
              additionalProperties: {type: array, items: {type: string}}
              description: |-
                The names of up to 32 settings for each kind of problem: `placeholder_secret`, `placeholder_token`, `literal_pattern`,
                `insecure`, `plaintext_raft` and `needs_restart`.
        incarnation:
          description: The configured and the actual fencing token epoch. A restore needs an `incarnation` above both.
          type: object
          additionalProperties: true
          required: [configured, of_tokens]
          properties:
            configured: {$ref: '#/components/schemas/Count', description: The value in this node's cluster.yml.}
            of_tokens: {$ref: '#/components/schemas/Count', description: 'The last token divided by 2^40, which an import can raise.'}
        members: {$ref: '#/components/schemas/MemberList'}
        directories: {type: array, items: {type: string}, description: 'The ids of this node''s data directory, and of those that it knows of other members.'}
        refused_directories: {type: object, additionalProperties: {type: string, x-extensible-enum: [rolled back, another data directory]}, description: 'The members whose data directory this node refuses, by name; the node itself if it was rolled back.'}
        caller:
          description: What the identity that has asked for a report may see and change.
          type: object
          additionalProperties: true
          required: [tenant, admin, force_prefixes]
          properties:
            tenant:
              type: boolean
              description: |-
                Whether it is limited to key prefixes. If so, `locks`, `doubts`, `reconcilers` and `usage` cover only those prefixes, and
                the totals and the figures on done keys, attempts and bytes in `locks` are 0.
            admin: {type: boolean}
            force_prefixes: {type: array, items: {type: string}, description: The prefixes for which it has the right `force`.}
        seal: {type: [string, 'null'], description: 'Why the cluster grants nothing, if it is sealed for a move. This is display text that may change.'}
    LockOrPage:
      description: A `Lock` or a `LockPage`.
      type: object
      additionalProperties: true
      properties:
        key: {$ref: '#/components/schemas/Key'}
        holders: {type: array, items: {$ref: '#/components/schemas/Holder'}, description: 'At most 100 holders, oldest first.'}
        waiters: {type: array, items: {$ref: '#/components/schemas/Waiter'}, description: 'The head of the queue, at most 100, in the order in which they will be granted.'}
        queue_length: {$ref: '#/components/schemas/Count'}
        closed: {oneOf: [{$ref: '#/components/schemas/Closure'}, {type: 'null'}]}
        checkpoint: {oneOf: [{$ref: '#/components/schemas/CheckpointNote'}, {type: 'null'}]}
        previous: {oneOf: [{$ref: '#/components/schemas/Previous'}, {type: 'null'}], description: The last hold that ended; null if none is remembered.}
        consistency: {$ref: '#/components/schemas/Local'}
        age_ms: {$ref: '#/components/schemas/Age'}
        holder_count: {$ref: '#/components/schemas/Count', description: 'The total number of holders, if `holders` is truncated.'}
        generation: {$ref: '#/components/schemas/Token', description: The token that was last resolved with `new_idempotency_key`.}
        locks: {type: array, items: {$ref: '#/components/schemas/Lock'}}
        next: {oneOf: [{$ref: '#/components/schemas/Key'}, {type: 'null'}], description: The cursor to pass as `after` for the next page. Null on the last page.}
      if: {type: object}
      then:
        anyOf:
        - {$ref: '#/components/schemas/Lock'}
        - {$ref: '#/components/schemas/LockPage'}
    # END GENERATED

    # The envelope of a server-sent event is not JSON, and has no msgspec type.
    Event:
      type: object
      additionalProperties: true
      required: [event, data]
      properties:
        id: {type: string, pattern: "^[0-9]+$", description: "A revision; `gone` has none."}
        event: {type: string, x-extensible-enum: [at, granted, ended, resolved, forgotten, gone]}
        data: {type: string, contentMediaType: application/json, description: "An `EventAt`, a `Record`, or an `EventGone`."}

  responses:
    Locks:
      description: A lock if `key` was given, else a page.
      content:
        application/json: {schema: {$ref: "#/components/schemas/LockOrPage"}}
    BadRequest:
      description: "`bad_request`: the input named by `field` is invalid."
      content: &problem {application/problem+json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Unauthenticated:
      description: "`unauthenticated`: credentials are missing or unknown. Only if `access` is set."
      headers:
        WWW-Authenticate: {required: true, schema: {type: string}}
      content: *problem
    Forbidden:
      description: "`forbidden`: the identity lacks a right. `detail` names both, and the requested key. It does not show whether the key exists."
      content: *problem
    NotFound:
      description: "`not_found`: there is no such path."
      content: *problem
    NoSuchSession:
      description: "`no_such_session`: the session is unknown; open a new one."
      content: *problem
    NotGranted:
      description: |
        `held`: a key is held or waited for (`holders`, `queue_length`). `wait_timeout`: the wait ended without a grant. `not_held`: this
        `request_id` was granted earlier and the hold has ended (`ended`). `conflict`: the `request_id` is settled or was used with another
        body, or the key is in use with another `limit`. `deadlock`: waiting would complete a cycle (`cycle`). `closed`, `in_doubt`,
        `already_done`, `declined`: the key is closed (`closed`). `payload_mismatch`: the attempt's key was used with another digest; do not retry.
        `cluster_replaced`: the cluster lacks the records of an earlier one, and refuses attempts until an operator has decided.
        With the `field` `verify`, a verification period refuses a key without a record to an attempt without a lookup.
        With the `field` `seal`, a move has sealed the cluster, which grants nothing; `detail` names the other store.
      content: *problem
    Conflict:
      description: |
        `conflict`: the request contradicts the current state, such as a session id reused with another TTL.
        `cluster_replaced` with the `field` `seal`: a move has sealed the cluster, which refuses `resolve`, other imports and due keys.
      content: *problem
    NotHeld:
      description: |
        `not_held`: the hold has ended (`ended`) or never belonged to this session. `conflict`: this kind of hold does not support the call.
      content: *problem
    SessionExpired:
      description: "`session_expired`: the session and all its holds have ended; open a session with a new id."
      content: *problem
    NoLongerKept:
      description: |
        `no_longer_kept`: events before `first_revision` were dropped. Read the locks again, and watch from the current revision.
      content: *problem
    TooLarge:
      description: "`too_large`: the request exceeds the size limit."
      content: *problem
    UnsupportedMediaType:
      description: "`unsupported_media_type`: send JSON or msgpack."
      content: *problem
    LimitReached:
      description: "`limit_reached`: the limit or quota named by `limit` is exhausted; retry later."
      headers:
        Retry-After: {description: Whole seconds; only with the rate of a quota., schema: {type: integer, format: int64, minimum: 1}}
      content: *problem
    Internal:
      description: "`internal`: a server error. The request may have taken effect."
      content: *problem
    Unavailable:
      description: "`no_leader` or `overloaded`: this request had no effect. Retry after `retry_after_ms`, on any node."
      headers:
        Retry-After: {description: Whole seconds., schema: {type: integer, format: int64, minimum: 1}}
      content: *problem
    UnknownOutcome:
      description: "`unknown_outcome`: the request may have taken effect. Retry it unchanged, with the same `request_id`."
      content: *problem
