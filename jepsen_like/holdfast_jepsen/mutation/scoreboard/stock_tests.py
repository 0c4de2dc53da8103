"""Maps the pysyncobj bugs listed in docs/internals/engine.md to the tests that reproduce them in the unmodified library."""

from __future__ import annotations

from typing import Final

_DEVIATIONS, _ELECTIONS = (
    "tests/coordinator/raft/core/test_deviations.py",
    "tests/coordinator/raft/core/test_stock_elections.py",
)
_APPLICATION = "tests/coordinator/raft/core/test_stock_application.py"
_JOURNAL, _SNAPSHOTS = (
    "tests/coordinator/raft/storage/test_stock.py",
    "tests/coordinator/raft/snapshot/test_stock.py",
)

STOCK_FAILURE_TESTS: Final = {
    "D1": f"{_SNAPSHOTS}::test_d1_stock_pysyncobj_loses_entries_after_a_crash_between_snapshot_and_log_compaction",
    "D2": f"{_DEVIATIONS}::TestD2FollowerCutsWhatItHasAcknowledged"
    "::test_stock_pysyncobj_truncates_acknowledged_entries_on_a_duplicate_append",
    "D3": f"{_DEVIATIONS}::TestD3AcknowledgementsWithoutATerm::test_stock_pysyncobj_commits_on_ack_from_older_term",
    "D4": f"{_DEVIATIONS}::TestD4SupersededSocketsDeliver::test_stock_pysyncobj_delivers_messages_from_superseded_socket",
    "D5": f"{_JOURNAL}::test_d5_stock_pysyncobj_never_fsyncs_entries_or_vote",
    "D6": f"{_JOURNAL}::test_d6_stock_pysyncobj_forgets_its_vote_when_its_metadata_file_is_empty",
    "D7": f"{_JOURNAL}::test_d7_stock_pysyncobj_accepts_commit_index_beyond_its_log",
    "D8": f"{_JOURNAL}::test_d8_stock_pysyncobj_loses_entries_when_compaction_is_interrupted",
    "D9": f"{_JOURNAL}::test_d9_stock_pysyncobj_accepts_bit_flip_and_index_gap",
    "D10": f"{_SNAPSHOTS}::test_d10_stock_pysyncobj_discards_acknowledged_entries_when_a_snapshot_arrives_late",
    "D11": f"{_SNAPSHOTS}::test_d11_stock_pysyncobj_acks_unreadable_snapshot",
    "D12": f"{_DEVIATIONS}::TestD12CallbackThatRaises::test_stock_pysyncobj_reapplies_entry_after_callback_raises",
    "D13": f"{_DEVIATIONS}::TestD13PoisonPill::test_stock_pysyncobj_keeps_reapplying_an_entry_whose_apply_raises_midway",
    "D14": f"{_APPLICATION}::TestD14CodeVersionsAndNumbersOfMethods"
    "::test_stock_pysyncobj_replays_wrong_method_after_method_is_added",
    "D15": f"{_DEVIATIONS}::TestD15RepliesToAnEarlierLife"
    "::test_stock_pysyncobj_resolves_new_request_with_reply_from_before_restart",
    "D16": f"{_SNAPSHOTS}::test_d16_stock_pysyncobj_starts_with_an_empty_state_when_its_snapshot_is_corrupt",
    "D17": f"{_DEVIATIONS}::TestD17VotesAreCountedNotVoters"
    "::test_stock_pysyncobj_counts_a_vote_twice_and_elects_a_leader_with_two_of_five_voters",
    "D19": f"{_ELECTIONS}::test_d19_stock_pysyncobj_node_cut_off_from_the_leader_raises_the_term_of_its_peer",
    "D20": f"{_ELECTIONS}::test_d20_stock_pysyncobj_resumed_leader_counts_stale_acks_as_quorum",
    "D21": f"{_APPLICATION}::TestD21CallbacksThatAreNeverCalled::test_stock_pysyncobj_never_answers_command_lost_with_connection",
    "D22": f"{_DEVIATIONS}::TestD22BacktrackingOneIndexAProbe::test_stock_pysyncobj_backtracks_one_index_per_round_trip",
    "D23": f"{_SNAPSHOTS}::test_d23_stock_pysyncobj_is_configured_to_fork_for_snapshots_by_default",
    "D24": f"{_JOURNAL}::test_d24_stock_pysyncobj_journal_offset_overflows_at_4_gib",
    "D25": f"{_ELECTIONS}::test_d25_stock_pysyncobj_starts_election_with_unread_heartbeat",
    "D26": "tests/coordinator/raft/test_engine_page.py"
    "::test_d26_stock_pysyncobj_queues_a_command_despite_raising_and_holdfast_bans_that_queue",
    "D27": f"{_ELECTIONS}::test_d27_stock_pysyncobj_omits_prev_log_index_when_next_index_is_beyond_its_log",
    "D28": f"{_APPLICATION}::TestD28ThreeListsOfMembers::test_stock_pysyncobj_elects_a_leader_with_two_of_five_votes_after_restart",
    "D29": f"{_APPLICATION}::TestD29TheLibrarysLockManager::test_stock_pysyncobj_grants_held_lock_to_client_with_fast_clock",
    "D30": f"{_APPLICATION}::TestD30TheClockInSuspend::test_stock_pysyncobj_leader_keeps_leading_after_hour_of_suspend",
    "D31": f"{_SNAPSHOTS}::test_d31_stock_pysyncobj_clears_journal_when_deserializer_returns_lists",
    "D32": f"{_SNAPSHOTS}::test_d32_stock_pysyncobj_replaces_a_good_snapshot_with_a_stale_temporary_file",
    "D33": f"{_JOURNAL}::test_d33_stock_pysyncobj_loses_its_commit_index_when_killed_within_a_second",
    "D34": f"{_DEVIATIONS}::TestD34PickleInTheLog::test_stock_pysyncobj_unpickles_every_entry",
    "D35": f"{_DEVIATIONS}::TestD35StaleStamps::test_deposed_stock_pysyncobj_leader_forwards_its_queued_command_to_the_new_leader",
    "D36": f"{_ELECTIONS}::test_d36_stock_pysyncobj_does_not_transfer_leadership_with_unacked_entries",
}
"""The test id for each deviation. D37, a lost disk, has none, because pysyncobj has no notion of a disk's identity."""
