# The input of wire_types.py. Add a line here for each new message type. New fields are picked up automatically.

# The published name of each message, and its msgspec type. A type that is not listed is inlined wherever it is used.
# Only the schemas of `responses` allow additional properties and values. A request type inside a response is sent back whole, and allows none.
messages:
  requests:
    holdfast.protocol.bodies:
      OpenRequest: OpenSessionBody
      SessionRequest: SessionBody
      AcquireRequest: AcquireBody
      ReleaseRequest: ReleaseBody
      MarkRequest: MarkBody
      CompleteRequest: CompleteBody
      CheckpointRequest: CheckpointBody
      ForceReleaseRequest: ForceReleaseBody
      ResolveRequest: ResolveClosedKeyBody
      SetVerificationRequest: SetVerificationBody
      ReadRecordsRequest: ReadRecordsBody
      ImportRecordsRequest: ImportRecordsBody
      ChangeMoveRequest: ChangeMoveBody
      LateWriteRequest: StaleWriteReportBody
      ExplainRequest: ExplainBody
      ReadClosedRequest: ListClosedKeysBody
      ReadHistoryRequest: HistoryBody
      CancelRequest: CancelBody
      ReadSessionsRequest: ListSessionsBody
      ReadTopRequest: TopLocksBody
      StepDownRequest: StepDownBody
      ReplaceRequest: ReplaceDataDirectoryBody
      AddMemberRequest: AddMemberBody
      RemoveMemberRequest: RemoveMemberBody
      ReadRequest: ReadLocksBody
    holdfast.protocol.cluster.administration:
      PreviewLimitsRequest: ChangeLimitsBody
      ChangeLimitsRequest: ChangeLimitsBody
  request_parts:
    holdfast.protocol.bodies:
      Attempt: OnceAttemptBody
    holdfast.table.portable:
      PortableRecord: PortableRecord
      PortableDoubt: PortableDoubt
      MoveState: MoveState
  responses:
    holdfast.protocol.views:
      Renewed: RenewedView
      Previous: PreviousHoldView
      CheckpointNote: CheckpointView
      Closure: ClosedKeyView
      PaymentDescription: PaymentView
      ClosedPage: ClosedPage
      Blocked: DeadlockEdgeView
      Completed: CompletedView
      CheckpointWritten: CheckpointWritten
      Marked: MarkedView
      ForceReleased: ForceReleasedView
      Noted: LateWriteRecordedView
      Resolved: ResolvedView
      Periods: PeriodsView
      VerificationChanged: VerificationChangedView
      RecordPage: RecordPageView
      Imported: ImportedView
      Move: MoveView
      Holder: HolderView
      Waiter: QueuedView
      Lock: LockState
      Session: SessionOpenedView
      SessionClosed: SessionClosedView
      Released: ReleasedView
      SteppedDown: SteppedDown
      NodeReplaced: NodeReplaced
      MemberAdded: MemberAdded
      MemberRemoved: MemberRemoved
      Cancelled: CancelledView
      LockPage: LockPage
      Check: TokenCheckView
      Cluster: ClusterView
      Reloaded: ConfigReloadedView
      Alive: LivenessView
      Ready: ReadinessView
      Problem: ProblemBody
    holdfast.wire:
      Doubt: DoubtView
    holdfast.protocol.grants:
      Grant: GrantView
    holdfast.protocol.history.history_views:
      Blocker: BlockerView
      ExplainedWaiter: ExplainedWaiter
      Durations: DurationsView
      Explanation: ExplanationView
      Record: LockEventView
      HistoryPage: HistoryPage
      EventAt: StreamStartEvent
      EventGone: StreamEndEvent
    holdfast_coordinator.http.routes.overview_views:
      HolderLease: HolderLease
      TopLocks: TopLocks
      WaitChain: WaitChain
      SessionRows: SessionRows
      Findings: HealthFindings
    holdfast.protocol.cluster.administration:
      Founding: FoundingStatus
      Limits: LimitListView
      LimitsPreview: LimitPreviewView
      LimitsChanged: LimitsChangedView
    holdfast.protocol.cluster.node_report:
      BackupSummary: BackupSummary
      NodeReport: NodeReportView

# The responses that are one of several messages.
unions:
  LockOrPage: [Lock, LockPage]

# The types of fields that are also published with null allowed, as `OptionalKey` is.
optional: [Key, Prefix, SessionId, Permits, Delay, Token, Count, Ttl, Owner, Reason, Operator, Context, RequestId]

# The combinations of fields that a request may have, which a msgspec type cannot express.
rules:
  ChangeLimitsRequest:
    required: [revision]  # a preview has the same type, and needs no revision
  Attempt:
    dependentSchemas:  # with `then`, a field of this type would be untyped in generated clients
      reopen: {not: {properties: {reopen: {const: true}, payment: {enum: [false, null]}}}}
  AcquireRequest:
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
              attempt: {$ref: "#/components/schemas/Attempt"}
              mode: {enum: [exclusive, null]}
              limit: {type: "null"}
              on_unclean: {enum: [grant, null]}
              delay_ms: {type: "null"}
              require_clean: {enum: [false, null]}
  ReleaseRequest:
    anyOf:
      - {properties: {error: {type: "null"}}}
      - {required: [outcome], properties: {outcome: {type: string}}}
  MarkRequest:
    anyOf:
      - {properties: {mark: {enum: [lookup, body, not_done]}, check_after_ms: {type: "null"}, note: {type: "null"}}}
      - {required: [check_after_ms], properties: {mark: {const: pending}, check_after_ms: {type: integer}}}
  ResolveRequest:
    anyOf:
      - {properties: {result: {type: "null"}, retain_ms: {type: "null"}}}
      - {required: [result], properties: {result: {type: string}, new_idempotency_key: {enum: [false, null]}}}
  SetVerificationRequest:
    anyOf:
      - {properties: {action: {const: end}}}
      - {properties: {duration_ms: {type: [integer, "null"], minimum: 1}}}
  ReadSessionsRequest:
    anyOf:
      - {properties: {session_ref: {type: "null"}, token: {type: "null"}}}
      - {properties: {owner: {type: "null"}, limit: {type: "null"}, token: {type: "null"}}}
      - {properties: {owner: {type: "null"}, limit: {type: "null"}, session_ref: {type: "null"}}}
  ReadRequest:
    anyOf:
      - {properties: {key: {type: "null"}}}
      - {properties: {prefix: {type: "null"}, limit: {type: "null"}, after: {type: "null"}}}

# The interfaces of wire.ts, each without the fields that the TypeScript client does not use.
typescript:
  Problem: {schema: Problem, omit: [type, title, limit, holder_count, cycle, first_revision]}
  Holder: {schema: Holder}
  Waiter: {schema: Waiter, omit: [session_ref, owner, context, keys, limit, waited_ms, remaining_wait_ms]}
  LockState: {schema: Lock, omit: [key, queue_length, closed, checkpoint, previous, consistency, age_ms, holder_count, generation]}
  ClosedKey: {schema: Closure, omit: [ended, remaining_ms, owner, context]}
  Doubt: {schema: Doubt, omit: [error]}
  OnceAttempt: {schema: Attempt}
  Grant: {schema: Grant, omit: [mode, session, remaining_ms, previous_horizon, checkpoint, limit]}
  Previous: {schema: Previous, omit: [ended, floor, resolved]}
  Renewed: {schema: Renewed}
  ClosedPage: {schema: ClosedPage, omit: [consistency, age_ms]}
