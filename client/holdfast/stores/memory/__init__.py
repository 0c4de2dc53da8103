"""The in-process store behind `memory://`."""
