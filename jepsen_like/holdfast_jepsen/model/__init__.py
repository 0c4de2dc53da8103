"""Specifications that the checkers compare a history or a replica with."""
