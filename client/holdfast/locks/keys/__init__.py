"""The templates that build a lock's key from the arguments of a function, and the checks of the keys in an operator's call."""
