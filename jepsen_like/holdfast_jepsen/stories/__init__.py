"""A Hypothesis state machine over the simulator's nodes and clients. A *story* is a sequence of its rules.

`machine` has the rules and the final check, `worker` has what an application does, and `search` generates and shrinks stories.
"""
