"""The handlers that validate and apply the operations of sessions, lock holders and operators."""
