"""The list of closed keys that `holdfast closed` writes, and the decisions that `holdfast resolve --from` reads from that list."""
