"""Lock keys: their validation, and the templates that build a key from the arguments of a function."""
