"""Bulk resolution of keys: `holdfast closed` exports a list, an operator adds decisions, and `resolve --from` applies them."""
