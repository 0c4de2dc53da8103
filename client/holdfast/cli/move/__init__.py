"""The steps of `holdfast move`, which takes the locks and records of one store to another. Begin with `procedure.py`.

**At most one of the two stores grants.** Each store keeps a `MoveState`, and the command changes the two states in this order:

    source        target        grants   what follows
    (open)        reserved      source   the checks; an early worker is refused already
    leaving       reserved      neither  the drain: holders finish and release
    leaving       receiving     neither  the copy, and its verification
    left          receiving     neither  nothing can call the move off any more
    left          arrived       target

The command keeps no state of its own, so it can be killed anywhere: the next run reads both states, and repeats the work of
their row. Every change is a compare-and-set, and every import names the move. So a command that was frozen, or that runs twice at
once, is refused instead of undoing later steps.
"""
