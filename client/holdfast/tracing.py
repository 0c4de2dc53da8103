"""The switch for the client's spans and histograms, which are off until `instrument` is called."""

from holdfast.locks.tracing import instrument, uninstrument

__all__ = ["instrument", "uninstrument"]
